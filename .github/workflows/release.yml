# Pushing a tag builds, tests and publishes a release. A manual run is a rehearsal, which publishes nothing.
# Jobs that can publish install no packages and build nothing. See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

# Each release extends the site of the previous one.
concurrency:
  group: release-${{ github.event_name }}

jobs:
  package:
    name: Check the tag, and build the sdist and the pure wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      pages: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Read the address of the site, which needs GitHub Pages to be enabled
        run: gh api "repos/$GITHUB_REPOSITORY/pages" --jq '"SITE_URL=" + .html_url' >>"$GITHUB_ENV"
        env:
          GH_TOKEN: ${{ github.token }}
      - name: Check the tag, and write the addresses into the source
        run: >-
          python -m scripts.release.prepare ${TAG:+--tag "$TAG"} --site-url "$SITE_URL"
          --repository-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --image "ghcr.io/$GITHUB_REPOSITORY"
        env:
          PYTHONPATH: src
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - run: make release-tools PYTHON=python
      - run: scripts/release/build.sh package
      - uses: actions/upload-artifact@v6
        with:
          name: package
          path: |
            build/release/dist
            build/release/notes.md
            build/release/release.env
          if-no-files-found: error

  tests:
    name: Test
    needs: [package]
    uses: ./.github/workflows/ci.yml

  wheels:
    name: Build the compiled wheels on ${{ matrix.runner }}
    needs: [package]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - run: make release-tools PYTHON=python
      - run: scripts/release/build.sh wheels
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.runner }}
          path: build/release/dist/*-cp3*.whl
          if-no-files-found: error

  image:
    name: Build the image on ${{ matrix.runner }}
    needs: [package]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - run: scripts/release/build.sh image
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.runner }}
          path: build/release/images
          if-no-files-found: error

  deploy:
    name: Package the chart and the deployment files
    needs: [package]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - run: scripts/release/build.sh deploy
      - uses: actions/upload-artifact@v6
        with:
          name: assets
          path: build/release/assets
          if-no-files-found: error

  docs:
    name: Build the documentation
    needs: [package]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # This also fetches gh-pages.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
          package-manager-cache: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - run: make release-tools PYTHON=python
      - run: scripts/release/build.sh docs
        env:
          GIT_COMMITTER_NAME: ${{ github.actor }}
          GIT_COMMITTER_EMAIL: ${{ github.actor_id }}+${{ github.actor }}@users.noreply.github.com
      - uses: actions/upload-artifact@v6
        with:
          name: site-history
          path: build/release/site.bundle
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/release/site
          retention-days: 30  # The default of one day could end before a maintainer approves the release.

  # Every other job that publishes depends on this one. PyPI comes late, because it never accepts a file twice.
  publish-registry:
    name: Publish the image and the chart
    needs: [package, tests, wheels, image, deploy, docs]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    if: github.event_name == 'push'
    environment: release
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: image-*
          path: build/release/images
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: assets
          path: build/release/assets
          merge-multiple: true
      - run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          scripts/release/publish.sh registry
        env:
          GH_TOKEN: ${{ github.token }}

  publish-docs:
    name: Publish the documentation
    needs: [publish-registry]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: github-pages
    permissions:
      contents: write
      id-token: write
      pages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: site-history
          path: build/release
          merge-multiple: true
      - run: |
          gh auth setup-git
          scripts/release/publish.sh docs
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/deploy-pages@v4

  publish-pypi:
    name: Publish to PyPI
    needs: [publish-docs]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: wheels-*
          path: build/release/dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: build/release/dist
          skip-existing: ${{ github.run_attempt != '1' }}  # Complete an interrupted upload.

  publish-github:
    name: Publish the GitHub release
    needs: [publish-pypi]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          pattern: package
          path: build/release
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: wheels-*
          path: build/release/dist
          merge-multiple: true
      - uses: actions/download-artifact@v6
        with:
          pattern: assets
          path: build/release/assets
          merge-multiple: true
      - run: scripts/release/publish.sh github
        env:
          GH_TOKEN: ${{ github.token }}
