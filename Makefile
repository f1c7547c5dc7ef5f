# Needs Python 3.15+, pip, make and git. Each target creates .venv and installs what it needs. With micromamba, mamba or
# conda, the tests also get the programs in tests/programs.yml. Versions are pinned there and in the requirements files;
# stamp files record that the installation is up to date.

VENV := .venv
BIN := $(VENV)/bin
PYTHON ?= $(shell for candidate in python3.15 python3 python; do \
	$$candidate -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && { echo $$candidate; break; }; done)
CONDA ?= $(shell command -v micromamba || command -v mamba || command -v conda)
# The pins are complete, and Python compiles the few modules that are used when it imports them.
PIP := bin/python -m pip install --quiet --disable-pip-version-check --no-deps --no-compile
PIP_INSTALL := $(VENV)/$(PIP)
# Further arguments for pytest, given on the command line.
PYTEST :=
# The tests talk only to their own servers. Loading the public authorities would cost each process a fifth of a second.
NO_AUTHORITIES := SSL_CERT_FILE=/dev/null NODE_EXTRA_CA_CERTS=

RUNTIME := $(VENV)/.runtime-installed
DEVELOPMENT := $(VENV)/.dev-installed
FIXED_DISK := $(VENV)/.fixed-disk
PROGRAMS := $(VENV)/programs/.installed
OLDEST_POSTGRES := $(VENV)/oldest-postgres/.installed
MYSQL := $(VENV)/mysql/.installed
APPLICATIONS := $(VENV)/applications/.installed
FOR_LONG_TESTS := $(OLDEST_POSTGRES) $(MYSQL) $(APPLICATIONS)
NODE_PACKAGES := $(VENV)/node/.installed $(VENV)/javascript/.installed $(VENV)/azurite/.installed
NODE_CLIENT := $(VENV)/node/linked/garbagetruck-cluster
COMPILED := $(VENV)/.compiled-unit $(VENV)/.compiled-others
DEPLOY_PROGRAMS := $(VENV)/deploy/.installed
ETCD := $(VENV)/etcd/.installed

# Tests start hundreds of processes. Many containers set this variable, and each process would compile everything again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test quick long up bench measurements chaos disaster photos format format-check lint types imports \
	proto proto-lint javascript generated reference pytest unit deploy-check dist pins clean distclean

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# ---- What it does ----------------------------------------------------------------------------------------------------

demo: $(RUNTIME) ## the main job on real files, with a crashed service and a killed leader
	$(BIN)/python -m examples.upload_workflow

up: $(RUNTIME) ## a three-node cluster in the foreground; Ctrl-C stops it
	$(BIN)/garbagetruck up

# About six minutes. BENCH="--scenario acquire --duration 10s" runs a part; see docs/reference/measurements.md.
bench measurements: export NODE_PATH = $(abspath $(VENV))/node/linked:$(abspath $(VENV))/node/node_modules
bench: $(DEVELOPMENT) $(VENV)/.bench-installed $(NODE_CLIENT) ## the benchmark suite
	$(BIN)/garbagetruck bench $(BENCH)

# Takes an hour or more, and goes on where it was interrupted. MEASUREMENTS="cleanups etcd" takes only these tables,
# and MEASUREMENTS=--help says more.
measurements: $(DEVELOPMENT) $(VENV)/.bench-installed $(PROGRAMS) $(NODE_CLIENT) $(ETCD) ## take the figures of docs/reference/measurements.md, and write them there
	$(BIN)/python -m tools.measurements $(MEASUREMENTS)

# Runs the simulators, the mutants, the long tests, every scenario, a soak, and a million leases if memory permits.
# Each part has a time limit, and runs even if another has failed.
# Its clusters see the disk of a fixed size, as those of the tests do.
# CHAOS="--seeds 50 --scenario kill-leader --soak 30s --mass 0 --no-tests" runs less; see chaos/README.md.
chaos: $(DEVELOPMENT) $(PROGRAMS) $(FOR_LONG_TESTS) $(NODE_PACKAGES) ## the long chaos and simulation run
	FIXED_DISK_DEVICES=$$(stat -L -c %d "$${TMPDIR:-/tmp}" /tmp .) $(BIN)/python tools/run_chaos.py $(CHAOS)

# The machine's own PostgreSQL is enough; tests/programs.yml has one where there is none.
disaster: $(RUNTIME) ## the disaster-recovery runbook: every disk lost, restored from PostgreSQL
	@$(BIN)/python -c 'from garbagetruck.storage.embedded.server import find_binaries; find_binaries()' 2>/dev/null \
		|| $(MAKE) $(PROGRAMS)
	$(BIN)/python -m examples.disaster

photos: $(DEVELOPMENT) $(PROGRAMS) ## rows that hold their files: a photo service on MinIO, PostgreSQL and Redis
	$(BIN)/python -m examples.photos

# ---- Checks ----------------------------------------------------------------------------------------------------------

# Installation and the short checks run side by side. Then mypy gets the processor time that the tests leave.
# The seed is fixed, so that a commit passes or fails for good; `make pytest` and `make chaos` draw new ones.
SIDE_BY_SIDE = $(MAKE) --no-print-directory --jobs 2
SHORT_CHECKS = $(PROGRAMS) $(NODE_PACKAGES) format-check lint imports generated $(COMPILED)
test: export GARBAGETRUCK_TEST_SEED ?= 1
test: export PYTHONHASHSEED ?= 1
test: ## every check, and every test but the long ones; what CI calls
	+@$(SIDE_BY_SIDE) $(SHORT_CHECKS)
	+@$(SIDE_BY_SIDE) pytest types

# The slowest tests that it ran are listed at the end. `make pytest PYTEST=--record-durations` renews the record.
quick: ## the static checks, and the tests that are quick by their recorded durations
	+@$(SIDE_BY_SIDE) types $(SHORT_CHECKS)
	$(BIN)/python -m pytest --quiet --numprocesses 2 --dist loadgroup -m "not long and not slow" --durations 3 $(PYTEST)

# Four workers for two cores, because many tests wait. A file stays on one worker, with its clusters.
long: $(DEVELOPMENT) $(PROGRAMS) $(FOR_LONG_TESTS) $(NODE_PACKAGES) $(COMPILED) ## the long tests, and the randomized ones with a new seed
	$(NO_AUTHORITIES) $(BIN)/python -m pytest --numprocesses 4 --dist loadfile --no-loadscope-reorder --durations 20 \
		-m "(long or randomized) and not deploy" $(PYTEST)

format: $(DEVELOPMENT) $(PROGRAMS) ## rewrite the code in the project's format
	$(BIN)/ruff check --quiet --select I --fix .
	$(BIN)/ruff format .
	-PATH="$(VENV)/programs/bin:$$PATH" buf format proto --write --path proto/garbagetruck

format-check: $(DEVELOPMENT) ## is the Python code formatted
	$(BIN)/ruff format --check .

lint: $(DEVELOPMENT) ## ruff
	$(BIN)/ruff check .

types: $(DEVELOPMENT) ## mypy --strict
	nice -n 19 $(BIN)/mypy

imports: $(DEVELOPMENT) ## import-linter: the machine is pure, imports point down
	$(BIN)/lint-imports --no-logo --config importlinter.toml

proto: $(DEVELOPMENT) ## generate the API's Python code, and the reasons in docs/reference/errors.md
	$(BIN)/python tools/generate_proto.py
	$(BIN)/python tools/generate_errors.py

reference: $(DEVELOPMENT) ## generate the manual's tables of commands, settings, errors and metrics
	$(BIN)/python tools/generate_reference.py
	$(BIN)/python tools/generate_errors.py
	$(BIN)/python -m tests.unit.observe.metrics_page

proto-lint: $(DEVELOPMENT) $(PROGRAMS) ## format and lint of the API, and that it breaks no release
	$(BIN)/python -m pytest --quiet tests/architecture/test_proto.py

javascript: $(DEVELOPMENT) $(NODE_PACKAGES) ## lint and types of the JavaScript files
	$(BIN)/python -m pytest --quiet tests/architecture/test_javascript.py

generated: $(DEVELOPMENT) ## is the generated code what its source gives
	$(BIN)/python tools/generate_proto.py --check

# Four workers for two cores, because many tests wait. Tests that start clusters of three nodes share one worker
# (tests/conftest.py), so that the clusters do not starve each other. Simulations run at a low priority.
PYTEST_ALL = $(BIN)/python -m pytest --numprocesses 4 --dist loadgroup --no-loadscope-reorder -m "not long" $(PYTEST)
pytest: $(DEVELOPMENT) $(PROGRAMS) $(NODE_PACKAGES) ## every test but the long ones
	$(NO_AUTHORITIES) $(PYTEST_ALL)

unit: $(DEVELOPMENT) ## the tests in tests/unit
	$(BIN)/python -m pytest tests/unit -m "not long"

# PYTEST=tests/hosts runs only the host programs, and PYTEST="-m sandbox" only what needs Docker or Kubernetes.
deploy-check: $(DEVELOPMENT) $(PROGRAMS) $(NODE_PACKAGES) $(VENV)/.deploy-installed $(DEPLOY_PROGRAMS) ## deployments, installation, every Python, host programs
	$(BIN)/python -m pytest --override-ini testpaths="tests/deploy tests/hosts" $(PYTEST)

# ---- Environment -----------------------------------------------------------------------------------------------------

dist: $(RUNTIME) ## the wheels and sdists of both distributions, in dist/
	$(BIN)/python -m hatchling build
	cd client && "$(abspath $(BIN))/python" -m hatchling build --directory ../dist

pins: $(DEVELOPMENT) ## resolve pyproject.toml again and write the requirements files
	$(BIN)/python tools/pin_requirements.py

clean: ## remove caches and builds
	rm -rf build dist .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis
	find cluster storage survey cli client chaos testing proto tests tools garbagetruck -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean ## remove the environment, too
	rm -rf $(VENV)

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "No Python 3.15 or newer found; name one: make PYTHON=/path/to/python3" >&2; exit 1; }
	$(PYTHON) -m venv $(VENV)

$(RUNTIME): requirements.txt deploy/requirements-build.txt pyproject.toml | $(BIN)/python
	$(PIP_INSTALL) --requirement requirements.txt --requirement deploy/requirements-build.txt
	$(PIP_INSTALL) --no-build-isolation --editable .
	@touch $@

# Every Python that a test starts shall see a disk of a fixed size.
$(FIXED_DISK): tests/fixed_disk.py | $(BIN)/python
	@site="$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')" && cp $< "$$site" \
		&& echo 'import os; "FIXED_DISK_DEVICES" in os.environ and __import__("fixed_disk").install()' \
		>"$$site/fixed_disk.pth"
	@touch $@

$(DEVELOPMENT): tests/requirements.txt | $(FIXED_DISK)
$(VENV)/.bench-installed: cli/bench/requirements.txt
$(VENV)/.%-installed: $(RUNTIME)
	$(PIP_INSTALL) --requirement $(filter %.txt,$^)
	@touch $@

# pip compiles uWSGI, and some Pythons lack the shared library for that. The tests then say what they left out.
$(VENV)/.deploy-installed: tests/deploy/requirements.txt $(RUNTIME)
	grep -v '^uwsgi==' $< | $(PIP_INSTALL) --requirement /dev/stdin
	@$(PIP_INSTALL) $$(grep '^uwsgi==' $<) 2>/dev/null \
		|| echo "uWSGI was not built, which takes a C compiler, and Python's headers and shared library."
	@touch $@

# In a new checkout, each worker would compile all tests and libraries at once. This does it once, in two halves.
# Importing the files is enough for that, so pytest looks for no test functions in them.
$(VENV)/.compiled-unit: HALF := tests/unit
$(VENV)/.compiled-others: HALF := --ignore tests/unit
$(COMPILED): $(DEVELOPMENT)
	@$(BIN)/python -m pytest --collect-only --override-ini python_functions=none $(HALF) >/dev/null 2>&1 || true
	@touch $@

# A failure is no error here: tests use the machine's own programs, or say what they left out (tests/programs.py).
CONDA_INSTALL = test -n "$(CONDA)" && rm -rf $(@D) \
	&& "$(CONDA)" env create --yes --quiet --prefix "$(abspath $(@D))" --file $< >/dev/null && touch $@ \
	|| echo "$< was not installed, which takes micromamba, mamba or conda. Going on with this machine's programs."

# The product looks for an embedded PostgreSQL beside its Python.
$(PROGRAMS): tests/programs.yml | $(BIN)/python
	@$(CONDA_INSTALL)
	@test ! -e $@ || ln -sf ../programs/bin/postgres $(BIN)/postgres

# The packages of the client, of the checks, and of Azure's emulator. This also fills npm's cache, so that no test waits
# for a download.
$(VENV)/node/.installed: client/node/package.json client/node/package-lock.json
$(VENV)/javascript/.installed: tools/javascript/package.json tools/javascript/package-lock.json
$(VENV)/azurite/.installed: tests/azurite/package.json tests/azurite/package-lock.json
$(NODE_PACKAGES): | $(BIN)/python
	@mkdir -p $(@D) && cp $^ $(@D) \
		&& (cd $(@D) && npm ci --silent --prefer-offline --ignore-scripts --no-audit --no-update-notifier) && touch $@ \
		|| echo "The packages of $(firstword $^) were not fetched, which takes npm. Going on without them."

# The benchmarks find the client for Node.js by its name.
$(NODE_CLIENT): | $(NODE_PACKAGES)
	@mkdir -p $(@D) && ln -s "$(abspath client/node)" $@

$(DEPLOY_PROGRAMS): tests/deploy/programs.yml | $(BIN)/python
	@$(CONDA_INSTALL)

$(OLDEST_POSTGRES): tests/oldest-postgres.yml | $(BIN)/python
	@$(CONDA_INSTALL)

$(MYSQL): tests/mysql.yml | $(BIN)/python
	@$(CONDA_INSTALL)

$(APPLICATIONS): tests/applications/requirements.txt | $(BIN)/python
	rm -rf $(@D) && $(BIN)/python -m venv $(@D)
	$(@D)/$(PIP) --requirement $<
	@touch $@

$(ETCD): tools/measurements/etcd.yml | $(BIN)/python
	@$(CONDA_INSTALL)
