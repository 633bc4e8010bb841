#!/usr/bin/env bash
# Measures the line coverage of the shard and the replica under the simulator alone, then the region
# coverage of the raftlog crate under its tests and the simulator.
. scripts/common.sh

cargo llvm-cov clean --workspace
cargo llvm-cov --no-report run --locked --package ticketing-sim -- --count 200 --from 100000
for module in shard replica; do
	others=$(find src/core/src -mindepth 1 -maxdepth 1 ! -name "$module" | paste -sd '|')
	cargo llvm-cov report --package ticketing-core --package ticketing-sim \
		--ignore-filename-regex "tests/sim|$others" --fail-under-lines 85
done
cargo llvm-cov --no-report --locked --package ticketing-raftlog -- --include-ignored
cargo llvm-cov report --package ticketing-raftlog --show-missing-lines --fail-under-regions 95
