#!/usr/bin/env bash
# Measures region coverage of the raftlog crate under its tests and 200 simulations.
. scripts/common.sh

require cargo-llvm-cov 'it with cargo install cargo-llvm-cov and rustup component add llvm-tools'
cargo llvm-cov clean --workspace
cargo llvm-cov --no-report --locked --package ticketing-raftlog
cargo llvm-cov --no-report run --locked --package ticketing-sim -- --seeds tests/sim/seeds.txt --count 200 --from 100000
cargo llvm-cov report --package ticketing-raftlog --show-missing-lines --fail-under-regions 95
