#!/usr/bin/env bash
# Install the programs that Debian lacks from conda-forge, each into its own directory in .venv/conda:
#
#   kubernetes-server 1.34   kube-apiserver and kubeadm, for tests/compat/etcd/test_kubernetes.py
#   kubernetes-client 1.34   kubectl, for the tests of the Helm chart
#   kubernetes-helm 4.2      for tests/project/deploy and tests/e2e/test_containers.py
#   docker-compose 5.5       for the same tests, and tests/deployment/test_docker.py
#   vault 2.0                for tests/compat/zookeeper/test_vault.py and tests/compat/consul
#   consul 1.7               the reference server and the CLI, for tests/compat/consul
#   traefik 3.7              for tests/compat/consul/test_consumers.py
#   prometheus 2.34          for the same tests; Debian's build lacks Consul service discovery
#   nomad 1.11               for tests/compat/consul
#   opentofu 1.11            for tests/compat/consul/test_error_texts.py
#   seaweedfs 4.18           an S3-compatible server, for tests/e2e/operations/test_scheduled_backups.py
#   actionlint 1.7           with shellcheck, for tests/project/test_release.py
#   nodejs 26                with npm, for the programs in package.json, grpc-js and Pyodide
#
# `make peers` runs this script. Without micromamba it installs nothing, and the tests use the programs on the PATH or
# skip themselves.
set -euo pipefail
directory="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)/.venv/conda"

install_package() {
  local package=$1 version=$2 program=$3
  local prefix="$directory/$package"
  if [[ -x "$prefix/bin/$program" || " $("$program" --version 2>/dev/null || true)" == *" v$version."* ]]; then
    return
  fi
  if ! command -v micromamba >/dev/null; then
    echo "$package was not installed: install micromamba, or put $program $version on the PATH." >&2
    return
  fi
  echo "Installing $package $version into $prefix ..."
  micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package=$version"
}

# Arguments name one package to install instead of the list. `make deployment-programs` uses that. A fourth
# argument names a subdirectory, in which the tests do not search for programs such as openssl.
if (($#)); then
  directory="$directory${4:+/$4}"
  install_package "$@"
  exit
fi

status=0
install_package kubernetes-server 1.34 kube-apiserver || status=$?
install_package kubernetes-client 1.34 kubectl || status=$?
install_package kubernetes-helm 4.2 helm || status=$?
install_package docker-compose 5.5 docker-compose || status=$?
install_package vault 2.0 vault || status=$?
install_package consul 1.7 consul || status=$?
install_package traefik 3.7 traefik || status=$?
install_package prometheus 2.34 prometheus || status=$?
install_package nomad 1.11 nomad || status=$?
install_package opentofu 1.11 tofu || status=$?
install_package seaweedfs 4.18 weed || status=$?
install_package actionlint 1.7 actionlint || status=$?
install_package shellcheck 0 shellcheck || status=$?
# Node.js comes with an openssl, which the tests must not prefer to that of the system. They see only these links.
directory="$directory/private" install_package nodejs 26 node || status=$?
if [[ -x "$directory/private/nodejs/bin/node" ]]; then
  mkdir -p "$directory/nodejs/bin"
  ln -sf ../../private/nodejs/bin/{node,npm,npx} "$directory/nodejs/bin"
fi
exit $status
