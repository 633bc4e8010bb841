# shellcheck shell=bash
# Checks the links between the nodes on hosts 0 to 2 by their logs, because no metric counts a link's drops.

# node_log HOST: prints the lines since the last call.
node_log() { on "$1" 'journalctl --sync; journalctl --quiet --output cat --unit ticketing --cursor-file /run/peers.cursor'; }

mark_peer_logs() {
	local host
	for host in 0 1 2; do node_log "$host" > /dev/null; done
}

# Every node has restarted once since the mark. So each must have lost each peer exactly once, unless it was stopping.
expect_links_kept() {
	local host log losses
	for host in 0 1 2; do
		log=$TEST_DIR/node-$host.log
		node_log "$host" > "$log"
		! grep -E 'peer connection closed|invalid body|decode' "$log" || fail "the node on host $host rejected a peer's frame"
		losses=$(sed '/shutting down/,/ stopped/d' "$log" | sed -n 's/.*peer disconnected//p' | sort | uniq -c)
		[[ $(awk '{ print $1 }' <<< "$losses" | xargs) == '1 1' ]] \
			|| fail "the node on host $host should have lost each peer once: $(grep -E 'peer|shutting down| stopped' "$log")"
	done
	echo 'no link dropped, except to a restarting node'
}
