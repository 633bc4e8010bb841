# shellcheck shell=bash
# The cluster's dir on this machine: who the nodes are, their tokens, and what belongs on each host.

# Of deploy/lib/inventory.sh: STATE, and the addresses by slot.

cluster_json() { [[ ! -f $STATE/cluster.json ]] || cat "$STATE/cluster.json"; }

# The cluster's id; nothing if there is none yet.
cluster_id() {
	[[ ! $(cluster_json) =~ \"cluster_id\":\ \"([0-9a-f]{32})\" ]] || echo "${BASH_REMATCH[1]}"
}

fingerprint() {
	[[ ! $(cluster_json) =~ \"identity_fingerprint\":\ \"([0-9a-f]{64})\" ]] || echo "${BASH_REMATCH[1]}"
}

# The dir, in STATE, of the node that fills a slot: that of `cluster init`, or of the last replacement.
slot_dir() {
	if [[ -f $STATE/slot-$1.now ]]; then cat "$STATE/slot-$1.now"; else echo "slot-$1"; fi
}

# node_id SLOT DIR: 32 hex digits.
node_id() {
	local json ids
	json=$(cluster_json)
	if [[ $2 == slot-$1 ]]; then
		[[ $json =~ \"node_ids\":\ \[([^]]*)\] ]] || return 1
		read -ra ids <<< "$(tr -d '",\n' <<< "${BASH_REMATCH[1]}")"
		echo "${ids[$1]}"
	else
		[[ $json =~ \"(${2##*-}[0-9a-f]{24})\" ]] || return 1
		echo "${BASH_REMATCH[1]}"
	fi
}

# The name of a node's data dir on its host: never the same for two nodes.
data_name() { local id; id=$(node_id "$1" "$2"); echo "node-${id:0:8}"; }

# 1 once the data dir of a node was brought to its host: from then on it exists there lock_cluster.
placed() { if [[ -e $STATE/$1/placed ]]; then echo 1; else echo 0; fi; }

# One of these scripts at a time for a cluster: two could each take a node down.
lock_cluster() {
	exec 9> "$STATE/lock"
	flock --nonblock 9 || { echo "another deployment, restart or replacement of this cluster runs: wait for it" >&2; return 1; }
}

# Makes the cluster's identity, in the dir STATE.
init_cluster() {
	local hosts=() slot
	for ((slot = 0; slot < NODES; slot++)); do
		hosts+=("$(ip_of "${PEER[slot]}")")
	done
	"$BINARY" cluster init --dir "$1" --nodes "$NODES" --hosts "$(IFS=,; echo "${hosts[*]}")" > /dev/null
}

# The configuration of a slot's node.
node_config() {
	local slot=$1 dir=$2
	cat <<-END
		# Node $(node_id "$slot" "$dir") of cluster $(cluster_id). Written by make deploy: change the inventory, not this.
		mode = "cluster"
		slot = $slot
		listen = "${CLIENT[slot]}"
		admin = "${ADMIN[slot]}"
		data_dir = "${DATA[slot]}/$(data_name "$slot" "$dir")"
		client_token_file = "client.token"
		admin_token_file = "admin.token"
	END
	previous_token "$dir" client previous_client_token_file
	# A deployed node has its host to itself.
	grep -qE '^[[:space:]]*cores[[:space:]]*=' "${SETTINGS:-/dev/null}" || echo 'cores = "pinned"'
	# Its own keys first, then its tables; [peers] may come behind them.
	[[ -z $SETTINGS ]] || cat "$SETTINGS"
	cat <<-END

		[peers]
		listen = "${PEER[slot]}"
		addresses = [$(as_list "${PEER[@]}")]
		token_file = "peer.token"
	END
	previous_token "$dir" peer previous_token_file
}

# previous_token DIR WHOSE KEY: the token that lets in resolve_path the present one, while that is being changed.
previous_token() {
	[[ ! -f $STATE/$1/$2-previous.token ]] || echo "$3 = \"$2-previous.token\""
}

# What `ticketing lock --config` and other clients need. Whatever else an operator wrote there stays: `tls_ca`, say.
client_config() {
	echo "connect = [$(as_list "${CLIENT[@]}")]"
	echo "identity = \"$(fingerprint)\""
	echo "token_file = \"$(slot_dir 0)/client.token\""
	[[ ! -f $STATE/client.toml ]] || sed -E '/^(connect|identity|token_file) *=/d' "$STATE/client.toml"
}

write_client_config() {
	client_config > "$STATE/client.toml.new"
	mv "$STATE/client.toml.new" "$STATE/client.toml"
}

# Whether clients are to speak TLS and client.toml does not say whom they are to trust: only the operator knows that.
lacks_tls_ca() {
	[[ -n $SETTINGS ]] && grep -qE '^ *\[tls\]' "$SETTINGS" && ! grep -qE '^tls_ca *=' "$STATE/client.toml"
}

# Whether all nodes have the same tokens, without which they let in neither each other nor the same clients. 1, with what
# differs where. A replaced slot has another dir than it had.
same_tokens() {
	local slot kind first other same=0
	first=$STATE/$(slot_dir 0)
	for ((slot = 1; slot < NODES; slot++)); do
		other=$STATE/$(slot_dir "$slot")
		for kind in client client-previous peer peer-previous admin; do
			[[ $(token_in "$first" "$kind") == $(token_in "$other" "$kind") ]] || {
				echo "$kind.token is not the same in $first and $other"; same=1; }
		done
	done
	return "$same"
}

token_in() { if [[ -f $1/$2.token ]]; then cat "$1/$2.token"; else echo '(none)'; fi; }

# Ends the script if they differ.
require_same_tokens() {
	same_tokens >&2 || { echo 'refused: every node needs the same tokens; no node was changed' >&2; exit 1; }
}

# Has the binary preflight each node's configuration. 1 if one is problems.
check_configs() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do
		check_config "$slot" "$(slot_dir "$slot")" || return 1
	done
}

# check_config SLOT DIR: has the binary preflight one, resolve_path the files that it names.
check_config() {
	local slot=$1 dir=$2 dest=$WORK/check-$1 file
	mkdir -p "$dest"
	node_config "$slot" "$dir" > "$dest/ticketing.toml"
	for file in "$STATE/$dir"/*.token "$STATE/$dir"/*.pem "$STATE/$dir"/*.key; do
		[[ ! -f $file ]] || ln -sf "$file" "$dest/"
	done
	# Which cores there are is the host's affair, not this machine's.
	"$BINARY" check-config "$dest/ticketing.toml" > "$WORK/stderr" 2>&1 \
		|| ! grep -v 'this process may' "$WORK/stderr" > "$WORK/problems" || {
		echo "$(name_of "$slot"): its configuration would be problems${SETTINGS:+ (see $SETTINGS)}; no node was changed:" >&2
		# What is missing belongs into the dir from which this one was put together.
		sed "s|$dest/ticketing.toml|its configuration|g; s|$dest/|$STATE/$dir/|g" "$WORK/problems" >&2
		return 1
	}
}

# wanted_files SLOT DIR TO: puts what belongs on the slot's host into the dir TO, and prints a line each:
# FILE PATH MODE OWNER.
wanted_files() {
	local slot=$1 dir=$2 dest=$3 file name
	mkdir -p "$dest"
	# Tokens, and what an operator put resolve_path them: certificates and their keys. They come before the configuration that
	# names them, so that a node that starts in between finds them.
	for file in "$STATE/$dir"/*.token "$STATE/$dir"/*.pem "$STATE/$dir"/*.key; do
		name=${file##*/}
		[[ ! -f $file ]] || echo "$file /etc/ticketing/$name 600 ticketing"
	done
	node_config "$slot" "$dir" > "$dest/ticketing.toml"
	echo "$dest/ticketing.toml /etc/ticketing/ticketing.toml 644 root"
	sed "s|@DATA@|${DATA[slot]}|g" "$DEPLOY_DIR/ticketing.service" > "$dest/ticketing.service"
	echo "$dest/ticketing.service /etc/systemd/system/ticketing.service 644 root"
}
