# Builds the release files with packaging/build. A version tag also creates a signed draft release.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # The public key that is built into each CLI. See "Signing" in CONTRIBUTING.md.
  SHOAL_RELEASE_KEY: ${{ vars.RELEASE_PUBLIC_KEY }}

jobs:
  advisories:
    uses: ./.github/workflows/advisories.yml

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
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$PWD"
          packaging/install-image-tools
          apt-get install --yes --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross rpm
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
            : "${SHOAL_RELEASE_KEY:?set the repository variable RELEASE_PUBLIC_KEY}"
            releases=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases
            options=(--download-url "$releases/download/$GITHUB_REF_NAME")
          fi
          packaging/build --release "${options[@]}"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  # The image takes its programs and libraries from the machine that builds it.
  image-arm64:
    needs: build
    runs-on: ubuntu-24.04-arm
    container: rust:bookworm
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Build the image
        run: |
          packaging/install-image-tools
          cli=./usr/lib/shoal/shoal
          tar --extract --file shoal-*-linux-arm64.tar.gz "$cli"
          version=$("$cli" --version | awk '{ print $2 }')
          packaging/image "$cli" "shoal-cli:$version" | gzip -9n >"shoal-cli-$version-image-arm64.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-arm64
          path: shoal-cli-*-image-arm64.tar.gz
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

  # Only this job gets the private key, because it runs no code of a dependency.
  draft:
    if: github.ref_type == 'tag'
    needs: [advisories, build, image-arm64, cli]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
          path: release
      - name: Sign the files of all platforms
        env:
          PRIVATE_KEY: ${{ secrets.RELEASE_PRIVATE_KEY }}
        run: |
          key=$(mktemp)
          trap 'rm -f "$key"' EXIT
          echo "${PRIVATE_KEY:?set the secret RELEASE_PRIVATE_KEY}" >"$key"
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          packaging/finish --signing-key "$key" --download-url "$url" release/shoal*
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." release/*
