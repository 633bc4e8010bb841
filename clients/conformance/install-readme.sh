#!/usr/bin/env bash
# Usage: install-readme.sh README LANGUAGE FILE
# Follows a README in the current directory: saves its LANGUAGE blocks as FILE, and runs its sh blocks.
set -euo pipefail

readme=$1
blocks() {
	awk -v start="\`\`\`$1" '/^```/ { inside = $0 == start; next } inside' "$readme"
}

blocks "$2" >"$3"
TICKETING=$(realpath "$(dirname "$0")/../..") bash -ec "$(blocks sh)"
cp "$TEST_CLIENT_CONFIG" client.toml
