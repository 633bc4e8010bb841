name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # Debian 12 sets the glibc version that the binary needs. Podman needs the privileges to build inside a container.
    container:
      image: rust:1.95-bookworm
      options: --privileged
    env:
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with: { go-version: stable, cache: false }
      - uses: actions/setup-node@v5
        with: { node-version: 22 }
      - run: apt-get update && apt-get install --yes composer debhelper default-jdk-headless jq maven podman python3-venv zip
      - run: apt-get install --yes gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: git config --global --add safe.directory "$PWD" && make dist ARCH='x86_64 aarch64' TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with: { name: dist, path: target/dist }

  draft:
    needs: [ci, dist]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with: { name: dist }
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
