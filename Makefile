# The commands for working on this repository. CI runs the same ones.
# They need only Python 3 and make, and write only to this folder and to uv's cache.
#
#   make setup PYTHON=python3.12         use another Python, from 3.10 to 3.13 (run make clean first)
#   make unit ARGS="-k sketch -x"        pass arguments to pytest
#   make demo ARGS="swarm.num_peers=8"   pass arguments to ray-gossip
#   make job WORKERS=1                   run one test at a time, on a busy machine
#   make job WHICH=slow                  run only the slow tests of a tier; WHICH="" runs all
#   make test-gpu DEVICE=simulated       use the simulated device, even if there is a GPU

PYTHON ?= python3
ARGS ?=
WHICH ?= not slow
UV := $(or $(shell command -v uv 2>/dev/null),.uv/bin/uv)

# Tests start hundreds of processes, and each would compile the package for itself.
unexport PYTHONDONTWRITEBYTECODE

MAKEFLAGS += --no-print-directory

BIN := .venv/bin
READY := .venv/.ready
TRACKERS := .venv/.trackers

PYTEST = $(BIN)/python -m pytest -m "$(WHICH)" --dist loadscope --durations=10
QUICK_SWARM := tests/swarm/test_loop.py
QUICK_JOB := tests/job/test_jobs.py

.DEFAULT_GOAL := help
.PHONY: help setup demo test test-more test-slow test-gpu endurance reference lint format unit swarm job versions oldest newest audit search bench docs constraints clean

help: ## list these commands
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(TRACKERS) ## install everything into .venv, once and after a change of pyproject.toml or constraints.txt

demo: $(READY) ## train a swarm of four peers on this machine, in about a minute
	$(BIN)/ray-gossip train configs/quickstart.yaml $(ARGS)

# The times are for Debian's Python. One that is built without optimizations, as by pyenv, imports more slowly.
# The linters use only one core. Tests of real processes have deadlines, so nothing runs beside them.
test: setup ## lint, types, the fast unit tests, and a real swarm and job; a few minutes
	$(MAKE) --jobs=2 lint unit WHICH="not slow and not thorough" WORKERS=$(or $(WORKERS),2)
	$(PYTEST) $(QUICK_SWARM) -n 0 $(ARGS)
	$(PYTEST) $(QUICK_JOB) -n 0 $(ARGS)

test-more: setup ## the rest of what every change must pass: each feature once; 14 minutes on two cores
	$(MAKE) unit WHICH="thorough and not slow"
	$(MAKE) --jobs=1 swarm job IGNORED="$(QUICK_SWARM) $(QUICK_JOB)"

test-slow: ## the tests that take long: kills, stalls, several nodes, every documented command; 66 minutes on two cores
	$(MAKE) --jobs=1 --keep-going swarm job unit WHICH=slow

# Threads and asyncio change between Pythons, and some leaks show only in the newest.
NEWEST_PYTHON ?= python3.13
endurance: | $(UV) ## run a long swarm with large rounds under NEWEST_PYTHON, and look for leaks; two minutes
	$(UV) venv --quiet --allow-existing --python "$$(command -v $(NEWEST_PYTHON))" build/newest-python
	$(UV) pip install --quiet --python build/newest-python -c constraints.txt -e .
	build/newest-python/bin/python benchmarks/endurance.py $(ARGS)

# The driver's tool decides, not torch: a GPU that torch cannot use must fail this check.
DEVICE ?= $(if $(shell command -v nvidia-smi || command -v rocm-smi),gpu,simulated)
test-gpu: $(READY) ## check a GPU against the CPU and DDP, and write build/gpu-report.json
ifeq ($(DEVICE),simulated)
	@echo "using the simulated device, which says nothing about a real GPU; DEVICE=gpu requires one"
	$(BIN)/python -m tests.simulated_device benchmarks/gpu.py --tiny --report build/gpu-report.json
else
	$(BIN)/python benchmarks/gpu.py --report build/gpu-report.json $(ARGS)
endif

reference: $(READY) ## generate docs/reference/ from the code
	$(BIN)/python docs/make_reference.py

lint: setup ## ruff, mypy, and the links of the docs
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(SPHINX) -b dummy . build/docs

docs: setup ## build the manual as a site, in build/docs
	$(SPHINX) -b html . build/docs
	@echo "open build/docs/index.html"

format: setup ## let ruff lay out the code, and fix what it can
	$(BIN)/ruff format
	$(BIN)/ruff check --fix

unit: ## tests without peers and without Ray
swarm: ## tests on real hivemind peers
job: ## tests on real Ray, through the command line
unit swarm job: setup
	$(PYTEST) tests/$@ $(addprefix --ignore=,$(IGNORED)) -n $(or $(WORKERS),$(DEFAULT_WORKERS)) $(ARGS)

# Three tests at a time fill two cores, except for the slow ones without Ray, many of which wait for a timeout.
DEFAULT_WORKERS = 3
ifeq ($(WHICH),slow)
unit swarm: DEFAULT_WORKERS = 4
endif

versions: oldest newest ## install the wheel with the oldest and the newest releases that pyproject.toml admits, train, and submit a job

# Each installs 6 GB into a temporary folder. They take only wheels, because old releases may not build for this Python.
# Three small packages publish no wheels, so they are built from source.
oldest: RESOLUTION = lowest-direct
newest: RESOLUTION = highest
oldest newest: | $(UV)
	@$(CHECK_PYTHON)
	@set -e; folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; trap exit INT TERM; \
	mkdir "$$folder/source"; cp -r pyproject.toml README.md LICENSE ray_gossip configs jobs "$$folder/source"; \
	$(UV) build --quiet --wheel --out-dir "$$folder" "$$folder/source"; \
	$(UV) venv --quiet --python "$$(command -v $(PYTHON))" "$$folder/env"; \
	$(UV) pip install --quiet --compile-bytecode --python "$$folder/env" --resolution $(RESOLUTION) \
		--only-binary :all: $(addprefix --no-binary ,prefetch-generator python-baseconv varint) \
		--requirement pyproject.toml "$$folder"/*.whl; \
	$(UV) pip tree --python "$$folder/env" --package ray-gossip --depth 1; \
	cd "$$folder"; export HOME="$$folder" TMPDIR="$$folder" PATH="$$folder/env/bin:$$PATH"; unset PYTHONPATH; \
	ray-gossip train swarm.num_peers=2 train.local_steps=300 --run-dir local; \
	ray-gossip init --configs job; \
	(cd job && sh "$(CURDIR)/tests/submit_job.sh" --run-dir "$$folder/submitted"); \
	for run in local submitted; do python -c '$(CHECK_ACCURACY)' "$$run/summary.json"; done

audit: setup ## check the pinned packages for known vulnerabilities, if the package index lists them
	@if $(BIN)/python -c '$(CHECK_INDEX)' 2>/dev/null; then \
		$(UV) tool run --quiet pip-audit@2.10.1 --strict --disable-pip --no-deps --requirement constraints.txt; \
	else \
		echo "audit: skipped, because this package index does not list vulnerabilities"; \
	fi

search: $(if $(SEEDS),$(READY),setup) ## look for faults with new seeds; SEEDS=1-1000 or SEEDS=17 runs only these swarms in the simulation
ifdef SEEDS
	$(BIN)/python benchmarks/search.py $(SEEDS) $(ARGS)
else
	@first=$$(shuf -i 100000-9999999 -n 1); status=0; set -x; \
	$(BIN)/python benchmarks/search.py $$first-$$((first + 299)) $(ARGS) || status=1; \
	$(BIN)/python -m pytest -m search --seeds $$first-$$((first + 9)) --dist loadscope -n 2 || status=1; \
	exit $$status
endif

bench: setup ## compare the loss with DDP's for nine kinds of work, in about half an hour
	$(BIN)/python benchmarks/breadth.py $(ARGS)

constraints: | $(UV) ## pin the new dependencies of pyproject.toml, and keep the existing pins
	$(UV) pip compile --quiet --universal --python-version 3.10 --all-extras \
		--no-annotate --no-header --no-emit-index-url pyproject.toml -o constraints.txt

clean: ## remove .venv, build/ and the caches, but not runs/
	rm -rf .venv .uv build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(READY): pyproject.toml constraints.txt | $(UV)
	@test -x $(BIN)/python || { $(CHECK_PYTHON) && $(UV) venv --quiet --python "$$(command -v $(PYTHON))" .venv; }
	@echo "installing into .venv: this takes several minutes the first time, with long pauses in the output"
	@# Without bytecode, each process of a swarm would compile torch, hivemind and Ray, which doubles its start.
	$(UV) pip install --compile-bytecode --python $(BIN)/python -c constraints.txt -e '.[dev]'
	@touch $@

# The tests need MLflow and W&B. The demo does not, so it is spared their download.
$(TRACKERS): $(READY)
	$(UV) pip install --compile-bytecode --python $(BIN)/python -c constraints.txt -e '.[mlflow,wandb]'
	@touch $@

# Installs uv into a venv. On Debian without python3-venv, it installs uv into a plain folder.
.uv/bin/uv:
	@$(CHECK_PYTHON)
	@echo "uv is not installed: putting it into .uv"
	@{ $(PYTHON) -m venv .uv && .uv/bin/python -m pip install --quiet uv; } >.uv.log 2>&1 \
	|| { rm -rf .uv && $(PYTHON) -m pip install --quiet --target .uv uv; } >>.uv.log 2>&1 \
	|| { cat .uv.log >&2; rm -rf .uv .uv.log; echo "could not install uv: install it yourself, or python3-venv" >&2; exit 1; }
	@rm -f .uv.log

CHECK_ACCURACY = import json, sys; found = json.load(open(sys.argv[1]))["merged_accuracy"]; assert found > 0.95, found

# pip-audit reports success if the index lacks PyPI's JSON API, so `audit` checks for that API first.
CHECK_INDEX = from urllib.request import urlopen; urlopen("https://pypi.org/pypi/pip/24.0/json", timeout=20)

# Sphinx reads from the root, so that links between README.md and docs/ work as they do on GitHub.
SPHINX = $(BIN)/python -m sphinx --quiet --fail-on-warning --nitpicky -c docs -d build/doctrees

# Names an unsupported Python in one line, because the resolver's error would not.
CHECK_PYTHON = $(PYTHON) -c 'import sys; v = sys.version_info[:3]; (3, 10) <= v < (3, 14) or sys.exit( \
	"ray_gossip needs Python 3.10 to 3.13, but $(PYTHON) is %d.%d.%d: name another, as in  make setup PYTHON=python3.11" % v)'
