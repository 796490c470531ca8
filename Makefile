# `make up` starts three nodes, `make test` runs the tests, and `make help` lists all targets.
# They need only Python 3.14 or newer with pip.  Each target installs its dependencies into .venv.

# Prefer the version of .python-version, for which every library of the tests has a wheel.
PYTHON ?= $(shell command -v python3.14 || command -v python3.15 || command -v python3)
VENV := .venv
BIN := $(VENV)/bin
# Exact versions and hashes for development and CI.  Users get the version ranges in pyproject.toml.
LOCK := requirements.lock
# Install only wheels, so that no compiler is needed.  pysyncobj has no wheel, but it is pure Python: the locked setuptools builds it.
# PYTHONWARNINGS hides the warning that setuptools prints for editable installations.
INSTALL := PYTHONWARNINGS=ignore $(BIN)/python -m pip install --quiet --disable-pip-version-check \
    --only-binary :all: --no-binary pysyncobj --no-build-isolation
# The stamp of an installation lists the packages, so that deploy/prepare_venv.py notices when some are removed.
LIST_PACKAGES := ls $(VENV)/lib/*/site-packages | grep dist-info
# RESOLVE writes one lock file for Python 3.14 and newer.  Without --upgrade, it keeps the locked versions.
UV := $(VENV)/uv/bin/uv
RESOLVE := UV_PYTHON_DOWNLOADS=never $(UV) --quiet pip compile pyproject.toml --extra dev --universal --python-version 3.14 \
    --generate-hashes --custom-compile-command 'make lock' --output-file
# The linter and the type checker of the console's page.  `make check-page WRITE=--write` formats it.
PAGE_TOOLS := $(VENV)/page/node_modules/.bin
AZURITE := $(VENV)/azurite/node_modules/.bin

# The nodes that `make up` starts.
PROCFILE ?= Procfile
# The nodes that `make down` stops; empty: all.
NODES :=
nodes_in = $(shell sed -n 's/^\([A-Za-z0-9_-]*\):.*node\.sh .*/\1/p' $(1) 2>/dev/null)
# A Procfile may start n1, n2 and n3 without node.sh.
PLAIN_NODES := $(sort n1 n2 n3 $(call nodes_in,$(PROCFILE)))
SHARD_NODES := $(filter-out $(PLAIN_NODES),$(call nodes_in,deploy/Procfile.shards))
TLS_NODES := $(addsuffix -tls,$(call nodes_in,deploy/Procfile.tls))

# The sizes of the long test targets.
MINUTES ?= 30
SEEDS ?= 500
FIRST_SEED ?= 0
ROUNDS ?= 60
RUNS ?= 2
MISSED_MIB ?= 1536
FRAME_SEEDS ?= 200
FLOOD_SEEDS ?= 3
INPUTS ?= 100000

# Workers take whole files, in collection order, because pytest-xdist 3.8 ignores xdist_group with pytest 9.2.  There are two
# workers for each core, because the tests wait for half of their time.  More would only make each test slower.  Their number is limited
# because a test may start three or more nodes.  With TESTS=, pytest uses no workers, so a debugger works.
WORKERS_MAX ?= 6
IN_WORKERS := --numprocesses $$((2 * $$(nproc))) --maxprocesses $(WORKERS_MAX) --dist loadfile --no-loadscope-reorder
# These tests check the text of the repository, so `make check` runs them and the targets that run everything else leave them out.
CHECKS := tests/repo
SUITE := $(IN_WORKERS) --ignore $(CHECKS) $(if $(CI),--durations=30)
# The markers of the tests that `make test-ci` leaves out.  CI sets it, because `make test` has run before.
WITHOUT :=
# The values of `make test-with PROGRAM=...`, beside a Python.  Each has a rule `with-...`.
PROGRAM :=
PROGRAMS := porcupine clients applications stores s3 deploy newest lowest
# The parts of distlog that run inside users' programs.
CLIENT_TESTS := tests/unit/client tests/unit/testing
# These tests use each library that distlog depends on.  Only the pinned grpcio-tools generates the committed code.
LIBRARY_TESTS := $(addprefix tests/unit/,api base celery cli/records cli/bench client/frames client/transport mirror node/monitoring records schemas security server/grpc/transport server/http) \
    tests/replication/test_protocols.py tests/system/celery/test_workers.py \
    --deselect tests/unit/api/test_log_proto.py::test_the_generated_code_is_up_to_date

export PATH := $(CURDIR)/$(BIN):$(PATH)
# Show node output immediately, even through honcho's pipes.
export PYTHONUNBUFFERED := 1
# Always cache bytecode.  Without it, test collection takes three times as long, and every process starts more slowly.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: FORCE help up down up-serf up-tls up-shards $(PLAIN_NODES) $(SHARD_NODES) $(TLS_NODES) test test-replication test-ci test-full test-with $(PROGRAMS:%=with-%) with-python3.X soak azurite check check-page fix lock upgrade metrics reference examples api docs proto chart console-picture kafka-tools java-avro kafka-broker kafka-parity simulate torture fuzz small-disk crash-matrix bench release clean

help:
	@awk -F ':.*## ' '/^##@/ { print gap substr($$0, 5); gap = "\n" } \
	    /^[a-z].*:.*## / { sub(/^with-/, "", $$1); printf "  %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Run a cluster

up: $(VENV)/installed ## start the nodes of the Procfile on loopback; Ctrl-C stops them, and `make n1` restarts one
	@python3 deploy/local_cluster.py check
	@exec honcho -f $(PROCFILE) start

down: ## stop the nodes of this clone, from any terminal; NODES=n1 stops one; they keep their data
	@python3 deploy/local_cluster.py down $(NODES)

up-serf: ## start three nodes that use Serf for discovery; needs serf
	@exec $(MAKE) --no-print-directory up PROCFILE=deploy/Procfile.serf

up-tls: $(VENV)/installed data/pki/ca.pem ## start three nodes with mutual TLS; creates certificates in data/pki
	@python3 deploy/local_cluster.py check
	@exec honcho start -f deploy/Procfile.tls

up-shards: ## start the three nodes of `make up`, and three more as shard 1
	@exec $(MAKE) --no-print-directory up PROCFILE=deploy/Procfile.shards

$(PLAIN_NODES): $(VENV)/installed
	@PROCFILE_ALONE=1 exec honcho -f $(PROCFILE) start $@

$(SHARD_NODES): $(VENV)/installed
	@PROCFILE_ALONE=1 exec honcho -f deploy/Procfile.shards start $@

$(TLS_NODES): $(VENV)/installed data/pki/ca.pem
	@PROCFILE_ALONE=1 exec honcho start -f deploy/Procfile.tls $(@:-tls=)

data/pki/ca.pem: | $(VENV)/installed
	@distlog certs data/pki

##@ Test

test: $(VENV)/installed-dev ## run the quick tests of the core, gRPC, the client and replication, in under two minutes; TESTS=tests/unit/storage runs all tests there, in one process
	@exec python -m pytest $(or $(TESTS),$(SUITE) -m quick)

test-replication: $(VENV)/installed-dev ## run the specification of replication, in about a minute
	@exec python -m pytest tests/replication -m quick --verbose

test-ci: $(VENV)/installed-dev ## run the tests of CI, in about half an hour; TESTS=tests/page selects; WITHOUT=quick leaves out those of `make test`
	@exec python -m pytest $(or $(TESTS),$(SUITE)) -m 'not full$(foreach marker,$(WITHOUT), and not $(marker))'

test-full: $(VENV)/installed-dev ## run the tests of CI with all their seeds, those that CI leaves out, and `make test-with PROGRAM=lowest`
	@python -m pytest $(or $(TESTS),$(SUITE)) --full-counts --timeout 1200
	$(if $(TESTS),,@exec $(MAKE) --no-print-directory test-with PROGRAM=lowest)

test-with: $(if $(filter python3%,$(notdir $(PROGRAM))),with-python3.X,$(addprefix with-,$(filter $(PROGRAMS),$(PROGRAM)))) ## run the tests that need another program, such as PROGRAM=porcupine
	$(if $^,@:,$(error set PROGRAM to a Python, such as python3.15, or to one of: $(PROGRAMS)))

##@ The values of PROGRAM for `make test-with`

with-python3.X: ## that Python, by name or path: `make test` and all short tests of the client and the fixtures, in a separate environment
	@$(MAKE) --no-print-directory test VENV=$(VENV)/other-python PYTHON=$(PROGRAM)
	@exec $(MAKE) --no-print-directory test-ci VENV=$(VENV)/other-python PYTHON=$(PROGRAM) \
	    TESTS="$(IN_WORKERS) $(CLIENT_TESTS)" WITHOUT='quick slow'

with-porcupine: $(VENV)/installed-dev ## Porcupine judges three real nodes under faults, in under a minute; RUNS=20 repeats it; needs Go
	@command -v go >/dev/null || { echo "there is no go on the PATH: install Go 1.27 or newer, which builds the checker"; exit 1; }
	@exec python -m pytest tests/linearizable --seeds $(RUNS) --first-seed $(FIRST_SEED)

with-clients: $(VENV)/installed-dev kafka-tools ## other Kafka clients, which it installs; needs Go, Node.js, Java, Maven and micromamba
	@exec python -m pytest tests/clients --timeout 1200

with-applications: $(VENV)/installed-dev kafka-broker kafka-tools ## Streams, Flink, Connect, MirrorMaker, Debezium, Quix and Faust, which it installs; SHARDS=3 spreads their topics; needs Java, Maven and PostgreSQL
	@exec python -m pytest $(or $(TESTS),tests/applications) --timeout 1800

with-stores: $(VENV)/installed-dev azurite ## backups and archives at s3://, az:// and gs://; needs Node.js and SeaweedFS, and says how to install that
	@exec python -m tests.support.store_servers $(TESTS)

with-s3: $(VENV)/installed-dev ## tier, back up and restore 2 GiB on SeaweedFS
	@exec python -m tests.support.store_servers --schemes s3 $(or $(TESTS),tests/system/topics/s3_drill.py)

with-deploy: $(VENV)/usable ## the manual's commands on Docker, systemd and Kubernetes; SCENARIOS=compose selects; needs root, and names what else
	@PYTHON=$(CURDIR)/$(BIN)/python exec tests/system/deploy/engines/run.sh $(VENV)/engines $(SCENARIOS)

with-newest: $(UV) ## the newest allowed dependencies: the tests of CI, in a separate environment
	@mkdir -p $(VENV)/newest
	@$(RESOLVE) $(VENV)/newest/$(LOCK) --upgrade
	@diff $(LOCK) $(VENV)/newest/$(LOCK) | grep == || echo "$(LOCK) has the newest versions"
	@exec $(MAKE) --no-print-directory test-ci VENV=$(VENV)/newest LOCK=$(VENV)/newest/$(LOCK)

# The tools of the extra `dev` would keep gRPC and cryptography above their lowest versions.  The override has the ranges that users get.
with-lowest: $(UV) ## the lowest allowed dependencies: the tests of each library, in a separate environment; TESTS=tests/page selects
	@mkdir -p $(VENV)/lowest
	@grep -oE '(grpcio-tools|cryptography)>=[^"]*' pyproject.toml >$(VENV)/lowest/override.txt
	@$(RESOLVE) $(VENV)/lowest/$(LOCK) --upgrade --resolution lowest-direct --override $(VENV)/lowest/override.txt
	@exec $(MAKE) --no-print-directory test-ci VENV=$(VENV)/lowest LOCK=$(VENV)/lowest/$(LOCK) TESTS="$(or $(TESTS),$(IN_WORKERS) $(LIBRARY_TESTS))"

##@ Search for rare faults

soak: $(VENV)/installed-dev ## try new seeds on all cores for MINUTES=30; ONLY=simulation,fuzz,torture,crash-matrix,linearizable selects
	@exec python -m tests.soak.run --minutes='$(MINUTES)' --only='$(ONLY)'

simulate: $(VENV)/installed-dev ## run SEEDS=500 schedules and all seeded and property tests in full; SEED=17 runs one schedule; ABLATE=all disables each rule
	@python -m tests.simulation.campaign --seeds $(SEEDS) --first-seed $(FIRST_SEED) \
	    $(if $(SEED),--seed $(SEED)) $(if $(ABLATE),--ablate $(ABLATE))
	$(if $(SEED)$(ABLATE),,python -m pytest $(IN_WORKERS) --full-counts -k 'seed or hypothesis or simulation' \
	    --ignore tests/simulation/schedules/test_cluster_simulation.py --timeout 0)

fuzz: $(VENV)/installed-dev ## fuzz the parsers and the HTTP API (INPUTS=100000) and the peer port (FRAME_SEEDS=200), and flood nodes with valid requests (FLOOD_SEEDS=3)
	python -m pytest tests/fuzz/parsers -s --inputs $(INPUTS) --first-seed $(FIRST_SEED) --timeout 0
	python -m pytest tests/system/http/test_http_api.py -k description --full-counts --inputs $(INPUTS) --first-seed $(FIRST_SEED) --timeout 0
	python -m pytest tests/fuzz --ignore tests/fuzz/parsers --ignore tests/fuzz/flood --full-counts --seeds $(FRAME_SEEDS) --first-seed $(FIRST_SEED) --timeout 0
	python -m pytest tests/fuzz/flood --full-counts --full-limits --seeds $(FLOOD_SEEDS) --first-seed $(FIRST_SEED) --timeout 0

torture: $(VENV)/installed-dev ## run the replication and system tests with ROUNDS=60 of kill -9 and a lag of MISSED_MIB=1536
	python -m pytest tests/replication tests/system --full-counts --rounds $(ROUNDS) --missed-mib $(MISSED_MIB) --timeout 0
	python -m pytest tests/system/shards/drills.py tests/system/shards/move_drill.py --timeout 0
	python -m pytest tests/system/celery/move_drill.py --timeout 0

crash-matrix: $(VENV)/installed-dev ## run the whole crash matrix: damage every byte, and crash at every disk operation
	python -m pytest tests/crash tests/unit/storage/test_log_model.py tests/unit/storage/test_single_reads.py \
	    tests/unit/storage/journal/test_journal_recovery.py tests/unit/offline/test_verify_after_crash.py tests/simulation/failover/test_offline.py \
	    --full-matrix --full-counts --timeout 0

small-disk: $(VENV)/installed-dev ## test catch-up on a small disk after a lag of MISSED_MIB=1536; needs root and twice that much memory
	python -m pytest tests/system/failover/test_catch_up.py -k no_space --full-counts --missed-mib $(MISSED_MIB) --timeout 0

##@ Fetch and record other programs

azurite: $(AZURITE) ## install Azure's emulator; needs Node.js

kafka-parity: $(VENV)/installed-dev kafka-broker ## record the answers of Kafka 4 and 3.9 again, and compare distlog's; APIS=Fetch selects; needs Java and Maven
	mvn --quiet --batch-mode --file benchmarks/harness/kafka_broker/pom.xml dependency:copy-dependencies \
	    -Dkafka.version=3.9.1 -DoutputDirectory=$(CURDIR)/$(VENV)/kafka-broker-3.9
	python -m tests.compat.kafka_parity.record $(APIS)
	python -m pytest tests/compat/kafka_parity

kafka-tools: $(VENV)/usable ## fetch Kafka's own command line tools for the tests; needs Java and Maven
	mvn --quiet --batch-mode --file tests/system/java/pom.xml dependency:copy-dependencies \
	    -DoutputDirectory=$(CURDIR)/$(VENV)/kafka-tools

java-avro: $(VENV)/usable ## fetch Java's Avro, which the tests compare with the registry's rules; needs Java and Maven
	mvn --quiet --batch-mode --file tests/unit/schemas/java/pom.xml dependency:copy-dependencies \
	    -DoutputDirectory=$(CURDIR)/$(VENV)/java-avro

kafka-broker: $(VENV)/usable ## fetch the Kafka broker that `make bench` compares distlog with; needs Java and Maven
	mvn --quiet --batch-mode --file benchmarks/harness/kafka_broker/pom.xml dependency:copy-dependencies \
	    -DoutputDirectory=$(CURDIR)/$(VENV)/kafka-broker

##@ Check and format

check: $(VENV)/installed-dev ## check style, tidiness, types, generated code, the public API and the manual's links; changes no files
	ruff check
	ruff format --check
	lint-imports --no-cache
	mypy
	python -m pytest -q -p no:cacheprovider $(CHECKS)
	python proto/generate.py --check
	python proto/kafka_messages.py --check
	python -m docs.site.build --check

check-page: $(VENV)/installed-dev $(PAGE_TOOLS) ## lint the console's page, and check its types against the HTTP API; needs Node.js
	$(PAGE_TOOLS)/biome check --config-path tests/page/biome.json $(WRITE) distlog/server/http/page
	python -m tests.page.description >$(VENV)/page/api.json
	$(PAGE_TOOLS)/openapi-typescript $(VENV)/page/api.json --output $(VENV)/page/api.d.ts
	$(PAGE_TOOLS)/tsc --project tests/page

fix: $(VENV)/installed-dev ## format the code and apply the linter's fixes
	ruff check --fix
	ruff format

##@ Generate files

api: $(VENV)/installed-dev ## write SyncClient from Client, and record the public API in docs/reference/api.txt
	python -m docs.generate.sync_client
	python -m docs.generate.public_api

proto: $(VENV)/installed-dev ## generate distlog/api from proto/, and Kafka's messages from kio
	python proto/generate.py
	python proto/kafka_messages.py

reference: $(VENV)/installed-dev ## write the manual's pages of settings, limits and errors from the code
	@exec python -m docs.generate.reference

examples: $(VENV)/installed-dev ## copy the programs of examples/ into the guides that show them
	@exec python -m docs.generate.examples

metrics: $(VENV)/installed-dev ## write docs/operate/metrics.md from the table of metrics
	@exec python -m docs.generate.metrics_page

chart: $(VENV)/installed-dev ## render the Helm chart for its tests; needs Helm 3
	@exec python -m tests.system.deploy.charts

console-picture: $(VENV)/installed-dev ## retake the console's picture in the README; needs Chromium
	@exec python -m tests.page.picture

docs: $(VENV)/installed-dev ## build the manual as a site with search and reference, in build/docs/html
	@exec python -m docs.site.build

##@ Update dependencies

lock: $(UV) ## lock changed dependencies of pyproject.toml and keep all other versions
	@$(RESOLVE) $(LOCK)

upgrade: $(UV) ## lock the newest allowed versions; try them first with `make test-with PROGRAM=newest`
	@$(RESOLVE) $(LOCK) --upgrade

##@ Measure, release and clean up

bench: $(VENV)/installed-dev ## run all benchmarks, and write the tables of docs/operate/performance.md; BENCH=--full or BENCH=--quick
	python -m benchmarks.stubs --write $(BENCH)
	python -m benchmarks.usual --write $(BENCH)
	python -m benchmarks.client.ordinary --write $(BENCH)
	python -m benchmarks.nodes.operations --write $(BENCH)
	python -m benchmarks.nodes.memory --write $(BENCH)
	python -m benchmarks.nodes.quotas --write $(BENCH)
	python -m benchmarks.client.compression --write $(BENCH)
	python -m benchmarks.queues --write $(BENCH)
	python -m benchmarks.queues.ordered --write $(BENCH)
	python -m benchmarks.queues.celery_brokers --write $(BENCH)
	python -m benchmarks.queues.celery_faults --runs 1 --write $(BENCH)
	python -m benchmarks.shards.scaling --write $(BENCH)
	python -m benchmarks.shards.moves --write $(BENCH)
	python -m benchmarks.kafka.mirror --write $(BENCH)
	python -m benchmarks.storage.many_partitions --write $(BENCH)
	python -m benchmarks.storage.journal_disk --write $(BENCH)
	python -m benchmarks.storage.backup_rates --write $(BENCH)
	python -m benchmarks.storage.keys $(BENCH)
	python -m benchmarks.client.shared_client $(BENCH)
	python -m benchmarks.profiles.where_time_goes $(BENCH)
	python -m benchmarks.profiles.request_growth

release: $(VENV)/installed-dev ## build wheel, source archive and image context in dist/, and try the wheel in an empty environment
	@exec python deploy/release.py

clean: down ## delete .venv, build output, caches, and the data of the three nodes
	rm -rf $(VENV) build dist *.egg-info data .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The recipe always runs, but it touches its target only after a change.
$(VENV)/usable: FORCE
	@test -n "$(PYTHON)" || { echo "there is no python3 here: install Python 3.14 or newer"; exit 1; }
	@$(PYTHON) deploy/prepare_venv.py $(VENV)

$(VENV)/setuptools: $(LOCK) $(VENV)/usable
	@sed -n '/^setuptools==/,/[^\\]$$/p' $(LOCK) >$@.txt
	@$(INSTALL) --require-hashes --requirement $@.txt
	@$(LIST_PACKAGES) >$@

# Install the locked versions without the test dependencies.  pip checks no hashes here, because distlog itself has none.
$(VENV)/installed: pyproject.toml $(LOCK) $(VENV)/setuptools
	@echo "installing distlog into $(VENV)"
	@sed -n 's/^\([^ #].*==.*\) \\$$/\1/p' $(LOCK) >$(VENV)/versions.txt
	@$(INSTALL) --constraint $(VENV)/versions.txt --editable '.[up]'
	@$(LIST_PACKAGES) >$@

# The lock file is complete.  Without --no-deps, an old pip takes a locked package with an extra for an unlocked one.
$(VENV)/installed-dev: pyproject.toml $(LOCK) $(VENV)/setuptools
	@echo "installing distlog and what its tests need into $(VENV)"
	@$(INSTALL) --require-hashes --no-deps --requirement $(LOCK)
	@$(INSTALL) --no-deps --editable .
	@$(LIST_PACKAGES) | tee $(VENV)/installed >$@

$(AZURITE): tests/system/stores/package.json | $(VENV)/usable
	@mkdir -p $(VENV)/azurite && cp $< $(VENV)/azurite
	@npm install --prefix $(VENV)/azurite --silent --ignore-scripts --no-audit --no-fund
	@touch $@

$(PAGE_TOOLS): tests/page/package.json | $(VENV)/usable
	@mkdir -p $(VENV)/page && cp $< $(VENV)/page
	@npm install --prefix $(VENV)/page --silent --ignore-scripts --no-audit --no-fund
	@touch $@

$(UV): | $(VENV)/usable
	@$(INSTALL) --target $(VENV)/uv 'uv>=0.14,<0.15'
