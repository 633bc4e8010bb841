#!/usr/bin/env bash
# Runs `cargo COMMAND ARGS...` on the release build, which names its commit and no directory of this machine.
# Other compiler flags would rebuild everything, so every optimized build goes through this script.
. scripts/common.sh

read -ra flags <<<"${RUSTFLAGS:-}"
c_flags=
# Cargo's trim-paths, once it is stable, replaces this. The last match wins.
for mapping in "$PWD=/ticketing" "$target=/target" "${CARGO_HOME:-$HOME/.cargo}=/cargo" \
	"$(rustc --print sysroot)/lib/rustlib=/rustlib"; do
	for dir in "$(realpath -ms "${mapping%=*}")" "$(realpath -m "${mapping%=*}")"; do
		flags+=("--remap-path-prefix=$dir=${mapping##*=}")
		c_flags+=" -ffile-prefix-map=${dir@Q}=${mapping##*=}"
	done
done
# Not CFLAGS, which liburing's configure script would split at spaces.
export CC_SHELL_ESCAPED_FLAGS=1 HOST_CFLAGS=${HOST_CFLAGS:-}$c_flags TARGET_CFLAGS=${TARGET_CFLAGS:-}$c_flags
CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") TICKETING_COMMIT=${COMMIT:-} \
	exec cargo "$1" --profile release --locked "${@:2}"
