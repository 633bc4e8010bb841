#!/usr/bin/env bash
# Runs one benchmark suite: bench.sh SUITE [ARGS...]
. scripts/common.sh

suite=$1
shift
# Keep the data out of /tmp, which may be a tmpfs.
mkdir -p "$target"
case $suite in
micro | consensus)
	TMPDIR=$target cargo bench --workspace --locked --bench "$suite" -- "$@"
	;;
compare)
	require protoc "Debian's protobuf-compiler and libprotobuf-dev"
	out=$target/compare
	cargo run --release --locked --manifest-path bench/compare/Cargo.toml --target-dir "$out" -- \
		--server "$release/ticketing" --data-root /var/tmp --json "$out/compare.json" --plot "$out/compare.svg" "$@"
	;;
clients)
	require python3 "Debian's python3-venv"
	require redis-server "Debian's redis-server"
	[ -n "${BINARY:-}" ] || build_release
	python3 bench/clients/run.py --server "${BINARY:-$release/ticketing}" --data-root "$target" "$@"
	;;
*)
	build_release --bin loadgen --bin bench
	"$release/bench" --data-root "$target" "$suite" "$@"
	;;
esac
