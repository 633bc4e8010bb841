#!/usr/bin/env bash
# Tests one library for `make client-LANGUAGE`: run.sh LANGUAGE STEP...
. scripts/common.sh

language=$1
# The gateway has tests but no library.
library=clients/${language/#gateway/conformance/gateway}
mapfile -t drivers < <(compgen -G "clients/conformance/drivers/$language*")
unset MAKEFLAGS

# The workspace's lints and tests cover the Rust client, and Cargo builds its driver.
make_library() { [[ $language == rust ]] || make --no-print-directory -C "$library" "$1"; }

scenarios() { env --chdir clients/conformance "$runner" "$@"; }

# conformance DRIVER: runs the scenarios that the driver's script selects.
conformance() {
	local filters all names
	read -ra filters < <(sed -n 's/^# scenarios: //p' "$1" | xargs -r) || filters=(--skip fake::)
	all=$(scenarios --list "${filters[@]}" | sed -n 's/: test$//p' | grep .) || fail "$1 selects no scenario"
	mapfile -t names < <(grep -F -- "${ONLY:-}" <<<"$all")
	echo "${1##*/}: ${#names[@]} scenarios"
	# Most scenarios only wait for timers, so more of them run at once than there are cores.
	((${#names[@]} == 0)) ||
		DRIVER=${1##*/} scenarios --quiet --test-threads "${THREADS:-6}" --exact "${names[@]}"
}

# commit_source REPOSITORY: commits the source without its ignored files. The source itself may have no .git.
commit_source() (
	export GIT_CONFIG_GLOBAL=/dev/null GIT_DIR=$1
	git init --quiet --bare --initial-branch main
	echo "/${target#"$PWD"/}" >>"$GIT_DIR/info/exclude"
	git --work-tree . add --all
	git --work-tree . -c user.name=test -c user.email=test@example.com commit --quiet --message source
)

# Follows the README in a new project, once for each source from which it installs the library.
package() {
	local sources
	export TICKETING_CHECKOUT="$outside/a checkout" TICKETING_GIT_URL=file://$outside/ticketing.git
	export TICKETING_DIST=$outside/dist INSTALL_FROM TEST_PROJECT
	commit_source "$outside/ticketing.git"
	git clone --quiet "$TICKETING_GIT_URL" "$TICKETING_CHECKOUT"
	mapfile -t sources < <(grep -oE 'TICKETING_(CHECKOUT|GIT_URL|DIST)' "$library/README.md" | awk '!seen[$0]++')
	[[ ${sources[0]-} == TICKETING_CHECKOUT ]] || fail "$library/README.md must start with the installation from a checkout"
	for INSTALL_FROM in "${sources[@]}"; do
		echo "installing from \$$INSTALL_FROM"
		[[ $INSTALL_FROM != TICKETING_DIST ]] || ONLY=$language DIST=$TICKETING_DIST scripts/dist.sh
		TEST_PROJECT=$(mktemp -d -p "$outside" project-XXXXXX)
		if [[ $language == rust ]]; then package_rust; else make_library package; fi
		! git -C "$TICKETING_CHECKOUT" status --porcelain | grep . || fail 'the installation changed these files of the checkout'
	done
}

package_rust() (
	local source=$PWD config=${CARGO_HOME:-$HOME/.cargo}/config.toml
	# The user's Cargo home would keep a clone from each run. The projects share the build of their dependencies.
	export CARGO_HOME=$outside/cargo CARGO_TARGET_DIR=$outside/target CARGO_TERM_QUIET=true
	[[ ! -f $config ]] || install -D -t "$CARGO_HOME" "$config"
	cd "$TEST_PROJECT"
	cargo init --vcs none
	"$source/clients/conformance/install-readme.sh" "$source/$library/README.md" rust,no_run src/main.rs
	cargo run | grep 'A-12 with fencing token [0-9]'
)

mkdir -p "$target"
dir=$(mktemp -d -p "$target")
# In the source, a new project would find our workspace and our node_modules.
outside=$(mktemp -d -p /var/tmp)
coproc server {
	exec "$TEST_SERVER_BINARY" serve --data-dir "$dir/data" --durability memory --shards 1 \
		--listen 127.0.0.1:0 --admin 127.0.0.1:0 2>"$dir/log"
}
pid=$!
trap 'kill "$pid" && wait "$pid"; rm -rf "$dir" "$outside"' EXIT
read -r _ _ _ _ address _ <&"${server[0]}" || fail "the server did not start: $(cat "$dir/log")"
printf 'connect = ["%s"]\nresume = true\n' "$address" >"$dir/client.toml"
export TEST_SERVER_ADDRESS=$address TEST_CLIENT_CONFIG=$dir/client.toml

for step in "${@:2}"; do
	printf '\n-- %s: %s (%s s)\n' "$language" "$step" "$SECONDS"
	case $step in
	lint | test) make_library "$step" ;;
	package) [[ $language == gateway ]] || package ;;
	# `make test-clients` runs the mixed step once every driver is built.
	conformance | mixed) ((${#drivers[@]} == 0)) || make_library driver ;;&
	conformance)
		runner=$(test_binary scenarios)
		for driver in "${drivers[@]}"; do conformance "$driver"; done
		;;
	esac
done
