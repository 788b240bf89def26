# To get started, use `make run` and `make test`.
#
# Both create a virtual environment in .venv on first use. Stamp files in it let later runs skip
# the installation. To use another interpreter: make run PYTHON=/path/to/python3.12

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:

# Pick the first supported interpreter, preferring one with the header files that `quorate compile` needs. Fall back to
# `python3` for the error message. The system Python comes first: distributions use profile-guided optimization, which
# pyenv omits, so their builds run 10% to 33% faster.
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

# Container images and CI often set this. Every node process would then recompile the source: a third of its startup time.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help
help:
	@echo "make run     start a local three-node cluster                (ARGS='--nodes 5' passes options to quorate up)"
	@echo "             COMPILE=no saves about 30 s on the first start, but runs a third slower"
	@echo "make test    run linters, type checks and tests              (ARGS='-k lock' passes options to pytest)"
	@echo "make thorough run the expensive, largely redundant tests that make test skips, and property tests with more examples"
	@echo "make crash   kill -9 nodes under load for two minutes           (QUORATE_CRASH_SECONDS=600 for longer)"
	@echo "make mutants inject bugs one at a time and check that the simulator finds each (ARGS='--only NAME')"
	@echo "make campaigns simulate every protocol and service under all faults; run it after changing a node or the simulator"
	@echo "make soak    simulate many seeds for each service and protocol, on 3 and 5 nodes (SOAK_SEEDS=5000 SOAK_SEED=100000 for others)"
	@echo "             then check that full load on 3 nodes causes no election        (SOAK_MINUTES=5 instead of 30)"
	@echo "make lint    run only ruff, import-linter and mypy"
	@echo "make format  format the code and apply ruff's fixes"
	@echo "make bench   compare with etcd, ZooKeeper, Redis and PostgreSQL, and redraw the charts; needs scripts/install-peers.sh"
	@echo "make docs    build the documentation site into site/; make docs-serve previews it"
	@echo "make docs-images regenerate the images in docs/images; needs scripts/install-peers.sh"
	@echo "make dist    build an sdist and wheels in dist/, including a compiled wheel for each installed Python"
	@echo "make clean   remove the virtual environment and caches; cluster data is kept"

.PHONY: run
run: $(VENV)/.stamp-run
	@[ "$(COMPILE)" = no ] || $(BIN)/quorate compile || true
	@exec $(BIN)/quorate up $(ARGS)

.PHONY: test
test: $(VENV)/.stamp-dev
	@$(MAKE) --no-print-directory --jobs=3 lint $(VENV)/.stamp-imported $(if $(filter no,$(COMPILE)),,compile)
	@# Tests spend time sleeping, so use four workers even on two CPUs. tests/conftest.py chooses the order of the files.
	@# With a C compiler, test the compiled modules that nodes use.
	@if [ "$(COMPILE)" != no ] && $(BIN)/quorate compile --check; then export QUORATE_COMPILED=yes; fi; \
	exec $(BIN)/pytest -n 4 --dist loadfile --no-loadscope-reorder -m 'not thorough' $(ARGS)

.PHONY: thorough
thorough: $(VENV)/.stamp-thorough
	@scripts/install-from-conda.sh || echo "A program could not be installed, so its tests will be skipped." >&2
	$(BIN)/pytest -n 2 --dist loadfile -m 'thorough or hypothesis' --hypothesis-profile thorough $(ARGS)

.PHONY: compile
compile: $(VENV)/.stamp-dev
	@$(BIN)/quorate compile || [ $$? -eq 69 ]  # 69: no C compiler

.PHONY: compile-simulator
compile-simulator: $(VENV)/.stamp-dev
	@[ "$(COMPILE)" = no ] || $(BIN)/quorate compile --simulator || [ $$? -eq 69 ]

.PHONY: crash
crash: $(VENV)/.stamp-dev
	QUORATE_CRASH_SECONDS=$${QUORATE_CRASH_SECONDS:-120} $(BIN)/pytest -s tests/e2e/faults/test_crash.py $(ARGS)

.PHONY: mutants
mutants: $(VENV)/.stamp-dev
	$(BIN)/python -m tests.mutation $(ARGS)

# Any code change alters the behavior of every seed, so a campaign's result is valid only for the commit it ran on.
.PHONY: campaigns
campaigns: compile-simulator
	$(BIN)/quorate simulate --seeds 60 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service all --clients 18 --rate 180 --seeds 40 --keep-going $(ARGS)
	for protocol in $(SOAK_PROTOCOLS); do for service in zookeeper etcd; do \
		$(BIN)/quorate simulate --protocol $$protocol --service $$service --seeds 30 --keep-going $(ARGS) || exit; \
	done; done
	$(BIN)/quorate simulate --service consul --seeds 30 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service recipes --seeds 30 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service objects --seeds 30 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service objects --nodes 3-9 --shards 2-8 --rate 50 --duration 40 --seeds 30 --keep-going $(ARGS)
	$(BIN)/quorate simulate --service eventual --nodes 3-5 --shards 1-4 --rate 50 --duration 20 --seeds 60 --keep-going $(ARGS)

.PHONY: soak
soak: compile-simulator
	$(BIN)/quorate simulate --seed $(SOAK_SEED) --seeds $(SOAK_SEEDS) --keep-going $(ARGS)
	$(BIN)/quorate simulate --nodes 5 --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS)
	$(BIN)/quorate simulate --service etcd --seed $(SOAK_SEED) --seeds $(SOAK_SEEDS) --keep-going $(ARGS)
	$(BIN)/quorate simulate --service etcd --nodes 5 --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) \
		--keep-going $(ARGS)
	$(BIN)/quorate simulate --service etcd,zookeeper --seed $(SOAK_SEED) --seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) \
		--keep-going $(ARGS)
	$(BIN)/quorate simulate --service all --clients 18 --rate 180 --nodes 5 --seed $(SOAK_SEED) \
		--seeds $$(( $(SOAK_SEEDS) * 3 / 10 )) --keep-going $(ARGS)
	@# Cover non-default combinations: each protocol with each service, and with the cluster's membership group.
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
	$(BIN)/python bench/etcd.py --only put-100-1x1,put-100-8x32,range-100-1x1,range-100-8x32 \
		--seconds 3 --warmup 1 --rounds 3 --json bench/results/etcd.json
	$(BIN)/python bench/zookeeper.py --only setData-1x1,setData-64x8,getData-1x1,getData-64x8 --json bench/results/zookeeper.json
	$(BIN)/python bench/client.py --only put,lock --rounds 1 --json bench/results/client.json
	$(BIN)/python bench/failover.py --kills 10 --zookeeper-stops 2 --rolling 1 --loads moderate --json bench/results/failover.json
	@# The results are written even if a case misses its target, which makes the benchmark exit with an error.
	-$(BIN)/python bench/objects.py --clients libraries --only one all transfer 'read strong' --json bench/results/objects.json
	$(BIN)/python scripts/docs/make_charts.py

.PHONY: docs
docs: $(VENV)/.stamp-dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "The site is in site/. To read it: make docs-serve"

.PHONY: docs-images
docs-images: $(VENV)/.stamp-dev
	$(BIN)/python scripts/docs/make_diagrams.py
	$(BIN)/python scripts/docs/make_architecture_diagrams.py
	$(BIN)/python scripts/docs/make_screenshots.py
	$(BIN)/python scripts/docs/make_charts.py

.PHONY: docs-serve
docs-serve: $(VENV)/.stamp-dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs serve --dev-addr 127.0.0.1:8080

.PHONY: dist
dist:
	@scripts/build-dist.sh

.PHONY: clean
clean:
	rm -rf $(VENV) src/quorate/common/compilation/built .import_linter_cache .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist site
	find src tests bench examples -name __pycache__ -prune -exec rm -rf {} +

$(VENV)/.stamp-venv:
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
		echo "Quorate needs Python 3.11 or newer; '$(PYTHON)' is $$("$(PYTHON)" --version 2>&1 || true)." >&2; \
		echo "Choose another interpreter:  make $(MAKECMDGOALS) PYTHON=/path/to/python3.11" >&2; \
		exit 1; }
	@"$(PYTHON)" -m venv $(VENV) || { \
		rm -rf $(VENV); \
		echo "'$(PYTHON)' cannot create a virtual environment. On Debian and Ubuntu: apt-get install python3-venv" >&2; \
		exit 1; }
	@touch $@

# This is an editable install, so only a metadata change requires reinstalling.
$(VENV)/.stamp-run: $(VENV)/.stamp-venv pyproject.toml
	@echo "Installing Quorate and its dependencies into $(VENV) ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[compile]'
	@touch $@

# uv is several times faster than pip. Neither compiles bytecode here: most modules of the tools are never imported,
# and Python compiles the rest on first import.
$(VENV)/.stamp-dev: $(VENV)/.stamp-venv pyproject.toml
	@echo "Installing Quorate and its development tools into $(VENV) ..."
	@$(BIN)/python scripts/install_with_uv.py --quiet --editable '.[dev]' || \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[dev]'
	@touch $(VENV)/.stamp-run $@

$(VENV)/.stamp-thorough: $(VENV)/.stamp-dev
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[thorough]'
	@touch $@

# Cache pytest's assertion rewriting once, so that the workers do not each repeat it.
$(VENV)/.stamp-imported: $(VENV)/.stamp-dev
	@$(BIN)/pytest --collect-only -q >/dev/null || true  # `make test` reports any errors
	@touch $@
