# shellcheck shell=bash
# Checks that the release files depend on neither the source nor the machine that built them.

# Prints the relative links of a Markdown file, without their anchors.
links_in() { grep -oP '\]\(\K(?![a-z]+:)[^)#]+' "$1" | sort -u || true; }

# dead_links DIR: prints each link that does not lead to a file in DIR. `make docs` checks the anchors.
dead_links() {
	local root page link
	root=$(realpath "$1")
	find "$root" -xtype l -printf '%P is a dangling symbolic link\n'
	while read -r page; do
		while read -r link; do
			[[ $(realpath -qe "${page%/*}/$link") == "$root"/* ]] || echo "${page#"$root"/} links to $link"
		done < <(links_in "$page")
	done < <(find "$root" -name '*.md')
}

check_links() {
	! dead_links "$1" | grep . >&2 || fail 'these links would be dead; ship their targets in scripts/dist.sh, or remove them'
}

# builder_paths BINARY SOURCE TARGET: prints some of the build machine's paths in the binary, and fails if it has none.
builder_paths() {
	local dir patterns=(-e /.cargo/ -e /.rustup/)
	# A source directory such as /src is too short to search for on its own.
	for dir in "$2"/{clients,loadgen,raftlog,src/{cli,console,core,deploy,gateway,node,protocol,security},tests/harness} \
		"$3/" "${CARGO_HOME:-$HOME/.cargo}/registry"; do
		# The replacements of cargo-release.sh.
		[[ $dir =~ ^/(ticketing/[a-z/]+|target/|cargo/registry)$ ]] || patterns+=(-e "$dir")
	done
	strings --all "$1" | grep -F "${patterns[@]}" | cut -c -200 | sed -n 1,3p
}
