#!/usr/bin/env bash
# Unpack the Debian packages that the arguments name into .venv/debian, where the tests look for programs.
#
# `make deployment-programs` gets Docker, containerd and runc in this way. Installing them would start their daemons,
# which change the host's firewall, and would remove the packages of Docker's own repository.
set -euo pipefail
directory="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)/.venv/debian"
downloads=$(mktemp -d)
trap 'rm -rf "$downloads"' EXIT
cd "$downloads"

mkdir -p "$directory"
for package in "$@"; do
  if [[ ! -e "$directory/.stamp-$package" ]]; then
    apt-get download --quiet "$package"
    dpkg-deb --extract "$package"_*.deb "$directory"
    touch "$directory/.stamp-$package"
  fi
done
