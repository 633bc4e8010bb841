# shellcheck shell=bash
# Checks the facts from remote/probe.sh against the host requirements, without contacting the host.

# The facts of all hosts, keyed by SLOT.NAME.
declare -gA FACT=()

PURGE_ADVICE='run apt-get purge ticketing, which stops its services and deletes their configs and admin.token, but not the data'

# With default settings, the log, snapshots and disk reserve take up to about 900 MiB.
DATA_MIN_MIB=2048
BINARY_MIN_MIB=256
# Each client connection takes one file descriptor.
OPEN_FILES_MIN=16384
# How far a host's clock may differ from this machine's.
CLOCK_SKEW_MAX_MS=1000

# record_facts SLOT: reads the output of remote/probe.sh from stdin.
record_facts() {
	local line
	for line in "${!FACT[@]}"; do [[ $line != "$1.file "* ]] || unset 'FACT[$line]'; done
	while IFS= read -r line; do FACT[$1.${line%%=*}]=${line#*=}; done
}

fact() { echo "${FACT[$1.$2]-}"; }

# record_clock_skew SLOT BEFORE_MS AFTER_MS: records a lower bound on the skew, given the local times before and
# after the probe.
record_clock_skew() {
	local reported skew=0
	reported=$(fact "$1" clock_ms)
	[[ $reported -ge $2 ]] || skew=$((reported - $2))
	[[ $reported -le $3 ]] || skew=$((reported - $3))
	FACT[$1.clock_skew_ms]=$skew
}

# preflight SLOT CLUSTER_ID PLACED: prints one line per problem. PLACED is 1 if the node's data directory has
# already been moved to the host.
preflight() {
	local slot=$1
	[[ $(fact "$slot" systemd) == yes ]] || echo 'systemd is not running; it is needed to manage the node'
	case $(fact "$slot" io_uring_disabled) in
		1 | 2) echo 'io_uring is disabled; run sysctl -w kernel.io_uring_disabled=0 and persist it in /etc/sysctl.d' ;;
	esac
	(($(fact "$slot" open_files) >= OPEN_FILES_MIN)) \
		|| echo "the open file limit is $(fact "$slot" open_files), below $OPEN_FILES_MIN; run sysctl -w fs.nr_open=1048576"
	case $(fact "$slot" file_system) in
		ext2/ext3 | xfs) ;;
		*) echo "${DATA[slot]} is on $(fact "$slot" file_system); use ext4 or XFS, which guarantee preallocated space" ;;
	esac
	if [[ $(fact "$slot" data) == none ]] && (($(fact "$slot" free_mib) < DATA_MIN_MIB)); then
		echo "${DATA[slot]} has only $(fact "$slot" free_mib) MiB free; a node needs $DATA_MIN_MIB; free some, or set data="
	fi
	(($(fact "$slot" binary_free_mib) >= BINARY_MIN_MIB)) \
		|| echo "/opt has only $(fact "$slot" binary_free_mib) MiB free; binaries need $BINARY_MIN_MIB; free some"
	local skew
	skew=$(fact "$slot" clock_skew_ms)
	((${skew#-} <= CLOCK_SKEW_MAX_MS)) || echo "the clock differs from this machine's by $skew ms; synchronize both with NTP"
	preflight_listeners "$slot"
	preflight_data "$slot" "$2" "$3"
}

# preflight_gateway INDEX FINGERPRINT: like `preflight`.
preflight_gateway() {
	[[ $(fact "$1" systemd) == yes ]] || echo 'systemd is not running; it is needed to manage the gateway'
	[[ -n $(fact "$1" curl) ]] || echo 'curl is missing; install it, because it checks that the gateway is ready'
	[[ -n $(fact "$1" tar) ]] || echo 'tar is missing; install it, because it unpacks the proxy configs'
	[[ -z $(fact "$1" options_file) ]] || echo "a deployed gateway ignores the OPTIONS in $(fact "$1" options_file);" \
		'move those flags to its line in the inventory, as in example.inventory'
	(($(fact "$1" binary_free_mib) >= BINARY_MIN_MIB)) \
		|| echo "/opt has only $(fact "$1" binary_free_mib) MiB free; binaries need $BINARY_MIN_MIB; free some"
	[[ $(fact "$1" package) =~ ^(not-installed)?$ ]] || echo "the Debian package manages this host; $PURGE_ADVICE"
	[[ $(fact "$1" identity) =~ ^($2)?$ ]] || echo 'the host has a gateway of another cluster;' \
		'run systemctl disable --now ticketing-gateway and move /etc/ticketing-gateway aside'
	preflight_listeners "$1"
}

preflight_listeners() {
	local kind address
	while IFS='=' read -r kind address; do
		# A node's addresses are also dialed, so only a gateway may use the wildcard.
		[[ $(fact "$1" "address_$kind") != no ]] || { is_gateway "$1" && [[ $address == 0.0.0.0:* ]]; } \
			|| echo "$address is not an address of this host; set $kind="
		[[ $(fact "$1" "port_$kind") != taken ]] \
			|| echo "the $kind address $address is in use by another process; stop it, or set $kind="
	done < <(listeners_of "$1" | tr ' ' '\n')
}

# is_lost SLOT PLACED: true if the node can never run again.
is_lost() { [[ -n $(loss_reason "$1" "$2") ]]; }

# Checks that any node already on the host belongs to this cluster and slot, and can still run.
preflight_data() {
	local slot=$1 cluster_id=$2 placed=$3 reported
	reported=$(fact "$slot" cluster)
	# This comes first, because the other remedies would remove the single node's config.
	if [[ -n $(fact "$slot" single_problem) ]]; then
		fact "$slot" single_problem
		return
	fi
	if [[ ! $(fact "$slot" package) =~ ^(not-installed)?$ ]]; then
		echo "the Debian package manages the node on this host; $PURGE_ADVICE"
		return
	fi
	[[ -z $(fact "$slot" other_command) ]] \
		|| echo "$(fact "$slot" other_command) would hide the deployed binary; remove it, and any other file of the archive"
	if [[ -n $reported && $reported != "$cluster_id" ]]; then
		echo "the host has a node of another cluster ($reported); restore that cluster's state directory, or" \
			'run systemctl disable --now ticketing and move /etc/ticketing aside'
		return
	fi
	# It would keep the ports, and the new node would never be started.
	[[ -n $reported || $(fact "$slot" active):$(fact "$slot" data) != active:none ]] \
		|| echo 'the host still runs an earlier node; run systemctl disable --now ticketing'
	local other node
	node=$(fact "$slot" node)
	for ((other = 0; other < NODES; other++)); do
		[[ $other -eq $slot || -z $node || $node != "$(node_id "$other" "$(slot_dir "$other")")" ]] \
			|| echo "the host already has the node of slot $other; list the hosts in slot order, one node per host"
	done
	loss_reason "$slot" "$placed"
}

# loss_reason SLOT PLACED: if the node can never run again, prints the reason and the remedy.
loss_reason() {
	local slot=$1
	case $(fact "$slot" data):$2 in
		retired:*) echo "the node is retired (see its log); run make replace-node SLOT=$slot HOST=..." ;;
		damaged:*) echo "the data is damaged and must not be reused; run make replace-node SLOT=$slot HOST=..." ;;
		memory_lost:*) echo "the host crashed while the log was in memory only; run make replace-node SLOT=$slot HOST=..." ;;
		no_identity:*) echo "the node's directory in ${DATA[slot]} has no identity file; keep it and run make replace-node SLOT=$slot HOST=..." ;;
		none:1) echo "the data directory is missing and must not be recreated; mount its disk, or run make replace-node SLOT=$slot HOST=..." ;;
	esac
}
