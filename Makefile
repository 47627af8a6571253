# Every target works on a fresh checkout with only Python 3.14+ and make. The first target that needs
# .venv creates it.

# Development uses the Python of .python-version, because Ray has no build for a newer one.
PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
MINUTES ?= 20
SEED ?= 1
MUTANTS ?= 60
SINCE ?= HEAD
CHANGED_MINUTES ?= 4
SLOW_MINUTES ?= inf
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
INSTALLED_TEST := $(VENV)/.installed-test
INSTALLED_DEV := $(VENV)/.installed-dev
PANDAS := $(VENV)/pandas
CLOUDS := $(VENV)/clouds
DASHBOARD := $(VENV)/dashboard
NODE := $(VENV)/node
MUTATION := $(VENV)/mutation
INSTALLED_TORCH := $(VENV)/.installed-torch
ALL_TEST_LIBRARIES := $(INSTALLED_DEV) $(INSTALLED_TORCH) $(PANDAS) $(CLOUDS) $(NODE)
# Benchmarks and experiments have separate environments because they need pandas (see below).
BENCH := $(VENV)/bench
EXPERIMENTS := $(VENV)/experiments
# Installs with uv for speed, and falls back to pip, for example if only pip is configured for the index.
INSTALL := $(CURDIR)/scripts/install.sh $(BIN)/python
TORCH_INDEX := https://download.pytorch.org/whl/cpu
TORCH = $(shell grep '^torch==' constraints.txt)

# Tests start hundreds of processes. Without cached bytecode, each spends 1.5 s compiling modules.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo demo-cluster test test-changed changed-tests test-map test-system test-slow kernels bytecode faults mutation check constraints format stubs reference docs bench peers experiments wheel recipes smoke clean

help:
	@echo "make demo         Train and serve a model on synthetic traffic for about a minute"
	@echo "make demo-cluster Run the demo on a private Ray cluster, and kill a shard's process"
	@echo "make test         Test the main job, from a stream to a served prediction, in about three minutes"
	@echo "make test-changed Run make check and the tests that the changes since SINCE=$(SINCE) can affect, for CHANGED_MINUTES=$(CHANGED_MINUTES)"
	@echo "make test-map     Record which functions each test runs, for make test-changed. This runs all tests, also the slow ones"
	@echo "make test-system  Run the other tests, except the slow ones: unit tests, Ray, browser, Kafka, S3, kills, other languages"
	@echo "make test-slow    Run the longest scenarios: all of them, or those that start within SLOW_MINUTES"
	@echo "make faults       Run new simulation seeds and the long fault tests for MINUTES=$(MINUTES), and report coverage"
	@echo "make mutation     Plant MUTANTS=$(MUTANTS) one-line bugs, drawn with SEED=$(SEED), and list those that no test catches"
	@echo "make check        Check lint, formatting, types, import order and generated files"
	@echo "make bench        Run most benchmarks, up to 15 minutes each (to select some: $(BENCH)/bin/python -m benchmarks --help)"
	@echo "make peers        Install TorchRec, TFRA and Vowpal Wabbit for python -m benchmarks.peers (3 GB)"
	@echo "make experiments  Test claims from research papers, and write the tables in docs/reference/evidence.md"
	@echo "make docs         Build the documentation site in runs/site"
	@echo "make constraints  Pin the newest versions of all development packages in constraints.txt"
	@echo "make format       Format the code and apply ruff's automatic fixes"
	@echo "make stubs        Regenerate the committed gRPC stubs from proto/"
	@echo "make reference    Regenerate the references of job files, conflicting settings, commands and gRPC, and the Grafana dashboard"
	@echo "make wheel        Build dist/*.whl with compiled kernels, for other machines and images"
	@echo "make recipes      Test cluster/deploy/ as root: build and run the image, and apply the Kubernetes manifests"
	@echo "make smoke        Test the wheel with the pinned libraries, and with the newest ones on Python 3.15"
	@echo "make clean        Remove .venv, caches and builds"

$(INSTALLED): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 14) else "Trilith needs Python 3.14 or newer; set PYTHON=")'
	test -x $(BIN)/python || $(PYTHON) -m venv --without-pip $(VENV)
	$(INSTALL) .
	touch $@

$(INSTALLED_TEST): $(INSTALLED)
	$(INSTALL) '.[test]'
	touch $@

$(INSTALLED_DEV): $(INSTALLED)
	$(INSTALL) '.[dev]'
	touch $@

# Installed separately, because pyarrow imports pandas and numba imports SciPy if they can, which slows each process.
$(PANDAS): $(INSTALLED_DEV)
	$(BIN)/python -m pip install --quiet --no-deps --no-compile --upgrade --constraint constraints.txt --target $@ \
		pandas scipy scikit-learn river lightgbm joblib narwhals threadpoolctl
	touch $@

# Installed separately for the test of `ray job submit`, because Ray would otherwise run more agents in every test.
$(DASHBOARD): $(INSTALLED_DEV)
	rm -rf $@
	$(BIN)/python -m uv pip install --quiet --python $(BIN)/python --constraint constraints.txt --target $@ 'ray[default]' || \
		$(BIN)/python -m pip install --quiet --constraint constraints.txt --target $@ 'ray[default]'
	touch $@

# Installed separately, so that only their own test can use the clients of Google Cloud Storage and Azure.
$(CLOUDS): $(INSTALLED_DEV)
	rm -rf $@
	$(BIN)/python -m uv pip install --quiet --python $(BIN)/python --constraint constraints.txt --target $@ gcsfs adlfs || \
		$(BIN)/python -m pip install --quiet --constraint constraints.txt --target $@ gcsfs adlfs
	touch $@

# The packages of the Node.js client. Without npm, its test is skipped.
$(NODE): examples/node/package.json examples/node/package-lock.json | $(INSTALLED)
	rm -rf $@
	if command -v npm >/dev/null; then \
		mkdir $@ && cp $^ $@ && npm ci --prefix $@ --ignore-scripts --no-audit --no-fund || { rm -rf $@; exit 1; }; \
	fi

# Only make mutation needs these. Cosmic Ray's other dependencies serve its own runner, which is not used.
$(MUTATION): $(INSTALLED_DEV)
	$(BIN)/python -m pip install --quiet --no-deps --upgrade --constraint constraints.txt --target $@ \
		cosmic-ray==8.10.0 coverage==7.19.0 stevedore==5.10.0 parso
	touch $@

# Install PyTorch's CPU build first. If its index is unreachable, the next step installs the default build, which is 3 GB larger.
install_torch = $(1) -m pip install --quiet --no-deps --no-compile --retries 0 --extra-index-url $(TORCH_INDEX) "$(TORCH)+cpu" 2>/dev/null || \
	echo "PyTorch's CPU build is not available; installing its default build"

$(INSTALLED_TORCH): $(INSTALLED)
	$(call install_torch,$(BIN)/python)
	$(INSTALL) '.[torch]'
	touch $@

# Each folder is named after its extra.
$(BENCH)/.installed $(EXPERIMENTS)/.installed: $(INSTALLED)
	test -x $(@D)/bin/pip || $(PYTHON) -m venv $(@D)
	$(call install_torch,$(@D)/bin/python)
	$(CURDIR)/scripts/install.sh $(@D)/bin/python '.[$(notdir $(@D)),torch]'
	touch $@

demo: $(INSTALLED)
	$(BIN)/trilith demo --out runs/demo

demo-cluster: $(INSTALLED)
	$(BIN)/trilith demo --cluster local --seconds 30 --out runs/demo-cluster

test: $(INSTALLED_TEST)
	$(BIN)/python -m tests.run quick

# The checks use only one core, so they run beside the tests. With "+", make shows the tests' progress at once.
test-changed: $(ALL_TEST_LIBRARIES)
	@$(MAKE) --no-print-directory --jobs 2 --keep-going --output-sync=target check changed-tests

changed-tests: $(ALL_TEST_LIBRARIES)
	+$(BIN)/python -m tests.changed --since $(SINCE) --minutes $(CHANGED_MINUTES)

test-map: $(ALL_TEST_LIBRARIES) kernels
	$(BIN)/python -m tests.changed.record

test-system: $(ALL_TEST_LIBRARIES) kernels
	$(BIN)/python -m tests.run system

test-slow: $(ALL_TEST_LIBRARIES) kernels
	$(BIN)/python -m tests.run slow --minutes=$(SLOW_MINUTES) --seed="$$(git rev-parse HEAD)"

# Precompile the kernels that make test-system uses most.
kernels: $(INSTALLED_DEV)
	$(BIN)/python -m tests.compiled

# Cache the bytecode of the tests and their imports, which both test processes would otherwise compile at the same time.
# The tests themselves report any error.
bytecode: $(INSTALLED_DEV) $(INSTALLED_TORCH)
	-$(BIN)/python -m pytest --collect-only >/dev/null

faults: $(INSTALLED_DEV) $(INSTALLED_TORCH) $(DASHBOARD)
	$(BIN)/python -m tests.faults --minutes $(MINUTES)

mutation: $(MUTATION) kernels
	PYTHONPATH=$(CURDIR)/$(MUTATION) $(BIN)/python -m tests.mutation --seed $(SEED) --mutants $(MUTANTS)

# mypy reads PyTorch's types.
check: $(INSTALLED_DEV) $(INSTALLED_TORCH)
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

bench: $(BENCH)/.installed
	$(BENCH)/bin/trilith warm-up
	$(BENCH)/bin/python -m benchmarks

peers: $(INSTALLED)
	scripts/install_peers.sh $(VENV)/peers

# The kernels are kept, and compile again only if their sources or libraries change.
# A stale build/ folder would add deleted modules to the wheel.
wheel: $(INSTALLED)
	rm -rf build dist
	$(BIN)/trilith warm-up --out $(VENV)/kernels >/dev/null
	$(BIN)/python -m pip wheel --quiet --no-deps --wheel-dir dist .
	$(BIN)/python scripts/add_kernels.py dist/*.whl $(VENV)/kernels
	rm -rf build
	@ls dist

recipes: $(INSTALLED_DEV)
	TRILITH_FAULTS=1 $(BIN)/python -m pytest tests/deploy -rs

smoke: $(INSTALLED)
	scripts/smoke.sh $(BIN)/python

clean:
	rm -rf $(VENV) runs/site build dist trilith/built.json .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
