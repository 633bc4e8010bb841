#!/usr/bin/env bash
# Runs each fuzz target from its corpus. Failing inputs are saved in tests/fuzz/artifacts.
. scripts/common.sh

# These LLVM flags give libFuzzer its coverage feedback on stable Rust. An explicit --target keeps
# them away from build scripts.
export RUSTFLAGS='--cfg fuzzing -Ccodegen-units=1 -Cpasses=sancov-module'
for flag in level=4 inline-8bit-counters pc-table; do
	RUSTFLAGS+=" -Cllvm-args=-sanitizer-coverage-$flag"
done
host=$(rustc --print host-tuple)
cd tests/fuzz || exit
cargo build --release --locked --target "$host" --target-dir "$target/fuzz"

for name in cookie frames log peer snapshot; do
	log=$target/fuzz-$name.log
	mkdir -p artifacts "corpus-new/$name"
	if ! "$target/fuzz/$host/release/$name" -max_total_time="${FUZZ_SECONDS:-10}" -print_final_stats=1 \
		-artifact_prefix="artifacts/$name-" "corpus-new/$name" "corpus/$name" >"$log" 2>&1; then
		tail -30 "$log"
		fail "fuzz target $name failed; see $log"
	fi
	echo "fuzz $name: $(sed -n 's/stat::number_of_executed_units: *//p' "$log") inputs, no failures"
done
