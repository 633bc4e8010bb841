#!/usr/bin/env bash
# Manages a three-node cluster on loopback: up BINARY, status or down.
. scripts/common.sh

dir=$target/cluster
# A copy, so that the other commands need neither BINARY nor a build.
ticketing=$dir/ticketing

case $1 in
up)
	[ ! -e "$dir" ] || fail "$dir exists; run make cluster-down first"
	mkdir -p "$target"
	"$2" cluster init --dir "$dir" --nodes 3 >/dev/null
	cp "$2" "$ticketing"
	for node in "$dir"/slot-*; do
		"$ticketing" serve --config "$node/ticketing.toml" >"$node/log.txt" 2>&1 &
		echo $! >"$node/pid"
	done
	for node in "$dir"/slot-*; do
		until grep -s '^ticketing ready' "$node/log.txt"; do
			if ((SECONDS > 30)) || ! kill -0 "$(<"$node/pid")" 2>/dev/null; then
				cat "$node/log.txt" >&2
				fail "$node did not start; run make cluster-down to clean up"
			fi
			sleep 0.1
		done
	done
	until grep -q 'became leader' "$dir"/slot-*/log.txt; do
		((SECONDS < 60)) || fail "no leader was elected; see $dir/slot-*/log.txt"
		sleep 0.1
	done
	echo "client token         $(<"$dir/client/client.token")"
	echo "identity fingerprint $("$ticketing" cluster fingerprint --dir "$dir")"
	echo "client config        $dir/client/client.toml"
	echo "dashboard            http://127.0.0.1:7225/"
	;;
status)
	[ -e "$dir" ] || fail "there is no local cluster; run make cluster-up"
	"$ticketing" status --dir "$dir"
	;;
down)
	[ -e "$dir" ] || fail "there is no local cluster in $dir"
	shopt -s nullglob
	for file in "$dir"/slot-*/pid; do
		pid=$(<"$file")
		# The PID may have been reused. /proc/PID/exe is unreadable, because the server is not dumpable.
		is_running() { grep -qsF "${file%/pid}/ticketing.toml" "/proc/$pid/cmdline"; }
		if is_running; then kill "$pid"; fi
		while is_running; do sleep 0.05; done
	done
	rm -rf "$dir"
	;;
esac
