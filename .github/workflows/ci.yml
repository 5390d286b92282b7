# Runs the stages of .ci/run as parallel jobs. `.ci/run --list` describes them.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stages:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # The scenarios need programs from Debian, and fail without them. Set this variable of the
      # repository to the URL of a mirror.
      SHOAL_DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Formatting and dependencies
            stages: format deny workflows
          - name: Documentation
            stages: book api-docs
          - name: CLI for macOS and Windows
            stages: portable
          # These stages share one build.
          - name: Clippy and tests
            stages: clippy tests host-tests
          - name: Simulations
            stages: seeds simulations
          - name: End-to-end tests
            stages: e2e
          - name: End-to-end tests on other engine settings
            stages: e2e-installed e2e-containerd
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The number of commits selects the rotating scenarios.
          fetch-depth: 0
      - name: Install Debian's keys
        run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      # The stages need root to install packages and to create network namespaces.
      - name: Run ${{ matrix.stages }}
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/run ${{ matrix.stages }}
      - name: Return the build's files to the runner's user
        if: ${{ !cancelled() }}
        run: sudo chown --recursive "$(id -u):$(id -g)" . "$HOME/.cargo"
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            target/ci
            target/lab-logs
