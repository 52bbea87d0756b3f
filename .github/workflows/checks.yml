# actionlint accepts this workflow, but it has never run on GitHub.
name: checks

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: checks-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests run the last release from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make check PYTHON=python BASE="$BASE"
        env:
          BASE: ${{ github.event.pull_request.base.sha || 'HEAD~' }}

  gate:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: debian:12 # .ci/run installs Debian's packages
      options: --init --privileged --volume /dev:/dev # some tests make disks and networks
    steps:
      - run: apt-get update && apt-get install -y ca-certificates curl git
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: gate
          path: out/gate
