#!/usr/bin/env bash
# Usage: install-readme.sh README LANGUAGE FILE
# Follows a README in the current directory: saves its first LANGUAGE block as FILE, and runs its sh blocks.
# Of the blocks that install the library, it runs only the one that uses the variable named by $INSTALL_FROM.
set -euo pipefail

readme=$1
# blocks LANGUAGE: prints each block, followed by a NUL.
blocks() {
	sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$readme" | sed -e "/^\`\`\`$1\$/d" -e 's/^```$/\x00/' | sed -z 's/^\n//'
}

mapfile -d '' examples < <(blocks "$2")
printf %s "${examples[0]}" >"$3"
mapfile -d '' scripts < <(blocks sh)
for script in "${scripts[@]}"; do
	if [[ $script == *"\$$INSTALL_FROM"* || $script != *\$TICKETING_* ]]; then
		bash -ec "${script//127.0.0.1:5225/$TEST_SERVER_ADDRESS}"
	fi
done
