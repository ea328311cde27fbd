# Pushing the tag vX.Y.Z builds that release and attaches its files to a draft, which a maintainer
# then publishes. A manual run builds and tests the same files, but creates no draft. The workflow
# runs only a smoke test: deploy/README.md lists the checks that precede the tag.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11" # the packages bundle the same version, from Debian 12
      - name: Check that the tag matches the version
        if: github.event_name == 'push'
        run: |
          release=$(python -c 'import runpy; print(runpy.run_path("dqlite_py/version.py")["RELEASE"])')
          if [ "v$release" != "$GITHUB_REF_NAME" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but RELEASE in dqlite_py/version.py is $release."
            exit 1
          fi
      - uses: actions/setup-go@v6
        with:
          go-version-file: deploy/packages/nfpm/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: release
          create-args: --channel conda-forge kubernetes-helm syft=1.44.0
      - name: Install podman and Debian's signing keys
        run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring podman
      - name: Build from an export, so that the version has no commit suffix
        run: |
          mkdir "$RUNNER_TEMP/export"
          git archive HEAD | tar --extract --directory "$RUNNER_TEMP/export"
          micromamba run --name release make --directory "$RUNNER_TEMP/export" release PYTHON=python3.11
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: ${{ runner.temp }}/export/dist
          if-no-files-found: error

  smoke-test:
    needs: build
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Install the package, write, and restore a snapshot
        run: sudo sh deploy/packages/smoke-test.sh dist/dqlite-py_*_"$(dpkg --print-architecture)".deb

  # Only this job can write to the repository, and it runs none of the build's tools.
  draft:
    if: github.event_name == 'push'
    needs: smoke-test
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" \
            --notes "CHANGELOG.md lists the changes, and docs/upgrading.md the steps of an upgrade." ./*
