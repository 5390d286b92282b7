# Builds the release files with packaging/build. A version tag also creates a draft release.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # The runner's own glibc is too new for the supported distributions.
    container: rust:bookworm
    timeout-minutes: 120
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$PWD"
          # Debian 12 has no Buildx.
          docker=https://download.docker.com/linux/debian key=/etc/apt/keyrings/docker.asc
          curl --fail --silent --show-error --output "$key" "$docker/gpg"
          echo "deb [signed-by=$key] $docker bookworm stable" >/etc/apt/sources.list.d/docker.list
          apt-get update
          apt-get install --yes --no-install-recommends busybox-static gcc-aarch64-linux-gnu \
            libc6-dev-arm64-cross openssh-client rpm docker-ce-cli docker-buildx-plugin
          rustup toolchain install
          rustup target add aarch64-unknown-linux-gnu
          cargo install --locked cargo-sbom@0.10.0
      - name: Build the release
        run: |
          options=()
          if [ "$GITHUB_REF_TYPE" = tag ]; then
            if ! grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml; then
              echo "invalid tag \"$GITHUB_REF_NAME\": expected the version in Cargo.toml" >&2
              exit 1
            fi
            releases=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases
            options=(--download-url "$releases/download/$GITHUB_REF_NAME")
          fi
          packaging/build --release "${options[@]}"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  cli:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: macos-15, platform: macos-arm64 }
          - { runner: windows-2025, platform: windows-amd64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build and test the CLI
        run: |
          rustup toolchain install
          if [ "$GITHUB_REF_TYPE" = tag ]; then
            export SHOAL_DOWNLOAD_URL=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          fi
          packaging/build-cli ${{ matrix.platform }}
      - uses: actions/upload-artifact@v4
        with:
          name: cli-${{ matrix.platform }}
          path: target/packages
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [build, cli]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Add the checksums of the CLIs
        run: sha256sum shoal-cli-*-{macos,windows}-* >>SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
