#!/usr/bin/env bash
# Runs one benchmark suite: bench.sh SUITE [ARGS...]
. scripts/common.sh

# install_rivals PREFIX: installs the servers in bench/compare/rivals, unless PREFIX has those versions.
install_rivals() (
	cd bench/compare/rivals
	! sha256sum ./* | cmp -s - "$1/installed" || return 0
	conda=$(command -v micromamba || command -v conda) || fail "micromamba is missing; install it, or conda"
	require go "Go 1.21 or later"
	require mvn "Debian's maven"
	echo "installing etcd, ZooKeeper, Redis and PostgreSQL in $1"
	rm -rf "$1"
	"$conda" env create --yes --quiet --prefix "$1" --file environment.yml
	mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies \
		-DoutputDirectory="$1/zookeeper"
	CGO_ENABLED=0 go build -buildvcs=false -o "$1/bin/etcd"
	sha256sum ./* >"$1/installed"
)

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
libraries)
	build_release --bin bench --bin rust-driver
	for language in go java python typescript; do make --no-print-directory -C "clients/$language" driver; done
	make --no-print-directory -C clients/php vendor/autoload.php
	"$release/bench" "$suite" "$@"
	;;
pretix)
	[ -n "${BINARY:-}" ] || build_release
	PYTHONPATH=examples/shop scripts/python.sh bench/pretix/main.py "${BINARY:-$release/ticketing}" "$@"
	;;
compare)
	require protoc "Debian's protobuf-compiler and libprotobuf-dev"
	out=$target/compare
	install_rivals "$out/rivals"
	cargo run --release --locked --manifest-path bench/compare/Cargo.toml --target-dir "$out" -- \
		--server "$release/ticketing" --rivals "$out/rivals" --json "$out/compare.json" "$@"
	;;
*)
	fail "unknown suite $suite; choose cost, throughput, libraries, rooms or pretix"
	;;
esac
