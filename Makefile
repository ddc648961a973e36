# Two commands on a fresh machine: `make demo` and `make test`. MPI comes from PyPI.

PYTHON ?= python3
SIZES := 1 2 3 4 6
LIMIT := timeout --kill-after=10 600
JOBS := 2
# Quick tests often wait for processes, so a third job keeps two cores busy.
QUICK_JOBS := 3
# About half of the time of test-single.
WITH_PROCESSES := $(addprefix tests/,checkpoint cli comm decoupled integration released simulate telemetry)
# Python compiles a module when it is first imported, which is a small part of what is installed.
INSTALL := pip install --quiet --no-compile --editable
# What takes long but is no job to which something happens.
LONG := -m "long and not faults"
# About half of the time of test-frameworks.
TRAINERS := tests/frameworks/test_launched_frameworks.py
QUICK_FAULTS := tests/elastic tests/comm/test_growing.py tests/cli/test_restarts.py

# Tests start hundreds of processes, each of which would compile all sources anew.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
CONFORMANCE := $(SIZES:%=test-%) $(SIZES:%=test-%-mpich)
.PHONY: help demo demo-torch test test-long test-every lint test-single test-processes test-numbers test-single-long test-threads test-torch test-torch-long test-devices test-bucket bench-sites test-frameworks test-versions test-slurm test-internet test-tools bench-tasks check-gpu $(CONFORMANCE) test-faults test-faults-quick test-faults-share test-trainers test-libraries test-versions-quick soak chaos check bench bench-two bench-race bench-tuning bench-torch bench-frameworks bench-methods bench-recovery bench-hosts bench-simulate docs clean bench-decoupled

help: ## List the targets
	@grep -E '^[a-z][a-z-]*:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14
	@printf 'test-N        Conformance tests on N ranks (N of $(SIZES)) of Open MPI; test-N-mpich of MPICH\n'

demo: .venv/ready ## Train a language model over a simulated slow link: loss against time, with and without AutoSGD
	.venv/bin/python examples/slow_link.py

demo-torch: .venv-bench/ready ## Train a GPT in PyTorch on 4 MPI ranks, by every method: loss against steps, bytes and seconds
	.venv-bench/bin/localsgd run -n 4 --layout 1+1+1+1 examples/gpt.py --method all

test: ## Test every fact once: one process, PyTorch, 2 and 3 MPI ranks
	$(MAKE) --jobs=$(QUICK_JOBS) --output-sync=target test-torch test-processes test-numbers test-2 test-3-mpich

test-long: ## Test what takes longer: whole trainings, 4 and 6 ranks, torchrun, the frameworks
	$(MAKE) --jobs=$(JOBS) --output-sync=target test-single-long test-frameworks test-torch-long test-threads test-4 test-6

test-every: ## Test every combination of parameters, number of ranks and layout of hosts, on both MPIs
	$(MAKE) --jobs=$(JOBS) --output-sync=target LIMIT="timeout --kill-after=10 3600" ALSO="--every -m 'not faults'" test-single test-torch test-threads $(CONFORMANCE)

test-single: .venv/ready .venv-mpich/ready
	.venv/bin/pytest -q $(ALSO) --ignore=tests/conformance

test-processes: .venv/ready .venv-mpich/ready
	.venv/bin/pytest -q $(ALSO) $(WITH_PROCESSES)

test-numbers: .venv/ready .venv-mpich/ready
	.venv/bin/pytest -q $(ALSO) --ignore=tests/conformance $(WITH_PROCESSES:%=--ignore=%)

test-single-long: .venv/ready .venv-mpich/ready
	.venv/bin/pytest -q $(LONG) --ignore=tests/conformance

test-threads: .venv/ready
	.venv/bin/pytest -q $(ALSO) tests/conformance

$(SIZES:%=test-%): test-%: .venv/ready
	$(LIMIT) .venv/bin/localsgd run -n $* -- .venv/bin/pytest -q --with-mpi $(ALSO) tests/conformance

$(SIZES:%=test-%-mpich): test-%-mpich: .venv-mpich/ready
	$(LIMIT) .venv-mpich/bin/localsgd run -n $* -- .venv-mpich/bin/pytest -q --with-mpi $(ALSO) tests/conformance

test-torch: .venv-bench/ready ## The adapter, with torch's own classes as the oracle, in an environment that has it
	.venv-bench/bin/pytest -q $(ALSO) tests/with_torch

test-devices: .venv-bench/ready ## The adapter on a simulated accelerator (needs g++)
	LOCALSGD_TEST_DEVICE=sim .venv-bench/bin/pytest -q -m "not faults" $(ALSO) tests/devices

test-bucket: .venv/ready .venv-seaweedfs/ready ## SharedDiLoCo with a real S3 server on loopback (needs micromamba)
	.venv/bin/pytest -q tests/bucket

test-frameworks: test-trainers test-libraries ## transformers, Lightning, accelerate and JAX, on 1 to 4 ranks and under torchrun

test-trainers: .venv-frameworks/ready
	.venv-frameworks/bin/pytest -q $(TRAINERS)

test-libraries: .venv-frameworks/ready
	.venv-frameworks/bin/pytest -q -m "not faults" --ignore=$(TRAINERS) tests/frameworks

test-torch-long: .venv-bench/ready
	.venv-bench/bin/pytest -q $(LONG) tests/with_torch

test-slurm: .venv/ready .venv-mpich4/ready .venv-frameworks/ready ## Jobs under a real Slurm: launch, signal, requeue (root; installs Debian's packages)
	.venv/bin/python -m testbed.packages
	LOCALSGD_MPICH_PYTHON=$(CURDIR)/.venv-mpich4/bin/python LOCALSGD_REQUIRE_HOSTS=1 timeout --kill-after=10 1200 .venv/bin/pytest -q tests/slurm

test-internet: .venv-frameworks/ray .venv-mpich/ready ## Two hosts over a real WireGuard tunnel, and Ray (root; installs Debian's packages)
	.venv-frameworks/bin/python -m testbed.packages wireguard
	LOCALSGD_REQUIRE_HOSTS=1 timeout --kill-after=10 1800 .venv-frameworks/bin/pytest -q tests/internet

test-tools: .venv/ready ## LLaMA-Factory, TRL and ms-swift from PyPI under localsgd wrap, against DDP (root); TOOLS=trl
	.venv/bin/python tests/tools/check_tools.py $(TOOLS)

test-versions: .venv/ready .venv-mpich/ready ## The suites on every Python claimed and the oldest packages; VERSIONS="3.10 torch", QUICK=--quick
	.venv/bin/python tests/versions.py $(QUICK) $(VERSIONS)

# For CI: the oldest and the newest Python that are installed, with what depends on versions most.
test-versions-quick: .venv/ready .venv-mpich/ready
	.venv/bin/python tests/versions.py --quick 3.10 3.13

check-gpu: .venv-bench/ready ## The same tests on real GPUs, and the time of steps and rounds; DEVICE=sim tries the command
	.venv-bench/bin/python tests/check_gpu.py $(if $(DEVICE),--device $(DEVICE)) -- -m "not faults" $(ALSO)

soak: .venv/ready .venv-mpich/ready ## Nothing stays behind: 200 averages of 8 ranks, 50 kills, both MPIs
	.venv/bin/python tests/soak.py
	.venv-mpich/bin/python tests/soak.py

test-faults: .venv/ready .venv-mpich/ready .venv-bench/ready ## Jobs that lose ranks and hosts, and are started again; no part of test
	.venv/bin/pytest -q -m faults
	.venv-bench/bin/pytest -q -m faults tests/with_torch

test-faults-quick: .venv/ready .venv-mpich/ready ## A part of test-faults: lost ranks, their replacements, and restarts
	LOCALSGD_TEST_SHARE=1 .venv/bin/pytest -q -m faults $(QUICK_FAULTS)

# For CI: an eighth of the others, by name.
test-faults-share: .venv-bench/ready .venv-mpich/ready
	LOCALSGD_TEST_SHARE=8 .venv-bench/bin/pytest -v -m faults $(QUICK_FAULTS:%=--ignore=%)

chaos: .venv/ready ## Train under FAULTS=100 faults from SEED=0 in real processes, from job FROM=0
	.venv/bin/python tests/chaos.py --faults $(or $(FAULTS),100) --seed $(or $(SEED),0) --from $(or $(FROM),0)

lint: .venv-bench/ready ## Check style and types
	.venv-bench/bin/ruff check .
	.venv-bench/bin/ruff format --check .
	.venv-bench/bin/mypy

check: lint docs test ## Check style, types and links, then run the tests

bench: .venv-bench/ready .venv-bench-mpich/ready ## Measure speed, against the peers' and the machine's; rewrites benchmarks/README.md
	.venv-bench/bin/python -m benchmarks

# It continues from the results in out/race. AGAIN=PowerSGD measures the runs with that name again.
bench-race: .venv-frameworks/race ## Time and bytes to the same loss, against DDP and torchft (needs root; an hour)
	.venv-frameworks/bin/python -m benchmarks.race $(if $(AGAIN),--again '$(AGAIN)')

# It continues from the results in out/two; delete that folder after a change to the library.
bench-two: .venv-frameworks/race ## Fine-tune a real model on one machine and on two: DDP, its peers and localsgd wrap (needs root; 40 to 55 minutes)
	.venv-frameworks/bin/python -m benchmarks.two

# It repeats no trial that is in benchmarks/race/trials.jsonl; without that file it takes an hour.
bench-tuning: .venv-frameworks/ready ## Tune all methods of the race by one search, on simulated trainings
	PYTHONPATH=examples .venv-frameworks/bin/python -m benchmarks.race.search

# It continues from out/tasks.jsonl; delete that file after a change to the library.
bench-tasks: .venv-frameworks/ready ## Measure what AutoSGD's local steps cost on 20 tasks, by workers and bytes
	PYTHONPATH=examples .venv-frameworks/bin/python -m benchmarks.tasks

bench-torch: .venv-bench/ready ## Measure the torch adapter against torch's own classes, and a GPT's loss by method
	PYTHONPATH=examples .venv-bench/bin/python -m benchmarks torch_step torch_sync gpt_loss sharded

bench-frameworks: .venv-frameworks/ready ## Measure what transformers, Lightning and accelerate cost with localsgd, and a Trainer's step against its DDP
	.venv-frameworks/bin/python -m benchmarks.frameworks_cost
	.venv-frameworks/bin/python -m benchmarks.frameworks_step

bench-methods: .venv-bench/ready ## Compare the methods on digits and characters; rewrites benchmarks/methods/README.md
	PYTHONPATH=examples .venv-bench/bin/python -m benchmarks.methods

bench-recovery: .venv-bench/ready ## Measure what faults and checkpoints cost; takes 50 minutes
	.venv-bench/bin/python -m benchmarks checkpoint_stall recovery rejoin relaunch guard_cost telemetry_cost goodput

bench-sites: .venv-sites/ready .venv-frameworks/ready .venv-seaweedfs/ready ## Measure SharedDiLoCo against its goals and GradientMail; takes 12 minutes
	PYTHONPATH=examples .venv-sites/bin/python -m benchmarks.sites

bench-decoupled: .venv-bench/ready ## Measure rounds without a barrier: waits, the owners' share, quality, replays, guests, faults; takes an hour
	PYTHONPATH=examples .venv-bench/bin/python -m benchmarks decoupled decoupled_replay decoupled_quality decoupled_budget decoupled_goodput

bench-simulate: .venv-bench/ready ## Measure simulations: speed, bits, and times against real hosts (needs root)
	.venv-bench/bin/python -m benchmarks simulate

bench-hosts: .venv-bench/ready .venv-bench-mpich/ready ## Measure what happens between hosts (needs root)
	.venv-bench/bin/python -m benchmarks hosts_distant hosts_peers overlap

docs: .venv-docs/ready ## Build the pages and the reference as a site: out/site/index.html
	NO_MKDOCS_2_WARNING=1 .venv-docs/bin/mkdocs build

clean: ## Remove the environments and what the tools left
	rm -rf .venv .venv-mpich .venv-mpich4 .venv-bench .venv-bench-mpich .venv-docs .venv-frameworks .venv-sites .venv-seaweedfs .venv-of-* build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis out

.venv/ready: pyproject.toml
	$(PYTHON) -m venv .venv
	.venv/bin/python -m $(INSTALL) '.[openmpi,compiled,examples,test,dev]'
	touch $@

.venv-mpich/ready: pyproject.toml
	$(PYTHON) -m venv .venv-mpich
	.venv-mpich/bin/python -m $(INSTALL) '.[mpich,test]'
	touch $@

# What MPICH 5.0 sends through Slurm's PMI may be too long for it: docs/cluster.md.
.venv-mpich4/ready: pyproject.toml
	$(PYTHON) -m venv .venv-mpich4
	.venv-mpich4/bin/python -m $(INSTALL) '.[mpich,test]' 'mpich<5'
	touch $@

.venv-bench/ready: pyproject.toml tests/requirements-torch.txt
	$(PYTHON) -m venv .venv-bench
	.venv-bench/bin/python -m $(INSTALL) '.[openmpi,compiled,examples,test,dev]' -r tests/requirements-torch.txt
	touch $@

.venv-bench-mpich/ready: pyproject.toml
	$(PYTHON) -m venv .venv-bench-mpich
	.venv-bench-mpich/bin/python -m $(INSTALL) '.[mpich,compiled,test]'
	touch $@

# GradientMail needs Python 3.12 or later.
SITES_PYTHON ?= python3.12
.venv-sites/ready: pyproject.toml tests/requirements-torch.txt
	$(SITES_PYTHON) -m venv .venv-sites
	.venv-sites/bin/python -m $(INSTALL) '.[openmpi,compiled,examples,bucket,jax]' 'gradientmail[s3,zstd]==0.0.2' -r tests/requirements-torch.txt
	touch $@

.venv-seaweedfs/ready:
	micromamba create --quiet --yes --prefix $(CURDIR)/.venv-seaweedfs --channel conda-forge 'seaweedfs>=4.18'
	touch $@

.venv-docs/ready: pyproject.toml
	$(PYTHON) -m venv .venv-docs
	.venv-docs/bin/python -m $(INSTALL) '.[docs]'
	touch $@

.venv-frameworks/ready: pyproject.toml tests/requirements-frameworks.txt
	$(PYTHON) -m venv .venv-frameworks
	.venv-frameworks/bin/python -m $(INSTALL) '.[openmpi,compiled,examples,test]' -r tests/requirements-frameworks.txt
	touch $@

.venv-frameworks/ray: .venv-frameworks/ready
	.venv-frameworks/bin/python -m pip install --quiet --no-compile 'ray[train]' -c tests/requirements-torch.txt
	touch $@

.venv-frameworks/race: .venv-frameworks/ready benchmarks/race/requirements.txt
	.venv-frameworks/bin/python -m pip install --quiet --no-compile -r benchmarks/race/requirements.txt -c tests/requirements-torch.txt
	touch $@
