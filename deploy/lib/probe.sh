# shellcheck shell=bash
# Collects facts from the hosts and runs the preflight checks on them.

MAJORITY_DOWN='See docs/guide/runbook.md#the-majority-is-down'

now_ms() { date +%s%3N; }

# ssh_remedy SLOT: the remedy for the error in $WORK/stderr, if it is a usual one for a new host.
ssh_remedy() {
	local login="-p ${SSH_PORT[$1]} ${SSH_USER[$1]}@${HOST[$1]}"
	case $(< "$WORK/stderr") in
	*'Host key verification failed'*) echo "; check and accept the host's key with ssh $login" ;;
	*'Permission denied ('*) echo "; install your key with ssh-copy-id $login" ;;
	esac
}

# probe SLOT DIR: records the host's facts, or prints the error and returns 1. DIR is empty if the node has not
# been created yet.
probe() {
	local slot=$1 name=- before after listeners
	[[ -z $2 ]] || ! has_cluster || name=$(data_name "$slot" "$2")
	read -ra listeners <<< "$(listeners_of "$slot")"
	# Connect first, so that the ssh handshake does not blur the clock measurement.
	as_root "$slot" "$SSH_TIMEOUT_S" true 2> "$WORK/stderr" || {
		echo "cannot run commands as root over ssh: $(tail -n 1 "$WORK/stderr" | sed 's/[.\r]*$//')$(ssh_remedy "$slot")"
		return 1
	}
	before=$(now_ms)
	run_remote "$slot" "$SSH_TIMEOUT_S" probe "$(service_of "$slot")" "${DATA[slot]-/}" "$name" "${listeners[@]}" \
		> "$WORK/facts" 2> "$WORK/stderr" || { echo "probe failed: $(tail -n 1 "$WORK/stderr")"; return 1; }
	after=$(now_ms)
	record_facts "$slot" < "$WORK/facts"
	record_clock_skew "$slot" "$before" "$after"
}

# check_host SLOT DIR: prints every preflight failure to stderr, and returns 1 if there was any.
check_host() {
	probe "$1" "$2" > "$WORK/problems" || { echo "$(name_of "$1"): $(cat "$WORK/problems")" >&2; return 1; }
	inspect_single_node "$1"
	check_facts "$1" "$2"
}

# inspect_single_node SLOT: records why a fresh member must not replace the host's single node. Only a binary can read
# its log, and the host may have none, so this runs a temporary copy of BINARY.
inspect_single_node() {
	local single problem
	single=$(fact "$1" single)
	FACT[$1.single_problem]=''
	[[ -n $single && $(fact "$1" data) == none && -x ${BINARY-} ]] || return 0
	local run='file=$(mktemp -p /opt) || exit; cat > "$file" && chmod 700 "$file" && "$file" cluster check-replaceable "$@"; '
	run+='code=$?; rm "$file"; exit $code'
	problem=$(with_input "$1" "$COPY_TIMEOUT_S" bash -c "$run" check "$single" "$(cluster_id)" < "$BINARY" 2>&1) && return
	problem=${problem##*$'\n'}
	[[ $problem == 'ticketing: '* ]] || problem="cannot check the single node in $single for rooms and live leases: $problem"
	FACT[$1.single_problem]=${problem#ticketing: }
}

# check_facts SLOT DIR: like `check_host`, for a host that has been probed.
check_facts() {
	local problem
	preflight "$1" "$(cluster_id)" "$(placed "$2")" > "$WORK/problems"
	while IFS= read -r problem; do echo "$(name_of "$1"): $problem" >&2; done < "$WORK/problems"
	[[ ! -s $WORK/problems ]]
}

# probe_or_skip SLOT: marks the slot as SKIPPED, and returns 1, if its host is unreachable or its node is lost.
probe_or_skip() {
	local dir state=unreachable
	dir=$(slot_dir "$1")
	if probe "$1" "$dir" > "$WORK/problems"; then
		state=lost
		loss_reason "$1" "$(placed "$dir")" > "$WORK/problems"
	fi
	[[ -s $WORK/problems ]] || return 0
	echo "$(name_of "$1") is skipped: $(cat "$WORK/problems")" >&2
	SKIPPED[$1]=$state
	return 1
}

# Prints the slots that are not SKIPPED.
active_slots() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do [[ -n ${SKIPPED[slot]-} ]] || echo "$slot"; done
}

require_majority_of_hosts() {
	((2 * ${#SKIPPED[@]} < NODES)) || {
		echo "refused: a majority of the nodes must be reachable and intact; nothing was changed. $MAJORITY_DOWN" >&2; exit 1; }
}

# Checks all hosts before failing, so that one run reports every problem. Skips a dead minority, which must not keep
# new tokens, certificates or binaries from the other nodes.
check_hosts() {
	local slot dir refused=0
	for ((slot = 0; slot < NODES; slot++)); do
		dir=$(slot_dir "$slot")
		if [[ $(placed "$dir") -eq 0 ]]; then
			check_host "$slot" "$dir" || refused=1
		elif probe_or_skip "$slot"; then
			check_facts "$slot" "$dir" || refused=1
		fi
	done
	check_gateway_hosts || refused=1
	[[ $refused -eq 0 ]] || { echo 'refused: nothing was changed on any host' >&2; return 1; }
	require_majority_of_hosts
}
