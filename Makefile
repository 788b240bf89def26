# Everything that a newcomer needs:  make run  and  make test.
#
# Both make a virtual environment in .venv on their first run; stamp files in it make later
# runs start at once.  Another interpreter: make run PYTHON=/path/to/python3.12

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:

# The first interpreter that is new enough, with the header files that `quorate compile` needs if there is such a one; the
# plain name where there is none, for the message.  A distribution's own comes first: those are built with profiles, which
# pyenv leaves out, and run a tenth to a third faster.
PYTHON ?= $(shell for headers in True False; do \
	for python in /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11; do \
	"$$python" -c "import ensurepip, os, sys, sysconfig; header = os.path.join(sysconfig.get_path('include'), 'Python.h'); \
		sys.exit(sys.version_info < (3, 11) or $$headers and not os.path.exists(header))" \
		2>/dev/null && echo "$$python" && exit; \
	done; done; echo python3)
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
COMPILE ?= yes
SOAK_SEED ?= 0
SOAK_SEEDS ?= 1000
SOAK_PROTOCOLS ?= raft paxos zab
SOAK_MINUTES ?= 30

# Images and CI often set this.  Every process of every cluster would compile all of the source anew: a third of its start.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help
help:
	@echo "make run     start a cluster of three nodes on this machine  (ARGS='--nodes 5' passes options to quorate up)"
	@echo "             COMPILE=no saves half a minute at the first start, and costs a third of the speed"
	@echo "make test    lint, types and all tests                       (ARGS='-k lock' passes options to pytest)"
	@echo "make thorough the tests that make test leaves out, because others show much the same"
	@echo "make crash   kill -9 nodes under load for two minutes           (QUORATE_CRASH_SECONDS=600 for longer)"
	@echo "make mutants put deliberate bugs into the code, one at a time: the simulator must find each (ARGS='--only NAME')"
	@echo "make campaigns simulate every protocol and service under all faults; run it after changing a node or the simulator"
	@echo "make soak    many seeds of the simulator, each service and protocol, three nodes and five (SOAK_SEEDS=5000 SOAK_SEED=100000 for others)"
	@echo "             then full load on three nodes: no election may happen        (SOAK_MINUTES=5 instead of 30)"
	@echo "make lint    ruff, import-linter and mypy only"
	@echo "make format  let ruff rewrite the code"
	@echo "make bench   compare with ZooKeeper and etcd, speed and failover, and measure memory; needs scripts/install-peers.sh"
	@echo "make dist    an sdist and wheels in dist/, for each Python on this machine one with compiled modules"
	@echo "make clean   remove the virtual environment and caches; data of clusters stays"

.PHONY: run
run: $(VENV)/.stamp-run
	@[ "$(COMPILE)" = no ] || $(BIN)/quorate compile || true
	@exec $(BIN)/quorate up $(ARGS)

.PHONY: test
test: $(VENV)/.stamp-dev
	@$(MAKE) --no-print-directory --jobs=3 lint $(VENV)/.stamp-imported $(if $(filter no,$(COMPILE)),,compile)
	@# Tests wait for real time, too: so there are four at a time, also where there are two processors.  Those with real
	@# processes come by themselves.
	@# Where there is a C compiler, the tests run what nodes run: compiled code.  5: no test fits ARGS.
	@trap 'exit 130' INT; failed=0; \
	if [ "$(COMPILE)" != no ] && $(BIN)/quorate compile --check; then export QUORATE_COMPILED=yes; fi; \
	pytest() { $(BIN)/pytest -n 4 --dist loadfile --no-loadscope-reorder "$$@" $(ARGS) || [ $$? -eq 5 ] || failed=1; }; \
	pytest -m 'not processes and not thorough'; \
	pytest -m 'processes and not thorough'; \
	exit $$failed

.PHONY: thorough
thorough: $(VENV)/.stamp-dev
	@scripts/install-kubernetes.sh || echo "Kubernetes could not be installed, so its tests will be skipped." >&2
	$(BIN)/pytest -n 2 --dist loadfile -m thorough $(ARGS)

.PHONY: compile
compile: $(VENV)/.stamp-dev
	@$(BIN)/quorate compile || [ $$? -eq 69 ]  # there is no C compiler

.PHONY: crash
crash: $(VENV)/.stamp-dev
	QUORATE_CRASH_SECONDS=$${QUORATE_CRASH_SECONDS:-120} $(BIN)/pytest -s tests/e2e/faults/test_crash.py $(ARGS)

.PHONY: mutants
mutants: $(VENV)/.stamp-dev
	$(BIN)/python -m tests.mutation $(ARGS)

# A change to the code changes what every seed does, so a campaign vouches only for the commit that it ran on.
.PHONY: campaigns
campaigns: $(VENV)/.stamp-dev
	$(BIN)/quorate simulate --seeds 60 --keep-going $(ARGS)
	for protocol in $(SOAK_PROTOCOLS); do for service in zookeeper etcd; do \
		$(BIN)/quorate simulate --protocol $$protocol --service $$service --seeds 30 --keep-going $(ARGS) || exit; \
	done; done
	$(BIN)/quorate simulate --service recipes --seeds 30 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service objects --seeds 30 --keep-going $(ARGS)

.PHONY: soak
soak: $(VENV)/.stamp-dev
	$(BIN)/quorate simulate --seed $(SOAK_SEED) --seeds $(SOAK_SEEDS) --keep-going $(ARGS)
	$(BIN)/quorate simulate --nodes 5 --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS)
	$(BIN)/quorate simulate --service etcd --seed $(SOAK_SEED) --seeds $(SOAK_SEEDS) --keep-going $(ARGS)
	$(BIN)/quorate simulate --service etcd --nodes 5 --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) \
		--keep-going $(ARGS)
	@# What the defaults do not meet: each protocol under the other service, and under the cluster's own group.
	for protocol in $(SOAK_PROTOCOLS); do for service in zookeeper etcd; do \
		$(BIN)/quorate simulate --protocol $$protocol --service $$service --seed $(SOAK_SEED) \
			--seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS) || exit; \
		$(BIN)/quorate simulate --protocol $$protocol --service $$service --nodes 5 --seed $(SOAK_SEED) \
			--seeds $$(( $(SOAK_SEEDS) / 10 )) --keep-going $(ARGS) || exit; \
	done; done
	$(BIN)/quorate simulate --service recipes --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS)
	$(BIN)/quorate simulate --service objects --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS)
	$(BIN)/python bench/leader_stability.py --minutes $(SOAK_MINUTES)

.PHONY: lint
lint: $(VENV)/.stamp-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	$(BIN)/mypy

.PHONY: format
format: $(VENV)/.stamp-dev
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

.PHONY: bench
bench: $(VENV)/.stamp-dev
	$(BIN)/quorate compile || true
	$(BIN)/python bench/zookeeper.py $(ARGS)
	$(BIN)/python bench/etcd.py
	$(BIN)/python bench/failover.py
	$(BIN)/python bench/client.py
	$(BIN)/python bench/memory.py

.PHONY: dist
dist:
	@scripts/build-dist.sh

.PHONY: clean
clean:
	rm -rf $(VENV) src/quorate/compilation/built .import_linter_cache .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist
	find src tests bench examples -name __pycache__ -prune -exec rm -rf {} +

$(VENV)/.stamp-venv:
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
		echo "Quorate needs Python 3.11 or newer; '$(PYTHON)' is $$("$(PYTHON)" --version 2>&1 || true)." >&2; \
		echo "Name another one:  make $(MAKECMDGOALS) PYTHON=/path/to/python3.11" >&2; \
		exit 1; }
	@"$(PYTHON)" -m venv $(VENV) || { \
		rm -rf $(VENV); \
		echo "'$(PYTHON)' cannot make a virtual environment. On Debian and Ubuntu: apt-get install python3-venv" >&2; \
		exit 1; }
	@touch $@

# The package is installed in place, so only a change of its metadata asks for a new install.
$(VENV)/.stamp-run: $(VENV)/.stamp-venv pyproject.toml
	@echo "Installing Quorate and what it needs into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[compile]'
	@touch $@

# Most of what comes with the tools is never imported: Python compiles the rest when it is.
$(VENV)/.stamp-dev: $(VENV)/.stamp-venv pyproject.toml
	@echo "Installing Quorate and its development tools into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[dev]'
	@touch $(VENV)/.stamp-run $@

# pytest rewrites the assertions of what it imports.  Once here: each of its processes would do all of it at first.
$(VENV)/.stamp-imported: $(VENV)/.stamp-dev
	@$(BIN)/pytest --collect-only -q >/dev/null || true  # `make test` says what is wrong
	@touch $@
