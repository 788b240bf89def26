#!/usr/bin/env bash
# Build what `make dist` leaves in dist/: an sdist, a wheel for every platform, and for each CPython on this machine a
# wheel whose busiest modules are compiled.  Each wheel is first installed into an empty environment, where a node must
# serve a write.
#
# With these interpreters only: PYTHONS="/usr/bin/python3.11 /opt/python3.13/bin/python3" scripts/build-dist.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
work=$PWD/build/dist
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=2 SOURCE_DATE_EPOCH
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 1577836800)

# One for each version that has header files; a distribution's own comes first, as in the Makefile.
interpreters() {
  local known=' ' python version
  for python in ${PYTHONS:-/usr/bin/python3.?? /usr/local/bin/python3.?? "${PYENV_ROOT:-$HOME/.pyenv}"/versions/*/bin/python3.??}; do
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

# Say nothing, unless it fails.
quietly() { "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2; return 1; }; }

# build PYTHON TARGET FOLDER: leaves an sdist or a wheel in $work/new.
build() { (cd "$3" && quietly "$1" -m hatchling build -t "$2" -d "$work/new"); }

# try PYTHON WHEEL STATE: install the wheel as a user does, and see that nodes run, on compiled modules or not.
try() {
  local venv=$work/try state
  rm -rf "$venv"
  "$1" -m venv "$venv"
  "$venv/bin/pip" install "$2"
  "$venv/bin/quorate" --version >/dev/null
  state=$("$venv/bin/python" -c 'from quorate.compilation.finder import use_compiled; print(use_compiled().name)')
  [[ $state == "$3" ]] || { echo "$2: compiled modules are $state, not $3" >&2; return 1; }
  quietly "$venv/bin/python" "$work/source/tests/support/installation/smoke_check.py"
  mv "$2" dist/
  echo "dist/$(basename "$2"): a node served a write with $("$1" --version)"
}

rm -rf dist "$work"
mkdir -p dist "$work/source"
pythons=$(interpreters)
[[ -n $pythons ]] || { echo "there is no CPython 3.11 or newer with its header files" >&2; exit 1; }
first=$(head -n 1 <<<"$pythons")
tools=$work/tools/bin
"$first" -m venv "$work/tools"
"$tools/pip" install 'hatchling>=1.27' auditwheel patchelf

# All wheels are made of the sdist, so that they hold the same source even if somebody edits it meanwhile.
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
  QUORATE_COMPILED_MODULES=$("$venv/bin/python" -c 'from quorate.compilation.finder import BUILT; print(BUILT)') \
    build "$venv/bin/python" wheel "$work/source"
  wheel=$(ls "$work"/new/*.whl)
  if [[ $wheel == *-linux_* ]]; then
    # Finds out which C libraries are new enough for it, and says so in the wheel's tag.
    PATH=$tools:$PATH quietly auditwheel repair --wheel-dir "$work/new" "$wheel"
    rm "$wheel"
  fi
  try "$python" "$work"/new/*.whl CURRENT
done
rm -rf "$work"
