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
# More workers than two cores have use for at once: tests of real processes often wait. Each worker takes a file
# at a time, in the order that tests/conftest.py gives them.
WORKERS := -n 4 --dist loadfile --no-loadscope-reorder
PYTEST := $(PY) -m pytest -q $(WORKERS)
marked = -m '$(if $(1),$(1) and )not prove$(if $(ONLY), and ($(ONLY)))'
QUICK := not gate and not slow
# These tests seldom wait, and each worker collects all of them.
QUICK_TESTS = $(PYTEST) -n 3 $(call marked,$(QUICK))
GENERATE_DOCS := $(PY) -m tools.docs.generate

.DEFAULT_GOAL := help
.PHONY: help setup demo docker clean fix test check docs proto test-all chaos prove bench site release

help:
	@for group in Start Change Examine Release; do printf '\n%s\n' "$$group"; \
	  awk -F ":.*## [[]$$group[]] " 'NF == 2 { printf "  %-10s%s\n", $$1, $$2 }' Makefile; done
	@printf '\nA target with * has parts: `make prove PART=list` lists them, and `make prove PART=years` runs one.\n'

# ---- what people type

demo: $(VENV)/.run  ## [Start] Read from a follower and measure its lag; then kill the leader and a worker, and lose nothing.
	@$(BIN)/raftstate demo

setup: PART = dev
setup:  ## [Start] * Make .venv with all that development needs.
	@$(RUN_PARTS)

docker: $(VENV)/.dev  ## [Start] Kill, cut off, upgrade, back up and restore three nodes in containers, under load.
	@$(PY) -m cluster.exercise
	@echo "following docs/tour.md"
	@$(PY) -m pytest -q -rs -m prove tests/system/docs/test_tour.py

clean:  ## [Start] Remove .venv and everything generated that is not tracked.
	@rm -rf $(VENV) out/venvs build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

test: $(VENV)/.dev  ## [Change] Run a case of each quick test of every feature (four minutes on two cores).
	@$(QUICK_TESTS) --one-in 0 --cover function $(ARGS)

fix: $(VENV)/.dev  ## [Change] Format, and mend what the linter can.
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

check: PART = verify explore test changed
check:  ## [Change] * Before you submit: lint, types, the quick tests, and the slower tests of changed folders.
	@$(RUN_PARTS)

docs: $(VENV)/.dev  ## [Change] Generate docs/reference: the API, commands, settings, metrics and errors.
	@$(GENERATE_DOCS)

proto: $(VENV)/.dev  ## [Change] Generate raftstate/pb from proto/.
	@$(PY) proto/generate.py

test-all: PART = quick gate slow postgres keys integrations
test-all:  ## [Examine] * Run every test except proofs and mutants (two hours or more).
	@$(RUN_PARTS)

chaos: PART = scenarios
chaos:  ## [Examine] * Cut off, kill and pause real nodes under load, and slow their disks (15 minutes).
	@$(RUN_PARTS)

prove: PART = tests walk years replays messages dialogues values mutants
prove:  ## [Examine] * Run the long proofs, random programs and mutants (five hours or more).
	@$(RUN_PARTS)

bench: PART = all
bench:  ## [Examine] * Measure beside etcd, Redis, PostgreSQL and DBOS, and write the figures into the manual (over an hour).
	@$(RUN_PARTS)

site: $(VENV)/.site  ## [Release] Build the manual as a site with search, in site/.
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "to read it: $(PY) -m http.server --bind 127.0.0.1 --directory site 8000"

release: $(VENV)/.release  ## [Release] Build the sdist and the wheel in dist/, check them, and run the demo from the wheel.
	@$(PY) .ci/release.py

include tools/parts.mk

# ---- environments

# An environment with another Python than the named one is made anew.
ifneq ($(PYTHON),)
ifneq ($(shell $(PY) -VV 2>/dev/null),$(shell "$(PYTHON)" -VV 2>/dev/null))
.PHONY: $(VENV)/.python
endif
endif

# The pip that comes with Python 3.11 takes twice as long.
$(VENV)/.python:
	@python=$$($(FIND_PYTHON)); \
	if [ -z "$$python" ]; then \
	  echo "raftstate needs Python 3.11 or newer with venv and ensurepip, and found none among:" $(PYTHONS); \
	  echo "Install one and run make again, for example: apt-get install python3 python3-venv   (macOS: brew install python@3.13)"; \
	  exit 1; fi; \
	echo "creating $(VENV) with $$python ($$("$$python" -V 2>&1))"; \
	rm -rf $(VENV) && "$$python" -m venv $(VENV)
	@$(PY) -m pip install $(PIP_FLAGS) -c constraints.txt --upgrade pip
	@touch $@

$(VENV)/.run: $(VENV)/.python pyproject.toml constraints.txt
	@echo "installing raftstate into $(VENV)"
	@$(PY) -m pip install $(PIP_FLAGS) -c constraints.txt -e .
	@touch $@

# pytest compiles the tests in its own way, which takes longer than many of them. Without this, each of its workers
# would do so at the first run.
$(VENV)/.dev: $(VENV)/.python pyproject.toml constraints.txt
	@echo "installing raftstate, and what the tests and checks need"
	@$(INSTALL_TOOLS) -e '.[dev]'
	@echo "compiling the tests"
	@for part in 'tests/[a-p]*/' 'tests/[q-z]*/'; do $(PY) -m pytest -qq --collect-only $$part >/dev/null & done; wait
	@touch $(VENV)/.run $@

$(VENV)/.all-tests $(VENV)/.peers: $(VENV)/.%: $(VENV)/.dev
	@echo "installing the extra $*"
	@$(INSTALL_TOOLS) -e '.[$*]'
	@touch $@

$(VENV)/.tour $(VENV)/.site $(VENV)/.release: $(VENV)/.%: $(VENV)/.run
	@echo "installing the extra $*"
	@$(INSTALL_TOOLS) -e '.[$*]'
	@touch $@
