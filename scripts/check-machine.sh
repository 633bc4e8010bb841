#!/usr/bin/env bash
# Prints what this machine lacks, with the remedy, or nothing: check-machine.sh build|run
# `build` checks only the compilers, so that a machine without io_uring can build for other hosts.
# It must also work in macOS's bash 3.2.

if [[ $(uname -s) != Linux ]]; then
	echo "Ticketing needs Linux, and this is $(uname -s); use a virtual machine, or a container with io_uring."
	exit
fi

needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
if ! command -v cargo >/dev/null || ! command -v "${RUSTC:-rustc}" >/dev/null; then
	echo "Rust is missing; install version $needed or later from https://rustup.rs, and add ~/.cargo/bin to PATH."
elif ! found=$("${RUSTC:-rustc}" --version 2>/dev/null | cut -d ' ' -f 2) || [[ -z $found ]]; then
	echo "rustc does not run; with rustup, install a toolchain: rustup default stable."
elif ! printf '%s\n' "$needed" "$found" | sort --check=quiet --version-sort; then
	echo "Rust $found is too old; install $needed or later from https://rustup.rs, or run: rustup update."
fi

# The nodes and the tests raise their soft limit. This hard one is the kernel's default.
if [[ $1 == run ]] && (($(ulimit -Hn) < 4096)); then
	echo "Local nodes need 4096 open files, but the limit is $(ulimit -Hn); raise it with" \
		"sudo prlimit --pid \$\$ --nofile=4096. In Docker, pass --ulimit nofile=4096."
fi

# /tmp may forbid running programs.
if ! probe=$(mkdir -p "$TARGET_DIR" 2>/dev/null && mktemp "$TARGET_DIR/check-machine.XXXXXX" 2>/dev/null); then
	echo "$TARGET_DIR is not writable; change its owner, or set CARGO_TARGET_DIR to another directory."
	exit
fi
trap 'rm -f "$probe"' EXIT
packages='install gcc and libc6-dev on Debian or Ubuntu, or gcc on Fedora'
# Rust links with `cc`, whatever CC says.
if ! command -v cc >/dev/null; then
	echo "The C compiler, cc, is missing; $packages."
elif ! errors=$(cc -o "$probe" scripts/check-machine.c 2>&1); then
	echo "cc cannot build a C program ($(grep -m 1 -oE '(error|cannot).*' <<<"$errors")); $packages."
elif [[ $1 == run ]]; then
	# A seccomp filter may kill the probe instead of failing its call.
	{ "$probe"; } 2>/dev/null
	case $? in
	0) ;;
	126) echo "Programs in $TARGET_DIR cannot run; set CARGO_TARGET_DIR to a file system without noexec." ;;
	*) echo "io_uring is unavailable: a sandbox kills the process; in Docker, pass --security-opt seccomp=unconfined." ;;
	esac
fi
