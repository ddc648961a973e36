name: Newest libraries

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Unpin torch and the trainers
        run: sed -i 's/==/>=/' tests/requirements-torch.txt tests/requirements-frameworks.txt
      - run: make .venv-frameworks/deepspeed/ready
      - run: .venv-frameworks/bin/pip list
      - run: make suite-torch
      - name: Train with each trainer, and on the simulated accelerator
        if: ${{ !cancelled() }}
        run: |
          .venv-frameworks/bin/pytest -q -m ci tests/frameworks tests/wrap/frameworks
          .venv-frameworks/bin/pytest -q -m ci tests/devices tests/*/devices
