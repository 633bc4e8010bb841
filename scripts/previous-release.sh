#!/usr/bin/env bash
# Builds the last release in tests/releases.txt from its commit, with its own Makefile, and keeps the result:
#   $target/previous/source   its source
#   $target/previous/dist     its archive and its Debian package
#   $target/previous/files    the unpacked archive, with bin/ticketing
. scripts/common.sh

read -r previous_version commit _ < <(tail -n 1 tests/releases.txt)
previous=$target/previous

# Suites that run side by side share the build.
mkdir -p "$previous"
exec {lock}<"$previous"
flock "$lock"
if grep -qsx "$commit" "$previous/commit"; then
	exit
fi

git cat-file -e "$commit^{commit}" 2>/dev/null ||
	fail "the commit of $previous_version, $commit, is missing; use a git clone with its history (git fetch --unshallow)"
echo "building $previous_version from its commit, once"
rm -rf "$previous"/{commit,source,dist,files}
mkdir "$previous"/{source,files}
git archive "$commit" | tar -x -C "$previous/source"
# The variables of this make run, such as BINARY or ONLY, describe today's build.
env -u MAKEFLAGS -u MAKEOVERRIDES -u BINARY -u LOADGEN -u ARCH -u TAG CARGO_TARGET_DIR="$previous/target" \
	make --no-print-directory -C "$previous/source" dist ONLY='archive deb' DIST="$previous/dist" COMMIT="${commit:0:12}"
tar -xf "$previous"/dist/ticketing-*-linux.tar.gz -C "$previous/files" --strip-components 1
echo "$commit" >"$previous/commit"
