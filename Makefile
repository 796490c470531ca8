# distlog.  `make up` starts three nodes, `make test` tests everything; nothing has to be set up before either.
# Both need Python 3.11 or newer with pip, and no compiler; everything is installed into .venv.

PYTHON ?= $(shell command -v python3.11 || command -v python3)
VENV := .venv
BIN := $(VENV)/bin
# The version and the hashes of every package that is installed here.  Whoever installs distlog elsewhere gets the ranges of pyproject.toml.
LOCK := requirements.lock
# Wheels only, so that no compiler is needed.  pysyncobj is published as source only; it is plain Python.  The locked setuptools builds it.
# (Setuptools warns of every editable installation, and some pips pass it on.)
INSTALL := PYTHONWARNINGS=ignore $(BIN)/python -m pip install --quiet --disable-pip-version-check \
    --only-binary :all: --no-binary pysyncobj --no-build-isolation
# Writes a lock file for every Python from 3.11 on.  Versions that are in the file already stay, unless --upgrade is given.
UV := $(VENV)/uv/bin/uv
RESOLVE := UV_PYTHON_DOWNLOADS=never $(UV) --quiet pip compile pyproject.toml --extra dev --universal --python-version 3.11 \
    --generate-hashes --custom-compile-command 'make lock' --output-file

# Which nodes `make up` starts.
PROCFILE ?= Procfile

# The counts of the long runs.
SEEDS ?= 500
FIRST_SEED ?= 0
ROUNDS ?= 60
MISSED_MIB ?= 1536
FRAME_SEEDS ?= 200
FLOOD_SEEDS ?= 3
INPUTS ?= 100000

# All tests at once, the tests of a file in one worker, and the files in the order in which they are collected.  No more workers than real
# processes, of which a test has three and more, leave room for.  What is named runs without any: it starts sooner, and a debugger works.
# (By file: pytest-xdist 3.8 takes no notice of the mark xdist_group with pytest 9.2.)
WORKERS_MAX ?= 4
IN_WORKERS := --numprocesses logical --maxprocesses $(WORKERS_MAX) --dist loadfile --no-loadscope-reorder

export PATH := $(CURDIR)/$(BIN):$(PATH)
# What a node says appears at once, also through honcho's pipes.
export PYTHONUNBUFFERED := 1
# What is compiled is kept, whatever the environment says: the tests start hundreds of processes, each for a third less of its time.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help up up-serf up-tls n1 n2 n3 n1-tls n2-tls n3-tls test test-newest check fix lock upgrade metrics reference proto chart kafka-tools kafka-broker simulate torture fuzz small-disk crash-matrix bench release clean

help:
	@sed -n 's/^\([a-z0-9 -]*\):.*## /\1: /p' $(MAKEFILE_LIST)

up: $(VENV)/installed ## start the three nodes of the Procfile on loopback; Ctrl-C stops them
	@exec honcho -f $(PROCFILE) start

up-serf: ## the same with nodes that find each other by Serf, which must be installed
	@exec $(MAKE) --no-print-directory up PROCFILE=deploy/Procfile.serf

up-tls: $(VENV)/installed data/pki/ca.pem ## the same with certificates, made in data/pki: everything encrypted, both ends known
	@exec honcho start -f deploy/Procfile.tls

data/pki/ca.pem: | $(VENV)/installed
	@distlog certs data/pki

n1 n2 n3: $(VENV)/installed ## start one node of the Procfile again
	@exec honcho -f $(PROCFILE) start $@

n1-tls n2-tls n3-tls: $(VENV)/installed data/pki/ca.pem
	@exec honcho start -f deploy/Procfile.tls $(@:-tls=)

test: $(VENV)/installed-dev ## run all tests, in a process for each core; some in one process: TESTS=tests/unit/storage
	@exec python -m pytest $(or $(TESTS),$(IN_WORKERS))

test-newest: $(UV) ## the same with the newest versions that pyproject.toml allows, in an environment of its own
	@mkdir -p $(VENV)/newest
	@$(RESOLVE) $(VENV)/newest/$(LOCK) --upgrade
	@diff $(LOCK) $(VENV)/newest/$(LOCK) | grep == || echo "$(LOCK) has the newest versions"
	@exec $(MAKE) --no-print-directory test VENV=$(VENV)/newest LOCK=$(VENV)/newest/$(LOCK)

check: $(VENV)/installed-dev ## lint, types, and whether the generated code is up to date; writes nothing
	ruff check
	ruff format --check
	lint-imports --no-cache
	mypy
	python proto/generate.py --check
	python proto/kafka_messages.py --check

fix: $(VENV)/installed-dev ## format, and repair what the linter can
	ruff check --fix
	ruff format

lock: $(UV) ## after a change of the dependencies in pyproject.toml: lock what is new, and keep all other versions
	@$(RESOLVE) $(LOCK)

upgrade: $(UV) ## lock the newest versions that pyproject.toml allows; `make test-newest` tries them first
	@$(RESOLVE) $(LOCK) --upgrade

metrics: $(VENV)/installed-dev ## write docs/operate/metrics.md from the table of metrics
	@exec python -m tests.repo.metrics_page

reference: $(VENV)/installed-dev ## write the manual's pages of settings, limits and errors from the code
	@exec python -m tests.repo.reference

proto: $(VENV)/installed-dev ## generate distlog/api from proto/, and Kafka's messages from kio
	python proto/generate.py
	python proto/kafka_messages.py

kafka-tools: $(BIN)/python ## fetch Kafka's own command line tools for the tests; needs Java and Maven
	mvn --quiet --batch-mode --file tests/system/java/pom.xml dependency:copy-dependencies \
	    -DoutputDirectory=$(CURDIR)/$(VENV)/kafka-tools

kafka-broker: $(BIN)/python ## fetch the Kafka broker that `make bench` compares distlog with; needs Java and Maven
	mvn --quiet --batch-mode --file benchmarks/kafka_broker/pom.xml dependency:copy-dependencies \
	    -DoutputDirectory=$(CURDIR)/$(VENV)/kafka-broker

chart: $(VENV)/installed-dev ## render the Helm chart for its tests; needs Helm 3
	@exec python -m tests.system.deploy.charts

release: $(VENV)/installed-dev ## build wheel, source archive and image context in dist/, and try the wheel in an empty environment
	@exec python deploy/release.py

simulate: $(VENV)/installed-dev ## many simulated schedules: SEEDS=500 FIRST_SEED=0, one: SEED=17, without a rule: ABLATE=all
	@python -m tests.simulation.campaign --seeds $(SEEDS) --first-seed $(FIRST_SEED) \
	    $(if $(SEED),--seed $(SEED)) $(if $(ABLATE),--ablate $(ABLATE))
	$(if $(SEED)$(ABLATE),,python -m pytest $(IN_WORKERS) -k seed --all-seeds --ignore tests/simulation/test_cluster_simulation.py)

fuzz: $(VENV)/installed-dev ## INPUTS=100000 at each parser, mutated frames at running nodes: FRAME_SEEDS=200, floods of valid requests: FLOOD_SEEDS=3
	python -m pytest tests/fuzz/parsers -s --inputs $(INPUTS) --first-seed $(FIRST_SEED) --timeout 0
	python -m pytest tests/fuzz --ignore tests/fuzz/parsers --ignore tests/fuzz/flood --seeds $(FRAME_SEEDS) --first-seed $(FIRST_SEED) --timeout 0
	python -m pytest tests/fuzz/flood --full-limits --seeds $(FLOOD_SEEDS) --first-seed $(FIRST_SEED) --timeout 0

torture: $(VENV)/installed-dev ## kill -9 real processes for many rounds, and fall far behind: ROUNDS=60 MISSED_MIB=1536
	python -m pytest tests/system --rounds $(ROUNDS) --missed-mib $(MISSED_MIB) --timeout 0

small-disk: $(VENV)/installed-dev ## a node with a small disk falls MISSED_MIB=1536 behind; needs root, and as much memory twice
	python -m pytest tests/system/test_catch_up.py -k no_space --missed-mib $(MISSED_MIB) --timeout 0

crash-matrix: $(VENV)/installed-dev ## the crash matrix in full: every damage at every byte and every disk operation
	python -m pytest tests/crash tests/unit/storage/test_log_model.py \
	    --full-matrix --timeout 0

bench: $(VENV)/installed-dev ## run all benchmarks, and write the tables of docs/operate/performance.md; BENCH=--full or BENCH=--quick
	python -m benchmarks.speed --write $(BENCH)
	python -m benchmarks.operations --write $(BENCH)
	python -m benchmarks.clients $(BENCH)
	python -m benchmarks.many_clients $(BENCH)
	python -m benchmarks.overhead $(BENCH)
	python -m benchmarks.storage $(BENCH)
	python -m benchmarks.scrape $(BENCH)
	python -m benchmarks.where_time_goes $(BENCH)
	python -m benchmarks.request_growth

clean: ## remove what these targets made, the data of the three nodes included
	rm -rf $(VENV) build dist *.egg-info data .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Where the system's Python has no ensurepip (Debian without python3-venv), its pip installs another into the environment.
$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "there is no python3 here: install Python 3.11 or newer"; exit 1; }
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit("distlog needs Python 3.11 or newer: make PYTHON=python3.x")'
	@echo "creating $(VENV)"
	@if $(PYTHON) -c 'import ensurepip' 2>/dev/null; then $(PYTHON) -m venv $(VENV); else \
	    $(PYTHON) -m venv --without-pip $(VENV) && \
	    $(PYTHON) -m pip --python $@ install --quiet --only-binary :all: pip; fi

$(VENV)/setuptools: $(LOCK) | $(BIN)/python
	@sed -n '/^setuptools==/,/[^\\]$$/p' $(LOCK) >$@.txt
	@$(INSTALL) --require-hashes --requirement $@.txt
	@touch $@

# The locked versions, without what only the tests need.  pip checks no hashes here: it would want one of distlog itself.
$(VENV)/installed: pyproject.toml $(LOCK) $(VENV)/setuptools
	@echo "installing distlog into $(VENV)"
	@sed -n 's/^\([^ #].*==.*\) \\$$/\1/p' $(LOCK) >$(VENV)/versions.txt
	@$(INSTALL) --constraint $(VENV)/versions.txt --editable '.[up]'
	@touch $@

$(VENV)/installed-dev: pyproject.toml $(LOCK) $(VENV)/setuptools
	@echo "installing distlog and what its tests need into $(VENV)"
	@$(INSTALL) --require-hashes --requirement $(LOCK)
	@$(INSTALL) --no-deps --editable .
	@touch $(VENV)/installed $@

$(UV): | $(BIN)/python
	@$(INSTALL) --target $(VENV)/uv 'uv>=0.13,<0.14'
