# Runs the tests and builds the wheels. Each job runs commands that also work locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
  workflow_call:  # from release.yml

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Test the interpreted source
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test PYTHON=python

  macos:
    name: Test on macOS
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test PYTHON=python

  wheels:
    name: Build a compiled wheel
    if: github.ref_type != 'tag'  # A release builds its own.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make release-tools PYTHON=python
      - name: Build a compiled wheel, and start a node from it
        run: .venv/bin/cibuildwheel --only cp315-manylinux_x86_64 --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: ci-wheel
          path: dist/
          if-no-files-found: error

  integration:
    name: Test the compiled build with real peers
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # Some tests run the client of an earlier commit.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the user namespaces in which the documentation's examples run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the peer servers, and stop the services that their packages start
        run: |
          make peers
          sudo systemctl stop etcd prometheus || true
      - run: make integration PYTHON=python

  # GitHub ends a job after six hours, so the parts of `make soak` run in parallel.
  soak:
    name: Soak (${{ matrix.part }})
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part:
          - soak-tests wine-test crash leader-stability
          - campaigns SEED=0 SEEDS=52
          - campaigns SEED=1000 SEEDS=52
          - mutants ARGS=--minutes=330  # An unfinished search fails, and a new runner cannot resume it.
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # Some tests run the client of an earlier commit.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the user namespaces in which the documentation's examples run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the peer servers, and stop the services that their packages start
        run: |
          make peers
          sudo systemctl stop etcd prometheus || true
      - run: make --keep-going ${{ matrix.part }} PYTHON=python
