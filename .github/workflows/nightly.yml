name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target:
          # These include the ablations.
          - test-long
          # Without SEED, each run picks new seeds and prints them.
          - simulate CPU_S=3600
          - simulate CPU_S=3600 KIND=staged
          - consistency EXPLORE=1
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      STELE_REQUIRE_TOOLS: "1"
    # ci.yml explains the container and the first steps.
    container:
      image: python:3.14-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - shell: bash
        run: |
          . .ci/tools
          make need-core
          make ${{ matrix.target }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failing-cases-${{ strategy.job-index }}
          path: simulate/found
          if-no-files-found: ignore
