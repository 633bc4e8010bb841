#!/usr/bin/env bash
# Usage: install-readme.sh README LANGUAGE FILE
# Follows a README in the current directory: saves its LANGUAGE blocks as FILE, and runs its sh blocks.
# FIRST_ONLY=1 saves one block. Without TICKETING_DIST, the library is first packaged into .dist.
set -euo pipefail

readme=$(realpath "$1")
blocks() {
	awk -v start="\`\`\`$1" -v first_only="${2-}" \
		'/^```/ { if (inside && first_only) exit; inside = $0 == start; next } inside' "$readme"
}

if [[ -z ${TICKETING_DIST-} ]]; then
	export TICKETING_DIST=$PWD/.dist
	library=$(dirname "$readme")
	make --no-print-directory -C "$library/../.." dist ONLY="${library##*/}" DIST="$TICKETING_DIST"
fi
blocks "$2" "${FIRST_ONLY-}" >"$3"
bash -ec "$(blocks sh)"
cp "$TEST_CLIENT_CONFIG" client.toml
