#!/usr/bin/env bash
# Implements `make dist`. Builds an sdist, a pure Python wheel and, for each installed CPython, a wheel with the
# performance-critical modules compiled. Each wheel is tested in an empty virtual environment, where a node must
# serve a write.
#
# To select interpreters: PYTHONS="/usr/bin/python3.11 /opt/python3.13/bin/python3" scripts/build-dist.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
work=$PWD/build/dist
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=2 SOURCE_DATE_EPOCH
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 1577836800)

# Print one interpreter per version that has header files. The system Python comes first, as in the Makefile.
interpreters() {
  local known=' ' python version
  for python in ${PYTHONS:-/usr/bin/python3.?? /usr/local/bin/python3.?? /opt/homebrew/bin/python3.?? \
    "${PYENV_ROOT:-$HOME/.pyenv}"/versions/*/bin/python3.??}; do
    version=$("$python" -c 'if True:
      import ensurepip, os, sys, sysconfig
      header = os.path.join(sysconfig.get_path("include"), "Python.h")
      if sys.implementation.name == "cpython" and sys.version_info >= (3, 11) and os.path.exists(header):
          print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || continue
    if [[ -n $version && $known != *" $version "* ]]; then
      known+="$version "
      echo "$python"
    fi
  done
}

# Run a command and show its output only if it fails.
quietly() { "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2; return 1; }; }

# build PYTHON TARGET DIRECTORY: write an sdist or a wheel to $work/new.
build() { (cd "$3" && quietly "$1" -m hatchling build -t "$2" -d "$work/new"); }

# try PYTHON WHEEL STATE: install the wheel, check that its compiled modules are in STATE, and run a smoke test.
try() {
  local venv=$work/try state
  rm -rf "$venv"
  "$1" -m venv "$venv"
  "$venv/bin/pip" install "$2"
  "$venv/bin/quorate" --version >/dev/null
  state=$("$venv/bin/python" -c 'from quorate.common.compilation.finder import use_compiled; print(use_compiled().name)')
  [[ $state == "$3" ]] || { echo "$2: compiled modules are $state, not $3" >&2; return 1; }
  quietly "$venv/bin/python" "$work/source/tests/support/installation/smoke_check.py"
  mv "$2" dist/
  echo "dist/$(basename "$2"): a node served a write with $("$1" --version)"
}

rm -rf dist "$work"
mkdir -p dist "$work/source"
pythons=$(interpreters)
[[ -n $pythons ]] || { echo "no CPython 3.11 or newer with header files was found" >&2; exit 1; }
first=$(head -n 1 <<<"$pythons")
tools=$work/tools/bin
"$first" -m venv "$work/tools"
"$tools/pip" install 'hatchling>=1.27' {auditwheel,patchelf}'; sys_platform == "linux"'

# Build all wheels from the sdist, so that they contain the same source even if the checkout changes meanwhile.
build "$tools/python" sdist .
mv "$work"/new/*.tar.gz dist/
tar -xzf dist/*.tar.gz -C "$work/source" --strip-components=1
build "$tools/python" wheel "$work/source"
try "$first" "$work"/new/*.whl MISSING
pure=$(ls dist/*-none-any.whl)

for python in $pythons; do
  venv=$work/compile
  rm -rf "$venv"
  "$python" -m venv "$venv"
  "$venv/bin/pip" install "$pure[compile]" 'hatchling>=1.27'
  quietly "$venv/bin/quorate" compile
  QUORATE_COMPILED_MODULES=$("$venv/bin/python" -c 'from quorate.common.compilation.finder import BUILD_DIR; print(BUILD_DIR)') \
    build "$venv/bin/python" wheel "$work/source"
  wheel=$(ls "$work"/new/*.whl)
  if [[ $wheel == *-linux_* ]]; then
    # Detect the required C library versions and record them in the wheel's platform tag.
    PATH=$tools:$PATH quietly auditwheel repair --wheel-dir "$work/new" "$wheel"
    rm "$wheel"
  fi
  try "$python" "$work"/new/*.whl CURRENT
done
rm -rf "$work"
