# The parts of the Makefile's targets. `make prove PART="years values"` makes `prove.years` and `prove.values`.
# ARGS goes to a part's program. ONLY="not processes" narrows its tests by their marks.

PARTS := $(shell awk -F ':' '/^[a-z-]+\.[a-z-]+:/ { print $$1 }' tools/parts.mk)
.PHONY: $(PARTS)
LIST_PARTS = awk -F ':.*\#\# ' '/^$@\./ && NF == 2 { sub(/^$@\./, ""); printf "  %-14s%s\n", $$1, $$2 }' tools/parts.mk
UNKNOWN_PARTS = $(filter-out $(patsubst $@.%,%,$(filter $@.%,$(PARTS))),$(or $(PART),''))
# A part that fails does not stop the others.
RUN_PARTS = $(if $(filter list,$(PART)),$(LIST_PARTS),$(if $(UNKNOWN_PARTS), \
	echo "$@ has no part $(UNKNOWN_PARTS). It has:"; $(LIST_PARTS); exit 2, \
	$(MAKE) --no-print-directory --keep-going $(addprefix $@.,$(PART))))

MINUTES ?= 60

# ---- setup

setup.dev: $(VENV)/.dev  ## The package, the tests' packages and the checkers.
setup.tour: $(VENV)/.tour  ## Only what docs/tour.md needs.
setup.all: $(VENV)/.all-tests  ## Also all frameworks, and the clients of other systems.
setup.dev setup.tour setup.all:
	@echo "to use it: . $(BIN)/activate"

# ---- check

VERIFY := verify-lint verify-format verify-types verify-darwin verify-win32 verify-proto verify-docs
.PHONY: $(VERIFY)

check.verify: $(VENV)/.dev  ## Lint, types and generated files; changes no tracked file.
	@$(MAKE) --no-print-directory --keep-going -j 2 $(VERIFY)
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
	@$(GENERATE_DOCS) --check

check.explore: $(VENV)/.dev  ## A short exploration of the Raft core.
	@$(PY) -m chaos explore --quick

check.test: $(VENV)/.dev  ## The quick tests, with all their cases.
	@$(QUICK_TESTS) $(ARGS)

check.changed: $(VENV)/.dev  ## A case of each slower test in the folders that differ from the upstream branch, or from BASE=COMMIT.
	@$(PY) -m tests.changes $(if $(BASE),--base '$(BASE)') -q $(WORKERS)

check.repeat: $(VENV)/.all-tests  ## Only if named: new and changed tests, or TESTS="path::name ...", TIMES (20) times on busy cores.
	@$(PY) -m tests.repeat $(if $(BASE),--base '$(BASE)') $(if $(TIMES),--times $(TIMES)) $(foreach test,$(TESTS),'$(test)')

# ---- test-all. The first four parts have each test once. After parts for pytest, `integrations` gets no ARGS.

test-all.quick: $(VENV)/.all-tests  ## The quick tests, with all frameworks.
	@$(PYTEST) --strict-skips $(call marked,$(QUICK) and not postgres) $(ARGS)

test-all.gate: $(VENV)/.all-tests  ## The tests marked `gate`.
	@$(PYTEST) --strict-skips $(call marked,gate and not slow and not postgres) $(ARGS)

test-all.slow: $(VENV)/.all-tests  ## The tests marked `slow`. ARGS="--one-in 3 --draw TEXT" takes a third.
	@$(PYTEST) --strict-skips $(call marked,slow and not postgres) $(ARGS)

test-all.postgres: $(VENV)/.all-tests  ## The tests on PostgreSQL, and its comparison with etcd.
	@$(PYTEST) --strict-skips $(call marked,postgres) $(ARGS); code=$$?; \
	  $(PY) -m tests.proofs.differential --postgres --operations 1000 --batch 16 --seed 1 && exit $$code

# Keys change nothing for the other tests, because those use no models.
test-all.keys: $(VENV)/.all-tests  ## The tests of models and integrations again, on encrypted stores.
	@$(PYTEST) --strict-skips $(call marked) --with-keys tests/models tests/system/twins tests/integrations $(ARGS)

test-all.integrations: $(VENV)/.dev  ## The frameworks' own suites on three nodes. ARGS names one, or --postgres or --sqlite.
	@$(PY) -m tests.integrations $(if $(filter integrations,$(firstword $(PART))),$(ARGS))

test-all.models: $(VENV)/.dev  ## Only if named: the tests of models and engines, without frameworks.
	@$(PYTEST) $(call marked,not slow) tests/models tests/engines $(ARGS)

test-all.sqlite: $(VENV)/.dev  ## Only if named: the tests on SQLite, and its comparison with etcd.
	@$(PY) -m tests.proofs.differential --sqlite --operations 1000 --batch 16 --seed 1
	@$(PYTEST) $(call marked,sqlite) $(ARGS)

test-all.ui: $(VENV)/.dev  ## Only if named: the tests of the web UI, also in a browser.
	@$(PY) -m pytest -q $(call marked) tests/ui $(ARGS)

test-all.coverage: $(VENV)/.dev  ## Only if named: show that the tests of the Raft core reach each of its branches.
	@$(BIN)/coverage run -m pytest -q -m core tests/server/raft tests/proofs/transcripts $(ARGS)
	@$(BIN)/coverage report

test-all.real: $(VENV)/.dev  ## Only if named: real nginx, HAProxy, Traefik, MinIO, SeaweedFS and grpcurl; as root, it installs them.
	@bash .ci/tools
	@$(PYTEST) -n 3 -rs $(call marked) tests/real $(ARGS)
	@$(PY) -m pytest -q -rs -m prove tests/real/balancers/test_chaos.py

test-all.etcd-api: $(VENV)/.dev  ## Only if named: etcd's own tests, its clients, Kubernetes, Patroni and CoreDNS; as root, it installs them.
	@bash .ci/tools --etcd-api
	@$(PY) -m tests.etcd_api $(ARGS)

test-all.windows: $(VENV)/.dev  ## Only if named: the client, the command and the models with Windows' Python under Wine.
	@$(PY) -m tests.windows $(ARGS)

NEWEST := out/venvs/newest-releases
test-all.newest:  ## Only if named: the tests of the integrations with the newest release of each package, not the pinned one.
	@rm -rf $(NEWEST) && $(MAKE) --no-print-directory VENV=$(NEWEST) $(NEWEST)/.python
	@$(NEWEST)/bin/python -m pip install $(PIP_FLAGS) --no-compile -e '.[all-tests]'
	@echo "these differ from constraints.txt:"
	@$(NEWEST)/bin/python -m pip freeze --exclude-editable | grep -vixFf constraints.txt | sed 's/^/  /'
	@$(NEWEST)/bin/python -m pytest -q $(WORKERS) $(call marked,not slow) tests/integrations $(ARGS)

# ---- chaos

chaos.scenarios: $(VENV)/.dev  ## Each scenario once; the reports are in out/.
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

# Also a run that is not valid, or unknown, is recorded, and shown.
chaos.record: MINUTES = 30
chaos.record: $(VENV)/.dev  ## Only if named: break real nodes for MINUTES (30, at most 50), and record the run for the manual.
	@$(PY) -m chaos run everything --seconds $$(($(MINUTES) * 60)) --out out/recorded --ledger chaos/ledger/live.jsonl; \
	  code=$$?; $(GENERATE_DOCS) && exit $$code

chaos.sim: $(VENV)/.dev  ## Only if named: simulate for MINUTES (60), and record the run in chaos/ledger/sim.jsonl.
	@$(PY) -m chaos sim --seeds 1000000 --minutes $(MINUTES) --ledger chaos/ledger/sim.jsonl

# ---- prove

prove.tests: $(VENV)/.dev  ## The tests marked `prove`, random moves between stores, and 300 damaged folders.
	@$(PY) -m pytest -q -m prove
	@$(PY) -m tests.proofs.prove.moves --seeds 100
	@$(PY) -m tests.admin.offline.damages --count 300

prove.walk: $(VENV)/.dev  ## A random walk over real nodes, for MINUTES (60).
	@$(PY) -m tests.proofs.prove --minutes $(MINUTES)

prove.years: $(VENV)/.all-tests  ## Pack years into repetitions on every engine, and find what keeps growing (20 minutes).
	@$(PY) -m chaos run years --out out/years $(ARGS)

prove.replays: $(VENV)/.all-tests  ## Judge the effects of jobs under each edit and fault, and replay 3,400 random concurrent jobs (an hour).
	@$(PY) -m tests.system.ledger --processes 2 --against 9e859e1d
	@$(PY) -m tests.system.replays --programs 3000 --store sqlite
	@$(PY) -m tests.system.replays --programs 200 --store cluster --first-seed 3000
	@$(PY) -m tests.system.replays --programs 200 --store postgres --first-seed 3200

prove.messages: $(VENV)/.all-tests  ## Send 10,000 messages by `send_or_add` through kills, on each kind of store (half an hour).
	@$(PY) -m tests.system.messages --messages 10000 --store sqlite
	@$(PY) -m tests.system.messages --messages 10000 --store cluster
	@$(PY) -m tests.system.messages --messages 10000 --store postgres
	@$(PY) -m tests.system.messages.sizes

prove.dialogues: $(VENV)/.all-tests  ## Play 100 random dialogues on two agent frameworks, with kills and deploys (five minutes).
	@$(PY) -m tests.integrations.dialogues

prove.values: $(VENV)/.all-tests  ## Pass the classes of five SDKs through steps, and read values after 2,000 changes of classes.
	@$(PY) -m tests.system.values

prove.mutants: $(VENV)/.dev  ## Put each known bug back in, one at a time, and see that the checks catch it (an hour).
	@$(PY) -m tests.mutants $(ARGS)

prove.peers: $(VENV)/.peers  ## Only if named: play the schedules on pysyncobj that are played on raftstate.
	@$(PY) -m pytest -q tests/proofs/peers

prove.cases: $(VENV)/.dev  ## Only if named: list ways in which real systems broke, each with the tests that guard against it.
	@$(PY) -m tests.proofs.cases

# ---- bench. It takes all of the machine: whatever else runs there is in the figures, too.

bench.all: $(VENV)/.peers  ## All of docs/evidence/performance.md, and the README's figures.
	@$(PY) -m bench all --json bench/results.json
	@$(PY) -m bench.plots
	@$(GENERATE_DOCS)

bench.fleet: $(VENV)/.dev  ## Only if named: a fleet beside etcd (25 minutes). ARGS="--parts fleet,burst" measures less.
	@mkdir -p out
	@$(PY) -m bench fleet --parts all --runs 3 $(ARGS) --json out/fleet.json
	@$(PY) -m bench.fleet.record out/fleet.json
	@$(GENERATE_DOCS)

bench.features: $(VENV)/.all-tests  ## Only if named: the single features (5 minutes).
	@mkdir -p out
	@$(PY) -m bench features $(ARGS) --json out/features.json
	@$(PY) -m bench.features.record out/features.json
	@$(GENERATE_DOCS)
