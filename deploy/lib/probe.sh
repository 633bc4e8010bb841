# shellcheck shell=bash
# Asks hosts what they are like, and refuses all if one will not do.

now_ms() { date +%s%3N; }

# probe SLOT DIR: takes in the facts of a slot's host; DIR is empty for a node that is yet to be made. 1, with the
# reason, if it cannot be reached.
probe() {
	local slot=$1 name=- before after
	[[ -z $2 || -z $(cluster_id) ]] || name=$(data_name "$slot" "$2")
	# A connection first, so that the clock is asked over one that is there.
	as_root "$slot" "$SSH_TIMEOUT_S" true 2> "$WORK/stderr" || {
		echo "cannot be reached as root over ssh: $(tail -n 1 "$WORK/stderr")"; return 1; }
	before=$(now_ms)
	run_remote "$slot" "$SSH_TIMEOUT_S" probe "${DATA[slot]}" "$name" "${CLIENT[slot]}" "${PEER[slot]}" "${ADMIN[slot]}" \
		> "$WORK/facts" 2> "$WORK/stderr" || { echo "could not be looked at: $(tail -n 1 "$WORK/stderr")"; return 1; }
	after=$(now_ms)
	record_facts "$slot" < "$WORK/facts"
	record_clock_skew "$slot" "$before" "$after"
}

# check_host SLOT DIR: looks at a host and judges it. 1, with every reason, if it will not do.
check_host() {
	local problems
	if probe "$1" "$2" > "$WORK/problems"; then
		preflight "$1" "$(cluster_id)" "$(placed "$2")" > "$WORK/problems"
	fi
	while IFS= read -r problems; do echo "$(name_of "$1"): $problems" >&2; done < "$WORK/problems"
	[[ ! -s $WORK/problems ]]
}

# Looks at all hosts and judges them. 1 if one will not do; nothing was changed on any then.
check_hosts() {
	local slot refused=0
	for ((slot = 0; slot < NODES; slot++)); do
		check_host "$slot" "$(slot_dir "$slot")" || refused=1
	done
	[[ $refused -eq 0 ]] || { echo 'refused: nothing was changed on any host' >&2; return 1; }
}
