# Every target sets up what it needs: a fresh clone needs Python 3.11+, make and the package index, nothing else.
SHELL := /bin/sh
VENV := .venv
BIN := $(VENV)/bin
PY := $(BIN)/python
# Many containers set it to 1: then every process, and the tests start hundreds, compiles all of raftstate anew.
export PYTHONDONTWRITEBYTECODE :=
PIP_FLAGS := --quiet --disable-pip-version-check
# The tests import few of these packages' modules, and compiling all takes most of an install's time.
INSTALL_TOOLS := $(PY) -m pip install $(PIP_FLAGS) --no-compile -c constraints.txt
# The first of these that really runs (a version manager's shim may stand on PATH for one that is not installed).
# `make test PYTHON=python3.11` names one.
PYTHON :=
PYTHONS := $(if $(PYTHON),"$(PYTHON)",python3.15 python3.14 python3.13 python3.12 python3.11 python3)
FIND_PYTHON := for p in $(PYTHONS); do \
	if "$$p" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then echo "$$p"; break; fi; done

.DEFAULT_GOAL := help
.PHONY: help setup demo docker test test-slow test-models test-keys test-all prove chaos coverage verify fix proto docs site bench record-sim record-chaos test-peers test-ui test-postgres test-integrations mutants cases release clean
.PHONY: all-quick all-gate all-slow all-postgres all-keys all-integrations postgres-tests postgres-comparison test-sqlite sqlite-comparison

help:  ## [Start] List the targets.
	@for group in Start Change 'Test more' Prove Measure Release; do printf '\n%s\n' "$$group"; \
	  awk -F ":.*## [[]$$group[]] " 'NF == 2 { printf "  %-19s%s\n", $$1, $$2 }' $(MAKEFILE_LIST); done

# An environment with another Python than the named one is made anew.
ifneq ($(PYTHON),)
ifneq ($(shell $(PY) -VV 2>/dev/null),$(shell "$(PYTHON)" -VV 2>/dev/null))
.PHONY: $(VENV)/.python
endif
endif

$(VENV)/.python:
	@python=$$($(FIND_PYTHON)); \
	if [ -z "$$python" ]; then \
	  echo "raftstate needs Python 3.11 or newer with venv and ensurepip, and found none among:" $(PYTHONS); \
	  echo "Install one and run make again, for example: apt-get install python3 python3-venv   (macOS: brew install python@3.13)"; \
	  exit 1; fi; \
	echo "creating $(VENV) with $$python ($$("$$python" -V 2>&1))"; \
	rm -rf $(VENV) && "$$python" -m venv $(VENV) && touch $@

$(VENV)/.run: $(VENV)/.python pyproject.toml constraints.txt
	@echo "installing raftstate into $(VENV)"
	@$(PY) -m pip install $(PIP_FLAGS) -c constraints.txt -e .
	@touch $@

# pytest compiles the tests in its own way, which takes longer than many of them. Without this, each of its workers
# would do so at the first run.
$(VENV)/.dev: $(VENV)/.run
	@echo "installing what the tests and checks need"
	@$(INSTALL_TOOLS) -e '.[dev]'
	@echo "compiling the tests"
	@for part in 'tests/[a-p]*/' 'tests/[q-z]*/'; do $(PY) -m pytest -qq --collect-only $$part >/dev/null & done; wait
	@touch $@

setup: $(VENV)/.dev  ## [Start] Make .venv with everything that development needs.

demo: $(VENV)/.run  ## [Start] Read from a follower and measure its lag; then kill the leader and the worker of a workflow, and lose nothing.
	@$(BIN)/raftstate demo

docker: $(VENV)/.dev  ## [Start] Kill, cut off, upgrade, back up and restore three nodes in containers under load, and follow the tour; leaves no container behind.
	@$(PY) -m cluster.exercise
	@echo "following docs/tour.md"
	@$(PY) -m pytest -q -rs -m prove tests/system/docs/test_tour.py

# More workers than two cores have use for at once: tests of real processes often wait. Each worker takes a file
# at a time, in the order that tests/conftest.py gives them.
WORKERS := -n 4 --dist loadfile --no-loadscope-reorder
PYTEST := $(PY) -m pytest -q $(WORKERS)

# The quickest verdicts come first. BASE=COMMIT names the commit to compare with.
.PHONY: check
check: $(VENV)/.dev  ## [Change] Run before you submit: `verify`, a short exploration of Raft, `test`, and the slower tests of changed folders.
	@$(MAKE) --no-print-directory --keep-going -j 2 verify
	@$(PY) -m chaos explore --quick
	@$(MAKE) --no-print-directory test
	@$(PY) -m tests.changes $(if $(BASE),--base '$(BASE)') -q $(WORKERS)
	@echo "all checks passed"

# ONLY="not processes" narrows the tests by their marks. These tests seldom wait, and each worker collects all.
test: $(VENV)/.dev  ## [Change] Run the quick tests of every feature.
	@$(PYTEST) -n 3 -m 'not gate and not slow and not prove$(if $(ONLY), and ($(ONLY)))' $(ARGS)

# ARGS="--one-in 3 --draw TEXT" takes a third of them.
test-slow: $(VENV)/.dev  ## [Test more] Run what `make test` leaves out for its length: more kinds of damage, kills and changes of members.
	@$(PYTEST) -m '(gate or slow) and not prove' $(ARGS)

test-models: $(VENV)/.dev  ## [Test more] Run the tests of the models and engines, also those that take seconds.
	@$(PYTEST) -m 'not slow and not prove' tests/models tests/engines $(ARGS)

$(VENV)/.all: $(VENV)/.dev
	@echo "installing all frameworks, and clients of other systems"
	@$(INSTALL_TOOLS) --use-pep517 -e '.[all-tests]'
	@touch $@

# Keys change nothing for the other tests, because those use no models.
WITH_KEYS := --with-keys tests/models tests/system/twins tests/integrations

test-keys: $(VENV)/.all  ## [Test more] Run the tests of the models and integrations on encrypted stores.
	@$(PYTEST) -m 'not slow and not prove' $(WITH_KEYS) $(ARGS)

# The first four parts have each test once. A part that fails does not stop the others.
PART := quick gate slow postgres keys integrations
all-quick: MARKS := not gate and not slow and not postgres
all-gate: MARKS := gate and not slow and not postgres
all-slow: MARKS := slow and not postgres
all-postgres: MARKS := postgres

test-all: $(VENV)/.all  ## [Test more] Run every test except proofs and mutants (two hours or more), or PART="quick gate slow postgres keys integrations".
	@$(MAKE) --no-print-directory --keep-going $(addprefix all-,$(PART))

all-quick all-gate all-slow all-postgres: $(VENV)/.all
	@$(PYTEST) --strict-skips -m '$(MARKS) and not prove' $(ARGS)

all-keys: $(VENV)/.all
	@$(PYTEST) --strict-skips -m 'not prove' $(WITH_KEYS) $(ARGS)

all-integrations: $(VENV)/.all
	@$(PY) -m tests.integrations

MINUTES ?= 60
prove: $(VENV)/.dev  ## [Prove] Run the long proofs, and then a random walk over real nodes for MINUTES (60).
	@$(PY) -m pytest -q -m prove
	@$(PY) -m tests.proofs.prove.moves --seeds 100
	@$(PY) -m tests.admin.offline.damages --count 300
	@$(PY) -m tests.proofs.prove --minutes $(MINUTES)

coverage: $(VENV)/.dev  ## [Test more] Show that the tests of the core reach every branch of it.
	@$(BIN)/coverage run -m pytest -q -m core tests/server/raft tests/proofs/transcripts $(ARGS)
	@$(BIN)/coverage report

chaos: $(VENV)/.dev  ## [Prove] Cut off, kill and pause real nodes under load, and slow their disks, for about 15 minutes; the reports are in out/.
	@$(PY) -m chaos run split-brain --seconds 60 --out out/split-brain
	@$(PY) -m chaos run everything --seconds 60 --out out/everything
	@$(PY) -m chaos run distance --seconds 15 --out out/distance
	@$(PY) -m chaos run overload --seconds 15 --out out/overload
	@$(PY) -m chaos run etcd-api --seconds 20 --out out/etcd-api
	@$(PY) -m chaos run restarts --out out/restarts
	@$(PY) -m chaos run disks --out out/disks
	@$(PY) -m chaos run folder --seconds 30 --out out/folder
	@$(PY) -m chaos run models --seconds 30 --out out/models
	@$(PY) -m chaos run discovery --seconds 135 --out out/discovery
	@$(PY) -m chaos run values --seconds 60 --out out/values
	@$(PY) -m chaos run fleet --seconds 180 --out out/fleet

# ARGS="--only models-sqlite" runs one part.
.PHONY: years
years: $(VENV)/.all  ## [Prove] Pack years into repetitions on every engine, and find what keeps growing (20 minutes); the report is in out/years.
	@$(PY) -m chaos run years --out out/years $(ARGS)

.PHONY: replays
replays: $(VENV)/.all  ## [Prove] Judge the ledgers of jobs under each edit and fault. Replay 3,000 random concurrent jobs on SQLite, and 200 each on three nodes and PostgreSQL (an hour).
	@$(PY) -m tests.system.ledger --processes 2 --against 9e859e1d
	@$(PY) -m tests.system.replays --programs 3000 --store sqlite
	@$(PY) -m tests.system.replays --programs 200 --store cluster --first-seed 3000
	@$(PY) -m tests.system.replays --programs 200 --store postgres --first-seed 3200

.PHONY: messages
messages: $(VENV)/.all  ## [Prove] Send 10,000 messages by `send_or_add` through kills, on each kind of store; measure searches by label, and a long loop (half an hour).
	@$(PY) -m tests.system.messages --messages 10000 --store sqlite
	@$(PY) -m tests.system.messages --messages 10000 --store cluster
	@$(PY) -m tests.system.messages --messages 10000 --store postgres
	@$(PY) -m tests.system.messages.sizes

.PHONY: dialogues
dialogues: $(VENV)/.all  ## [Prove] Play 100 random dialogues on Pydantic AI and the OpenAI Agents SDK, with kills and deploys (five minutes).
	@$(PY) -m tests.integrations.dialogues

.PHONY: values
values: $(VENV)/.all  ## [Prove] Pass the classes of five SDKs through steps and replays, and read values after 2,000 changes of classes.
	@$(PY) -m tests.system.values

# An older pip would install pysyncobj without the checksums of its files, which a test compares.
$(VENV)/.peers: $(VENV)/.dev
	@echo "installing clients of other systems"
	@$(INSTALL_TOOLS) --use-pep517 -e '.[peers]'
	@touch $@

test-peers: $(VENV)/.peers  ## [Test more] Play the schedules on pysyncobj that are played on raftstate.
	@$(PY) -m pytest -q tests/proofs/peers

test-ui: $(VENV)/.dev  ## [Test more] Run all tests of `raftstate ui`; those in a browser need Debian's chromium and chromium-driver, and some need nginx-light.
	@$(PY) -m pytest -q -m 'not prove' tests/ui

test-postgres: postgres-tests postgres-comparison  ## [Test more] Run the tests on PostgreSQL, and compare it with etcd; needs Debian's postgresql and pgbouncer.

postgres-tests: $(VENV)/.all
	@$(PYTEST) -m 'postgres and not prove' $(ARGS)

postgres-comparison: $(VENV)/.all
	@$(PY) -m tests.proofs.differential --postgres --operations 1000 --batch 16 --seed 1

.PHONY: test-real
test-real: $(VENV)/.dev  ## [Test more] Run the tests with real nginx, HAProxy, Traefik, MinIO, SeaweedFS and grpcurl; as root, it installs them.
	@bash .ci/tools
	@$(PYTEST) -n 3 -rs -m 'not prove' tests/real $(ARGS)
	@$(PY) -m pytest -q -rs -m prove tests/real/balancers/test_chaos.py

# ARGS="patroni etcdctl" runs only these judges, and ARGS=--etcd runs them on a real etcd. ARGS=--help lists all.
.PHONY: test-etcd-api
test-etcd-api: $(VENV)/.dev  ## [Test more] Run etcd's own tests, its clients, Kubernetes, Patroni and CoreDNS on our nodes; as root, it installs them.
	@bash .ci/tools --etcd-api
	@$(PY) -m tests.etcd_api $(ARGS)

.PHONY: test-windows
test-windows: $(VENV)/.dev  ## [Test more] Run the client, the command and the models with Windows' Python under Wine; docs/development.md says what that needs.
	@$(PY) -m tests.windows $(ARGS)

test-sqlite: sqlite-comparison  ## [Test more] Run the tests of the SQLite engine, and compare it with etcd.
	@$(PYTEST) -m 'sqlite and not prove' $(ARGS)

sqlite-comparison: $(VENV)/.dev
	@$(PY) -m tests.proofs.differential --sqlite --operations 1000 --batch 16 --seed 1

# ARGS=openai-agents runs that one alone. ARGS=--postgres and ARGS=--sqlite run them on those engines.
test-integrations: $(VENV)/.dev  ## [Test more] Run the suites of agent frameworks and Django on three nodes, each in an environment of its own.
	@$(PY) -m tests.integrations $(ARGS)

# The versions are not pinned, so this is a step of a release, and not of the gate.
NEWEST := out/venvs/newest-releases
.PHONY: test-newest
test-newest:  ## [Release] Install the newest release of each framework and dependency, and run the tests of the integrations with them.
	@rm -rf $(NEWEST) && $(MAKE) --no-print-directory VENV=$(NEWEST) $(NEWEST)/.python
	@$(NEWEST)/bin/python -m pip install $(PIP_FLAGS) --no-compile --use-pep517 -e '.[all-tests]'
	@echo "these differ from constraints.txt:"
	@$(NEWEST)/bin/python -m pip freeze --exclude-editable | grep -vixFf constraints.txt | sed 's/^/  /'
	@$(NEWEST)/bin/python -m pytest -q $(WORKERS) -m 'not slow and not prove' tests/integrations $(ARGS)

.PHONY: test-repeat
test-repeat: $(VENV)/.all  ## [Change] Run the tests that are new or changed since BASE, or TESTS="path::name ...", TIMES (20) times on busy cores.
	@$(PY) -m tests.repeat $(if $(BASE),--base '$(BASE)') $(if $(TIMES),--times $(TIMES)) $(foreach test,$(TESTS),'$(test)')

cases: $(VENV)/.dev  ## [Prove] List the cases, ways in which real systems broke, each with the tests that guard against it.
	@$(PY) -m tests.proofs.cases

mutants: $(VENV)/.dev  ## [Prove] Put each known bug back in, one at a time, and see that the checks catch it (an hour).
	@$(PY) -m tests.mutants

# Each check is a target, so that `make --keep-going verify` shows all failures.
VERIFY := verify-lint verify-format verify-types verify-darwin verify-win32 verify-proto verify-docs
.PHONY: $(VERIFY)
verify: $(VERIFY)  ## [Change] Lint, types and what is generated and stale; changes no tracked file.
$(VERIFY): $(VENV)/.dev

verify-lint:
	@$(BIN)/ruff check .
verify-format:
	@$(BIN)/ruff format --check .
verify-types:
	@$(BIN)/mypy
verify-darwin:
	@$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
verify-win32:
	@$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent -p raftstate.protocol -p raftstate.client -p raftstate.models -m raftstate._connect
verify-proto:
	@$(PY) proto/generate.py --check
verify-docs:
	@$(PY) -m tools.docs.generate --check

fix: $(VENV)/.dev  ## [Change] Format, and mend what the linter can.
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

proto: $(VENV)/.dev  ## [Change] Generate raftstate/pb from proto/.
	@$(PY) proto/generate.py

record-sim: $(VENV)/.dev  ## [Measure] Simulate for MINUTES (60), and record the run in chaos/ledger/sim.jsonl.
	@$(PY) -m chaos sim --seeds 1000000 --minutes $(MINUTES) --ledger chaos/ledger/sim.jsonl

# Also a run that is not valid, or unknown, is recorded, and shown.
record-chaos: MINUTES = 30
record-chaos: $(VENV)/.dev  ## [Measure] Break real nodes for MINUTES (30, at most 50), record the run in chaos/ledger/live.jsonl, show it in docs/.
	@$(PY) -m chaos run everything --seconds $$(($(MINUTES) * 60)) --out out/recorded --ledger chaos/ledger/live.jsonl; \
	  code=$$?; $(PY) -m tools.docs.generate && exit $$code

docs: $(VENV)/.dev  ## [Change] Generate docs/reference: the API, commands, settings, metrics and errors.
	@$(PY) -m tools.docs.generate

$(VENV)/.site: $(VENV)/.run
	@echo "installing what builds the site"
	@$(INSTALL_TOOLS) -e '.[site]'
	@touch $@

site: $(VENV)/.site  ## [Release] Build the manual as a site with search, in site/.
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "to read it: $(PY) -m http.server --bind 127.0.0.1 --directory site 8000"

# It takes all of the machine: what else runs there is in the figures, too.
bench: $(VENV)/.peers  ## [Measure] Measure beside etcd, Redis, SQLite, PostgreSQL and DBOS (over an hour); write docs/evidence/performance.md and the README's figures.
	@$(PY) -m bench all --json bench/results.json
	@$(PY) -m bench.plots
	@$(PY) -m tools.docs.generate

# ARGS="--parts fleet,burst" measures and shows only those parts.
.PHONY: record-fleet
record-fleet: $(VENV)/.dev  ## [Measure] Measure only a fleet beside etcd (25 minutes); write its section of docs/evidence/performance.md.
	@mkdir -p out
	@$(PY) -m bench fleet --parts all --runs 3 $(ARGS) --json out/fleet.json
	@$(PY) -m bench.fleet.record out/fleet.json
	@$(PY) -m tools.docs.generate

.PHONY: record-features
record-features: $(VENV)/.all $(VENV)/.peers  ## [Measure] Measure only the single features (5 minutes); write their section of docs/evidence/performance.md.
	@mkdir -p out
	@$(PY) -m bench features $(ARGS) --json out/features.json
	@$(PY) -m bench.features.record out/features.json
	@$(PY) -m tools.docs.generate

$(VENV)/.release: $(VENV)/.run
	@echo "installing what builds a release"
	@$(INSTALL_TOOLS) -e '.[release]'
	@touch $@

release: $(VENV)/.release  ## [Release] Build the sdist and the wheel in dist/, check them, and run the demo from the installed wheel.
	@$(PY) .ci/release.py

clean:  ## [Start] Remove .venv and everything generated that is not tracked.
	@rm -rf $(VENV) out/venvs build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
