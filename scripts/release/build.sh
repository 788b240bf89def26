#!/usr/bin/env bash
# Build and test one part of a release in build/release, after prepare.py. This script publishes nothing.
# `package` comes first, because the other steps use its sdist. See docs/internals/releasing.md.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
PATH=$PWD/.venv/bin:$PWD/.venv/conda/kubernetes-helm/bin:$PATH
output=$PWD/build/release
# shellcheck source=/dev/null
source "$output/release.env"
sdist=$output/dist/quorate_cluster-$VERSION.tar.gz
smoke_check=tests/support/installation/smoke_check.py
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

unpack_sdist() { tar -xzf "$sdist" -C "$work" --strip-components=1; }

build_package() {
  python -m build --outdir "$output/dist" "$output/source"  # This builds the wheel from the sdist.
  twine check --strict "$output"/dist/*
  python -m venv "$work"
  "$work/bin/pip" install --quiet --no-compile "$output"/dist/*-none-any.whl
  "$work/bin/python" "$smoke_check"
}

# Arguments go to cibuildwheel, whose settings are in pyproject.toml.
build_wheels() { cibuildwheel --output-dir "$output/dist" "$@" "$sdist"; }

build_image() {
  local architecture name
  architecture=$(docker version --format '{{.Server.Arch}}')
  name=$IMAGE:$VERSION-$architecture
  unpack_sdist
  docker build --tag "$name" --file "$work/deploy/Containerfile" \
    --label "org.opencontainers.image.source=$REPOSITORY_URL" --label "org.opencontainers.image.version=$VERSION" "$work"
  docker run --rm --interactive --entrypoint python "$name" - <"$smoke_check"
  mkdir -p "$output/images"
  docker save --output "$output/images/$architecture.tar" "$name"
}

# The chart, and an archive with the units, the alerts and the dashboard.
build_deploy() {
  local chart=$output/assets/quorate-$VERSION.tgz
  unpack_sdist
  helm package --destination "$output/assets" "$work/deploy/helm/quorate"
  helm lint --strict "$chart"
  helm template quorate "$chart" | grep -F "$IMAGE:$VERSION"
  tar -czf "$output/assets/quorate-deploy-$VERSION.tar.gz" -C "$work" deploy
}

# mike adds this version to the earlier ones, which origin keeps in the branch gh-pages.
build_docs() {
  local newest options=(--config-file "$work/mkdocs.yml" --branch release-site --ignore-remote-status)
  unpack_sdist
  git update-ref -d refs/heads/release-site  # Discard the result of an earlier rehearsal.
  if git show-ref --quiet --verify refs/remotes/origin/gh-pages; then
    git branch --no-track release-site origin/gh-pages
  fi
  export PYTHONPATH=$work/src NO_MKDOCS_2_WARNING=1
  mike deploy "${options[@]}" --message "Add the documentation of $VERSION" "$VERSION"
  # A fix for an older release must not become the default. mike lists the highest version first.
  newest=$(git show release-site:versions.json | python -c 'import json, sys; print(json.load(sys.stdin)[0]["version"])')
  mike alias "${options[@]}" --update-aliases --alias-type redirect "$newest" latest
  mike set-default "${options[@]}" latest
  git bundle create "$output/site.bundle" release-site
  rm -rf "$output/site"
  git archive --prefix site/ release-site | tar -xC "$output"
}

case ${1:-} in
  package | wheels | image | deploy | docs) "build_$1" "${@:2}" ;;
  *) echo "usage: $0 package|wheels|image|deploy|docs" >&2; exit 2 ;;
esac
