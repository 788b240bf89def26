#!/usr/bin/env bash
# Install Kubernetes 1.34 (kube-apiserver and kubeadm) from conda-forge into .venv/kubernetes, for
# tests/compat/etcd/test_kubernetes.py. `make thorough` runs this script. Without micromamba it installs nothing, and the
# tests use the programs on the PATH or skip themselves.
set -euo pipefail
prefix="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)/.venv/kubernetes"

if [[ -x "$prefix/bin/kube-apiserver" || "$(kube-apiserver --version 2>/dev/null || true)" == *" v1.34."* ]]; then
  exit 0
fi
if ! command -v micromamba >/dev/null; then
  echo "Kubernetes was not installed: install micromamba, or put kube-apiserver 1.34 on the PATH." >&2
  exit 0
fi
echo "Installing Kubernetes 1.34 into $prefix ..."
micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge 'kubernetes-server=1.34'
