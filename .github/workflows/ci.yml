name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # A test whose program is missing fails, instead of being skipped.
      STELE_REQUIRE_TOOLS: "1"
    # .ci/run installs Debian packages as root.
    container:
      image: python:3.14-bookworm
      # An init process reaps the nodes that the tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          # The upgrade tests run released commits.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian 12's Node is too old for the JavaScript client.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # .ci/tools gets Helm, the S3 servers and Python 3.15 from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
