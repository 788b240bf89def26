#!/bin/sh
# Installs Quorate, and the node whose files are in this directory, on a host with systemd. It is safe to repeat.
# With --bootstrap, it also starts the node as a founding member of a new cluster.
set -eu
umask 022
cd "$(dirname "$0")"

fail() {
  echo "install.sh: $*" >&2
  exit 1
}

# Call a function with each file's name, directory, mode and owner.
for_each_file() {
  for file in node.toml ca.pem crl.pem node.pem; do "$1" $file /etc/quorate 644 root; done
  # An earlier run may have moved the key.
  if [ -e node.key ] || [ ! -e /etc/quorate/node.key ]; then "$1" node.key /etc/quorate 600 quorate; fi
  "$1" quorate.service /etc/systemd/system 644 root
}

check_file() {
  [ -f "$1" ] || fail "$PWD/$1 is missing"
  [ ! -e "$2/$1" ] || cmp -s "$1" "$2/$1" || fail "$2/$1 exists and differs from $PWD/$1; nothing was changed"
}

install_file() {
  install -D -m "$3" -o "$4" "$1" "$2/$1"
}

install_package() {
  set -- quorate_cluster-*.whl
  [ -f "$1" ] || [ -f requirements.txt ] || fail "this version is unpublished: copy its wheel to $PWD"
  python=$(command -v python3.15) || fail "python3.15 is not on root's PATH; see 'quorate docs getting-started/index.md'"
  # The node is unprivileged, so it could not start a Python in a private home directory.
  setpriv --reuid=65534 --regid=65534 --clear-groups env "$python" -I -c 'import ensurepip' ||
    fail "$python lacks ensurepip, or not every user can run it; see 'quorate docs getting-started/index.md'"
  "$python" -m venv /opt/quorate
  if [ -f "$1" ]; then
    # pip chooses the compiled wheel if it fits this host. Only the dependencies come from the package index.
    /opt/quorate/bin/pip download --quiet --no-index --no-deps --find-links . --dest "$chosen" quorate-cluster
    /opt/quorate/bin/pip install --quiet "$(ls "$chosen"/*.whl)[re2]"
  else
    /opt/quorate/bin/pip install --quiet --requirement requirements.txt
  fi
}

case "$*" in
  "" | --bootstrap) ;;
  *) fail "usage: install.sh [--bootstrap]" ;;
esac
[ "$(id -u)" = 0 ] || fail "run this script as root"
for_each_file check_file
chosen=$(mktemp -d)
trap 'rm -rf "$chosen" /run/quorate-bootstrap' EXIT
trap 'exit 1' HUP INT PIPE TERM

[ -x /opt/quorate/bin/quorate ] || install_package
[ -e /usr/local/bin/quorate ] || ln -s /opt/quorate/bin/quorate /usr/local/bin/
id quorate >/dev/null 2>&1 || useradd --system --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate
for_each_file install_file
rm -f node.key # This copy would let its owner act as the node, without sudo.
systemctl daemon-reload

if [ $# = 0 ]; then
  echo "Installed. Start the node with: systemctl enable --now quorate"
else
  # This file is removed on exit, so only this one process may form a cluster.
  echo QUORATE_JOIN=false >/run/quorate-bootstrap
  systemctl enable --quiet quorate
  systemctl restart quorate
  echo "Installed and started. See the node's log with: journalctl -u quorate"
fi
