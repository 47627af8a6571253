# Everything works on a fresh checkout with only Python 3.11+ and make: the first target that needs
# .venv makes it.

PYTHON ?= python3
MINUTES ?= 20
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
INSTALLED_DEV := $(VENV)/.installed-dev
PANDAS := $(VENV)/pandas
INSTALLED_TORCH := $(VENV)/.installed-torch
INSTALLED_BENCH := $(VENV)/.installed-bench
# An environment of its own: it has pandas, see below.
EXPERIMENTS := $(VENV)/experiments
# uv takes seconds where pip takes minutes; pip does it where uv cannot, as behind an index that only pip is told of.
INSTALL := $(CURDIR)/scripts/install.sh $(BIN)/python
TORCH_INDEX := https://download.pytorch.org/whl/cpu
TORCH = $(shell grep -o 'torch==[^"]*' pyproject.toml)

# Tests start hundreds of processes. Where nothing keeps their bytecode, each spends 1.5 s on compiling modules.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo test test-system kernels faults check constraints format stubs reference docs bench experiments wheel recipes smoke clean

help:
	@echo "make demo     a model that learns from a stream and answers over gRPC, in about a minute"
	@echo "make test     unit tests, the simulation of the control plane, and a few end-to-end tests"
	@echo "make test-system  all other tests: Ray, browser, Kafka, S3, kills, other languages"
	@echo "make faults   new simulation seeds and the long fault tests, for MINUTES=$(MINUTES); reports what it covered"
	@echo "make check    lint, format, types, import order, generated stubs and reference"
	@echo "make bench    the benchmarks, each within five minutes; python -m benchmarks --help chooses some"
	@echo "make experiments  what papers claim, put to the test; writes the tables of docs/reference/evidence.md"
	@echo "make docs     the pages as a site, in runs/site"
	@echo "make constraints  pin the newest versions of all development packages in constraints.txt"
	@echo "make format   let ruff mend what it can"
	@echo "make stubs    compile proto/ into the committed stubs"
	@echo "make reference  docs/reference/job-file.md from the schema of job files, and the dashboard for Grafana"
	@echo "make wheel    dist/*.whl, which is all that a machine of a cluster needs"
	@echo "make recipes  cluster/deploy/ tried for real, as root: the image is built and run, an API server takes the manifests"
	@echo "make smoke    that wheel with the lowest and the newest libraries that it allows, in place of the last release's"
	@echo "make clean    remove .venv, caches and runs"

$(INSTALLED): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 11) else "Trilith needs Python 3.11 or newer; set PYTHON=")'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) .
	touch $@

$(INSTALLED_DEV): $(INSTALLED)
	$(INSTALL) '.[dev]'
	touch $@

# Apart from the others: where pyarrow finds pandas it imports it, which costs each process half a second.
$(PANDAS): $(INSTALLED_DEV)
	$(BIN)/python -m pip install --quiet --no-deps --upgrade --constraint constraints.txt --target $@ pandas
	touch $@

# PyTorch's build for processors, first and by itself: from files that pip is told of (find-links), else from PyTorch's index.
install_torch = $(1) -m pip install --quiet --no-deps --no-compile --no-index "$(TORCH)" 2>/dev/null || \
	$(1) -m pip install --quiet --no-deps --no-compile --extra-index-url $(TORCH_INDEX) "$(TORCH)"

$(INSTALLED_TORCH): $(INSTALLED)
	$(call install_torch,$(BIN)/python)
	$(INSTALL) '.[torch]'
	touch $@

$(INSTALLED_BENCH): $(INSTALLED_TORCH)
	$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[bench]'
	touch $@

$(EXPERIMENTS)/.installed: $(INSTALLED)
	test -x $(EXPERIMENTS)/bin/python || $(PYTHON) -m venv $(EXPERIMENTS)
	$(call install_torch,$(EXPERIMENTS)/bin/python)
	$(CURDIR)/scripts/install.sh $(EXPERIMENTS)/bin/python '.[experiments,torch]'
	touch $@

demo: $(INSTALLED)
	$(BIN)/trilith demo --out runs/demo

test: $(INSTALLED_DEV) $(INSTALLED_TORCH) kernels
	$(BIN)/python -m tests.run unit

test-system: $(INSTALLED_DEV) $(INSTALLED_TORCH) $(PANDAS) kernels
	$(BIN)/python -m tests.run system

# What tests call, compiled before they want it.
kernels: $(INSTALLED_DEV)
	$(BIN)/python -m tests.compiled

faults: $(INSTALLED_DEV) $(INSTALLED_TORCH)
	$(BIN)/python -m tests.faults --minutes $(MINUTES)

check: $(INSTALLED_DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python scripts/generate_stubs.py --check
	$(BIN)/python scripts/generate_reference.py --check
	$(BIN)/python scripts/generate_dashboard.py --check

constraints: $(INSTALLED)
	scripts/constraints.sh $(BIN)/python

format: $(INSTALLED_DEV)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

stubs: $(INSTALLED_DEV)
	$(BIN)/python scripts/generate_stubs.py

reference: $(INSTALLED_DEV)
	$(BIN)/python scripts/generate_reference.py
	$(BIN)/python scripts/generate_dashboard.py

docs: $(INSTALLED_DEV)
	$(BIN)/python scripts/build_site.py

experiments: $(EXPERIMENTS)/.installed
	$(EXPERIMENTS)/bin/trilith warm-up
	$(EXPERIMENTS)/bin/python -m experiments all --docs

bench: $(INSTALLED_BENCH)
	$(BIN)/trilith warm-up
	$(BIN)/python -m benchmarks

# A build/ left behind would smuggle in modules that are gone.
wheel: $(INSTALLED)
	rm -rf build dist
	$(BIN)/python -m pip wheel --quiet --no-deps --wheel-dir dist .
	rm -rf build
	@ls dist

recipes: $(INSTALLED_DEV)
	TRILITH_FAULTS=1 $(BIN)/python -m pytest tests/deploy -rs

smoke: $(INSTALLED)
	scripts/smoke.sh $(BIN)/python

clean:
	rm -rf $(VENV) runs build dist trilith/built.json .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
