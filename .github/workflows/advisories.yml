# Checks the dependencies against the RustSec database. A new advisory needs no commit, so this also
# runs daily, and it does not block pull requests that leave the dependencies unchanged.
name: Advisories

on:
  pull_request:
    paths: [Cargo.lock, deny.toml]
  schedule:
    - cron: "17 5 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: rustup toolchain install && cargo install --locked cargo-deny
      - name: Check the dependencies on Linux
        run: cargo deny --locked check advisories
      - name: Check the dependencies on macOS and Windows
        run: cargo deny --locked --target aarch64-apple-darwin --target x86_64-pc-windows-msvc check advisories
