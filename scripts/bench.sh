#!/usr/bin/env bash
# Runs one benchmark suite: bench.sh SUITE [ARGS...]
. scripts/common.sh

suite=$1
shift
# Keep the data out of /tmp, which may be a tmpfs.
mkdir -p "$target"
export TMPDIR=$target
case $suite in
cost)
	require valgrind "Debian's valgrind"
	scripts/cargo-release.sh bench --package ticketing-sim --bench cost -- "$@"
	;;
throughput | rooms)
	build_release --bin bench
	"$release/bench" "$suite" "$@"
	;;
pretix)
	[ -n "${BINARY:-}" ] || build_release
	PYTHONPATH=examples/shop scripts/python.sh bench/pretix/main.py "${BINARY:-$release/ticketing}" "$@"
	;;
compare)
	require protoc "Debian's protobuf-compiler and libprotobuf-dev"
	out=$target/compare
	cargo run --release --locked --manifest-path bench/compare/Cargo.toml --target-dir "$out" -- \
		--server "$release/ticketing" --json "$out/compare.json" "$@"
	;;
*)
	fail "unknown suite $suite; choose cost, throughput, rooms or pretix"
	;;
esac
