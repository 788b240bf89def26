# To get started, use `make run` and `make test`.
#
# Both create a virtual environment in .venv on first use. Stamp files in it let later runs skip
# the installation. To use another interpreter: make run PYTHON=/path/to/python3.15

# This file must work with the make 3.81 and bash 3.2 of macOS. That make ignores .SHELLFLAGS.
SHELL := /bin/bash -eu -o pipefail
.DELETE_ON_ERROR:

# Pick the first supported interpreter, preferring one with the header files that `quorate compile` needs. Fall back to
# `python3` for the error message. The system Python comes first: distributions use profile-guided optimization, which
# pyenv omits, so their builds run 10% to 33% faster.
PYTHON ?= $(shell for headers in True False; do \
	for python in /usr/bin/python3 python3 python3.15; do \
	"$$python" -c "import ensurepip, os, sys, sysconfig; header = os.path.join(sysconfig.get_path('include'), 'Python.h'); \
		sys.exit(sys.version_info < (3, 15) or $$headers and not os.path.exists(header))" \
		2>/dev/null && echo "$$python" && exit; \
	done; done; echo python3)
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
SEED ?= 0
SEEDS ?= 20
SOAK_MINUTES ?= 30

# `make peers` installs Node.js here, unless the PATH has the required version.
export PATH := $(CURDIR)/$(VENV)/conda/nodejs/bin:$(PATH)

# Container images and CI often set this. Every node process would then recompile the source: a third of its startup time.
export PYTHONDONTWRITEBYTECODE :=

# Tests spend time waiting, so use four workers even on two CPUs. tests/conftest.py chooses the order of the files.
# If pytest loaded its plugins automatically, it would rewrite the assertions of their whole packages, including Quorate.
PLUGINS := --disable-plugin-autoload -p xdist.plugin -p pytest_timeout -p _hypothesis_pytestplugin -p quorate.pytest_plugin
PYTEST = MAKEFLAGS= $(BIN)/pytest $(PLUGINS) -n 4 --dist loadgroup --no-loadscope-reorder --durations-file=build/durations/$@.tsv
FAST_TESTS := -m 'not integration and not soak' --ignore=tests/compat --ignore=tests/e2e

.PHONY: help
help:
	@echo "make run          start a local three-node cluster (ARGS='--nodes 5' passes options to quorate up)"
	@echo "make lab          open the laboratory, which shows the protocols in the browser"
	@echo "make compile      compile the hot modules, which makes nodes faster; needs a C compiler"
	@echo
	@echo "make test         run the linters and the tests that need only Python (ARGS='-k lock' passes options to pytest)"
	@echo "make integration  test the compiled build with real peers and a browser"
	@echo "make soak         run or resume all long checks, including the next four targets, and record their results"
	@echo "make deployment   run the systemd units, the image, Compose and the Helm chart; needs root and make deployment-programs"
	@echo "make campaigns    simulate every protocol and service under all faults (SEED=1000 SEEDS=300 for other seeds)"
	@echo "make mutants      inject bugs one at a time and check that the simulator finds each (ARGS='--only NAME')"
	@echo "make crash        kill -9 nodes under load for two minutes (QUORATE_CRASH_SECONDS=600 for longer)"
	@echo "make coverage     measure the branch coverage of make test, and write a report to htmlcov/"
	@echo "make peers        install etcd, ZooKeeper, Consul, the browsers and the other programs for tests; uses sudo"
	@echo "make wine         install Wine, under which make soak tests the support for Windows; uses sudo"
	@echo "make firefox      install only Firefox and its driver, a part of make peers; uses sudo"
	@echo "make qemu         install QEMU for make virtual-machines, a part of make soak; uses sudo"
	@echo
	@echo "make lint         run only ruff, import-linter and mypy"
	@echo "make format       format the code and apply ruff's fixes"
	@echo "make lock         update requirements-dev.txt after a change of dependencies (ARGS=--upgrade for newer versions)"
	@echo "make bench        compare with etcd, ZooKeeper, Consul and others, and update the benchmark page; needs make peers"
	@echo "make survey       time each feature through each interface, and update the survey page; needs make peers"
	@echo "make docs         build the documentation site into site/; make docs-serve previews it; both need Node.js 26"
	@echo "make docs-images  regenerate the images in docs/images; needs make peers"
	@echo "make dist         build an sdist, a pure wheel, and a compiled wheel for this Python and system, in dist/"
	@echo "make clean        remove the virtual environment and caches; cluster data is kept"

.PHONY: run
run: $(VENV)/.stamp-run
	@$(BIN)/quorate compile --check >/dev/null 2>&1 || \
		echo "For faster nodes, run 'make compile' (one to two minutes; needs a C compiler) and start again."
	@exec $(BIN)/quorate up $(ARGS)

.PHONY: lab
lab: $(VENV)/.stamp-run
	@exec $(BIN)/quorate lab $(ARGS)

.PHONY: test
test: $(VENV)/.stamp-dev
	@$(MAKE) --no-print-directory --jobs=2 lint fast-tests

.PHONY: fast-tests
fast-tests: $(VENV)/.stamp-imported
	$(PYTEST) $(FAST_TESTS) $(ARGS)

# If the variable CI is set, this target installs the external programs, and a missing one fails its tests.
# Three workers saturate two CPUs here, because idle clusters and browsers also use them.
.PHONY: integration
integration: $(VENV)/.stamp-integration
	@$(MAKE) --no-print-directory --jobs=2 compile $(if $(CI),peers)
	QUORATE_COMPILED=yes QUORATE_TEST_FORK=$${QUORATE_TEST_FORK:-yes} $(if $(CI),QUORATE_REQUIRE_PROGRAMS=yes) \
		$(PYTEST) -n 3 -m 'integration and not soak' $(ARGS)

.PHONY: coverage
coverage: $(VENV)/.stamp-dev
	@if $(BIN)/quorate compile --check >/dev/null 2>&1; then \
		echo "Node processes use compiled modules, which are not measured. Run 'make clean' first to include them."; fi
	$(PYTEST) $(FAST_TESTS) -p pytest_cov.plugin --cov --cov-report=term --cov-report=html $(ARGS)

.PHONY: peers
peers:
	scripts/install-peers.sh
	scripts/install-from-conda.sh
	@$(MAKE) --no-print-directory firefox node_modules/.package-lock.json

# Biome, TypeScript and axe-core, which check the browser code. npm writes this file after it has installed them.
node_modules/.package-lock.json: package-lock.json
	npm ci --engine-strict --ignore-scripts --no-audit --no-fund

.PHONY: wine
wine:
	scripts/install-peers.sh wine wine64

.PHONY: firefox
firefox:
	command -v firefox || scripts/install-peers.sh firefox-esr
	scripts/install-from-conda.sh geckodriver 0.37 geckodriver

.PHONY: qemu
qemu:
	scripts/install-peers.sh e2fsprogs mmdebstrap qemu-system-arm qemu-system-x86

.PHONY: mysql
mysql:
	scripts/install-from-conda.sh mysql-server 8.4 mysqld soak

.PHONY: compile
compile: $(VENV)/.stamp-compile
	@$(BIN)/quorate compile

.PHONY: compile-simulator
compile-simulator: $(VENV)/.stamp-compile
	@$(BIN)/quorate compile --simulator || [ $$? -eq 69 ]  # 69: no C compiler

.PHONY: crash
crash: $(VENV)/.stamp-dev
	QUORATE_CRASH_SECONDS=$${QUORATE_CRASH_SECONDS:-120} $(BIN)/pytest -s tests/e2e/faults/test_crash.py $(ARGS)

.PHONY: mutants
mutants: $(VENV)/.stamp-dev
	$(BIN)/python -m tests.mutation $(ARGS)

# Any code change alters the behavior of every seed, so a campaign's result is valid only for the commit it ran on.
.PHONY: campaigns
campaigns: $(VENV)/.stamp-dev compile-simulator
	$(BIN)/python -m scripts.soak campaigns $(SEED) $(SEEDS) $(ARGS)

# Runs the steps of scripts/soak/catalog.py. A failure in one does not stop the others. See docs/internals/releasing.md.
.PHONY: soak
soak: $(VENV)/.stamp-integration compile compile-simulator
	$(BIN)/python -m scripts.soak run $(ARGS)

# This test has a step of its own, because it needs conda-forge's build of our Python version for Windows.
WINE_TEST := tests/project/installation/test_windows.py::test_supported_features_work_under_wine

.PHONY: wine-test
wine-test: $(VENV)/.stamp-dev $(if $(CI),wine)
	$(if $(CI),QUORATE_REQUIRE_PROGRAMS=yes) $(PYTEST) -n 0 -m soak $(WINE_TEST) $(ARGS)

.PHONY: soak-tests
soak-tests: $(VENV)/.stamp-integration compile compile-simulator mysql $(if $(CI),peers)
	$(if $(CI),QUORATE_REQUIRE_PROGRAMS=yes) $(PYTEST) -m 'soak or hypothesis' --hypothesis-profile soak \
		--ignore=tests/deployment --ignore=tests/virtual_machines --deselect=$(WINE_TEST) $(ARGS)

.PHONY: virtual-machines
virtual-machines: $(VENV)/.stamp-dev $(if $(CI),qemu)
	$(if $(CI),QUORATE_REQUIRE_PROGRAMS=yes) $(PYTEST) -n 0 tests/virtual_machines $(ARGS)

.PHONY: deployment
deployment: $(VENV)/.stamp-dev $(if $(CI),deployment-programs)
	$(if $(CI),QUORATE_REQUIRE_PROGRAMS=yes) $(PYTEST) -n 0 tests/deployment $(ARGS)

.PHONY: deployment-programs
deployment-programs: peers
	scripts/install-peers.sh busybox-static openssh-client containernetworking-plugins iptables libdevmapper1.02.1 socat
	scripts/unpack-from-debian.sh containerd docker.io runc
	scripts/install-from-conda.sh coredns 1 coredns

.PHONY: leader-stability
leader-stability: $(VENV)/.stamp-dev compile
	$(BIN)/python bench/leader_stability.py --minutes $(SOAK_MINUTES)

.PHONY: lock
lock:
	@# Installing would fail while the lock file contradicts pyproject.toml, so use the existing environment.
	@[ -x $(BIN)/uv ] || $(MAKE) --no-print-directory $(VENV)/.stamp-dev
	$(BIN)/uv pip compile pyproject.toml --quiet --all-extras --universal --python-version 3.15 --no-annotate \
		--custom-compile-command 'make lock' --output-file requirements-dev.txt $(ARGS)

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
bench: $(VENV)/.stamp-bench
	$(BIN)/quorate compile
	$(BIN)/python -m scripts.benchmarks $(ARGS)

.PHONY: survey
survey: $(VENV)/.stamp-bench
	$(BIN)/quorate compile
	$(BIN)/python bench/survey.py $(or $(ARGS),--record)

.PHONY: docs
docs: $(VENV)/.stamp-dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "The site is in site/. To read it: make docs-serve"

.PHONY: docs-images
docs-images: $(VENV)/.stamp-dev
	$(BIN)/python scripts/docs/make_diagrams.py
	$(BIN)/python scripts/docs/make_architecture_diagrams.py
	$(BIN)/python scripts/docs/make_screenshots.py
	$(BIN)/python -m scripts.benchmarks --render

.PHONY: docs-serve
docs-serve: $(VENV)/.stamp-dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs serve --dev-addr 127.0.0.1:8080

.PHONY: dist
dist: release-tools
	rm -rf dist
	$(BIN)/python -m build
	QUORATE_COMPILE_WHEEL=yes $(BIN)/python -m build --wheel

# The programs that scripts/release/build.sh runs. See docs/internals/releasing.md.
.PHONY: release-tools
release-tools: $(VENV)/.stamp-release

.PHONY: clean
clean:
	rm -rf $(VENV) src/quorate/common/compilation/built .import_linter_cache .mypy_cache .ruff_cache .pytest_cache .hypothesis \
		.coverage htmlcov build dist site node_modules
	find src tests bench examples -name __pycache__ -prune -exec rm -rf {} +

# This is an editable install, so only a change of dependencies requires reinstalling.
REQUIREMENT_run := .
REQUIREMENT_compile := .[compile]
REQUIREMENT_dev := .[dev]
REQUIREMENT_integration := .[dev,integration]
REQUIREMENT_bench := .[dev,bench]
REQUIREMENT_release := .[release]

$(addprefix $(VENV)/.stamp-,run compile dev integration bench release): $(VENV)/.stamp-%: pyproject.toml requirements-dev.txt
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || { \
		echo "Quorate needs Python 3.15 or newer; '$(PYTHON)' is $$("$(PYTHON)" --version 2>&1 || true)." >&2; \
		echo "Install it as docs/getting-started/index.md describes, or choose another interpreter:" >&2; \
		echo "    make $(MAKECMDGOALS) PYTHON=/path/to/python3.15" >&2; \
		exit 1; }
	@echo "Installing Quorate$(REQUIREMENT_$*:.%=%) into $(VENV) ..."
	@"$(PYTHON)" scripts/install_venv.py $(VENV) '$(REQUIREMENT_$*)'
	@touch $@ $(VENV)/.stamp-run $(if $(filter dev integration bench,$*),$(VENV)/.stamp-compile $(VENV)/.stamp-dev)

# Cache pytest's assertion rewriting once, so that the workers do not each repeat it.
$(VENV)/.stamp-imported: $(VENV)/.stamp-dev
	@$(BIN)/pytest $(PLUGINS) --collect-only -qq $(FAST_TESTS) >/dev/null || true  # `make test` reports any errors
	@touch $@
