# The website of the manual and the API reference, out/site: `make docs`. docs/site_pages.py adds what
# is not in docs/: the README as first page, files that pages link to, and the reference.

site_name: localsgd
site_description: Train one model over a slow network
docs_dir: docs
site_dir: out/site
strict: true
use_directory_urls: false # so that pages can be opened from a folder; search needs a server

theme:
  name: material
  font: false # those of the reader's system: the site loads nothing from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

hooks: [docs/site_pages.py]
extra_css: [site.css]
exclude_docs: |
  *.py
  *.txt
  __pycache__
not_in_nav: | # files that pages link to
  *.py.md
  *.cff.md
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options: {warn_unknown_params: false, warn_missing_types: false} # `a, b: …`
            docstring_section_style: list
            extensions: [docs/docstrings.py]
            filters: ["!^_"]
            heading_level: 2
            inherited_members: [flush, mean, record_samples, step]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

nav:
  - Overview: index.md
  - Start:
      - Installation: install.md
      - Will it help me?: will-it-help.md
      - Examples: examples/README.md
  - Your program:
      - numpy: numpy.md
      - Post-local SGD of torch: post-local.md
      - DDP with wrap: wrap.md
      - Your own torch loop: pytorch.md
      - Trainers and Keras: trainers.md
      - JAX: jax.md
  - Your training:
      - Checkpoints: checkpoints.md
      - The auto-tuner: autosgd.md
      - Its local steps: local-steps.md
      - Experiments: experiments.md
  - Running a job:
      - Clusters: cluster.md
      - Over the internet: internet.md
      - GPUs: gpus.md
      - Preemption and failures: faults.md
      - Monitoring: monitoring.md
      - Troubleshooting: troubleshooting.md
      - Security: SECURITY.md
  - Other methods:
      - The published methods: methods.md
      - Asynchronous training: asynchronous.md
      - Independent jobs: sites.md
  - Look up:
      - Glossary and variables: reference.md
      - Benchmarks: benchmarks/README.md
      - Their results: benchmarks/results.md
  - API reference:
      - localsgd: reference/localsgd.md
      - arrays: reference/localsgd.arrays.md
      - checkpoint: reference/localsgd.operations.checkpoint.md
      - codecs: reference/localsgd.comm.codecs.md
      - comm: reference/localsgd.comm.md
      - core.listeners: reference/localsgd.core.listeners.md
      - core.mean: reference/localsgd.core.mean.md
      - frameworks: reference/localsgd.frameworks.md
      - frameworks.accelerate: reference/localsgd.frameworks.accelerate.md
      - frameworks.lightning: reference/localsgd.frameworks.lightning.md
      - frameworks.transformers: reference/localsgd.frameworks.transformers.md
      - gossip: reference/localsgd.gossip.md
      - jax: reference/localsgd.jax.md
      - keras: reference/localsgd.keras.md
      - lr: reference/localsgd.lr.md
      - optim: reference/localsgd.optim.md
      - outer: reference/localsgd.outer.md
      - simulate: reference/localsgd.simulate.md
      - sites: reference/localsgd.sites.md
      - store: reference/localsgd.store.md
      - telemetry: reference/localsgd.operations.telemetry.md
      - torch: reference/localsgd.torch.md
      - tuning: reference/localsgd.tuning.md
      - Command line: reference/command.md
  - Develop:
      - Contributing: CONTRIBUTING.md
      - Tests: tests/README.md
      - Architecture: architecture.md
      - Changelog: CHANGELOG.md
