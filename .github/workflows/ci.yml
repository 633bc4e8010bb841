name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - goals: demo test
          - goals: sim COUNT=100 FROM=100000
          - goals: lint audit
            crates: cargo-deny@0.19.0
          - goals: system-test SUITE=deploy-unit
          - goals: system-test SUITE=workflows
          - goals: test-clients
            packages: composer php-codesniffer php-curl phpunit postgresql python3-venv ruby
    steps:
      - uses: actions/checkout@v5
      - run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)" && rustup component add clippy rustfmt
      - if: matrix.crates
        run: cargo install --locked --debug ${{ matrix.crates }}
      - if: matrix.packages
        # The runner's own PHPUnit is too old, and would hide the package's.
        run: sudo apt-get update && sudo apt-get install --yes ${{ matrix.packages }} && sudo rm -f /usr/local/bin/phpunit
      - run: make ${{ matrix.goals }}
