#!/usr/bin/env bash
# Publish one part of what build.sh left in build/release. The caller logs in first. Each step can be repeated after a
# failure. See docs/internals/releasing.md.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../build/release"
# shellcheck source=/dev/null
source release.env

publish_registry() {
  local archive name names=()
  for archive in images/*.tar; do
    name=$IMAGE:$VERSION-$(basename "$archive" .tar)
    docker load --input "$archive"
    docker push "$name"
    names+=("$name")
  done
  docker buildx imagetools create --tag "$IMAGE:$VERSION" "${names[@]}"
  helm push "assets/quorate-$VERSION.tgz" "oci://$IMAGE/charts"
}

# This push is not forced, so it cannot remove a version that was published since the site was built.
publish_docs() {
  git fetch "$PWD/site.bundle" release-site
  git push origin FETCH_HEAD:refs/heads/gh-pages
}

# The release stays a draft until it has all its files.
publish_github() {
  local tag=v$VERSION is_draft
  if ! is_draft=$(gh release view "$tag" --json isDraft --jq .isDraft); then
    gh release create "$tag" --draft --verify-tag --title "Quorate $VERSION" --notes-file notes.md
  fi
  if [[ $is_draft != false ]]; then
    gh release upload "$tag" --clobber dist/* assets/*
    gh release edit "$tag" --draft=false
  fi
}

case ${1:-} in
  registry | docs | github) "publish_$1" ;;
  *) echo "usage: $0 registry|docs|github" >&2; exit 2 ;;
esac
