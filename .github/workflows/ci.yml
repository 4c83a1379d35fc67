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
    # .ci/run installs Debian packages as root. Without them some tests would be skipped.
    container:
      image: python:3.11-bookworm
      # An init process reaps the nodes that the tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests run released commits.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: azure/setup-helm@v4
      - run: .ci/run
