# shellcheck shell=bash
# Collects facts from the hosts and runs the preflight checks on them.

now_ms() { date +%s%3N; }

# probe SLOT DIR: records the host's facts, or prints the error and returns 1. DIR is empty if the node has not
# been created yet.
probe() {
	local slot=$1 name=- before after
	[[ -z $2 || -z $(cluster_id) ]] || name=$(data_name "$slot" "$2")
	# Connect first, so that the ssh handshake does not blur the clock measurement.
	as_root "$slot" "$SSH_TIMEOUT_S" true 2> "$WORK/stderr" || {
		echo "cannot run commands as root over ssh: $(tail -n 1 "$WORK/stderr")"; return 1; }
	before=$(now_ms)
	run_remote "$slot" "$SSH_TIMEOUT_S" probe "${DATA[slot]}" "$name" "${CLIENT[slot]}" "${PEER[slot]}" "${ADMIN[slot]}" \
		> "$WORK/facts" 2> "$WORK/stderr" || { echo "probe failed: $(tail -n 1 "$WORK/stderr")"; return 1; }
	after=$(now_ms)
	record_facts "$slot" < "$WORK/facts"
	record_clock_skew "$slot" "$before" "$after"
}

# check_host SLOT DIR: prints every preflight failure to stderr, and returns 1 if there was any.
check_host() {
	local problems
	if probe "$1" "$2" > "$WORK/problems"; then
		preflight "$1" "$(cluster_id)" "$(placed "$2")" > "$WORK/problems"
	fi
	while IFS= read -r problems; do echo "$(name_of "$1"): $problems" >&2; done < "$WORK/problems"
	[[ ! -s $WORK/problems ]]
}

# Checks all hosts before failing, so that one run reports every problem.
check_hosts() {
	local slot refused=0
	for ((slot = 0; slot < NODES; slot++)); do
		check_host "$slot" "$(slot_dir "$slot")" || refused=1
	done
	[[ $refused -eq 0 ]] || { echo 'refused: nothing was changed on any host' >&2; return 1; }
}
