# shellcheck shell=bash disable=SC2034
# Shared by the scripts that the Makefile calls. They run from the repository root.
set -euo pipefail

target=${TARGET_DIR:?run this script through make}
debug=$target/debug
release=$target/release
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)

fail() {
	echo "error: $*" >&2
	exit 1
}

# require COMMAND PACKAGE
require() {
	command -v "$1" >/dev/null || fail "$1 is missing; install $2"
}

build_debug() {
	# shellcheck disable=SC2086
	cargo build --workspace --locked $SHARE_TEST_BUILD --bin ticketing "$@"
}

build_release() {
	scripts/cargo-release.sh build --workspace --bin ticketing "$@"
}

# test_binary NAME: builds an integration test, and prints its path.
test_binary() {
	cargo test --workspace --locked --test "$1" --no-run --message-format json-render-diagnostics |
		jq -r 'select(.profile.test).executable'
}
