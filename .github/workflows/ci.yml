name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      # The upgrade suites build the previous release from its commit.
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)" && rustup component add clippy rustfmt
      # The runner's own PHPUnit is too old, and would hide the package's.
      - run: sudo rm -f /usr/local/bin/phpunit
      # Advisories appear without a commit, so they are not part of a tier.
      - run: make test-deps ONLY=audit && make audit
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" .ci/run
