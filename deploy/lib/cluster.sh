# shellcheck shell=bash
# The local state directory ($STATE): node identities, tokens, and the files to install on each host.

# STATE and the per-slot addresses come from inventory.sh.

has_cluster() { [[ -f $STATE/cluster.json ]]; }

# cluster_field FILTER: prints nothing if the cluster has not been created yet.
cluster_field() { ! has_cluster || jq --exit-status --raw-output "$1" "$STATE/cluster.json"; }

cluster_id() { cluster_field .cluster_id; }

# The subdirectory of STATE for the slot's current node. It changes when the node is replaced.
slot_dir() {
	if [[ -f $STATE/slot-$1.now ]]; then cat "$STATE/slot-$1.now"; else echo "slot-$1"; fi
}

# node_id SLOT DIR: prints the node's id as 32 hex digits.
node_id() {
	if [[ $2 == slot-$1 ]]; then
		cluster_field ".node_ids[$1]"
	else
		cluster_field ".added[].node_id | select(startswith(\"${2##*-}\"))"
	fi
}

# The name of a node's data directory on its host, unique per node.
data_name() { local id; id=$(node_id "$1" "$2"); echo "node-${id:0:8}"; }

# Prints 1 once the node's data directory has been moved to its host, otherwise 0.
placed() { if [[ -e $STATE/$1/placed ]]; then echo 1; else echo 0; fi; }

# Exits unless the cluster exists, and has as many nodes as the inventory.
require_cluster() {
	local size
	has_cluster || { echo "no cluster in $STATE; restore that directory, or run make deploy to create a cluster" >&2; exit 1; }
	size=$(cluster_field '.node_ids | length') || true
	((size > 0)) || { echo "$STATE/cluster.json is damaged; restore it from a backup" >&2; exit 1; }
	((size == NODES)) || {
		echo "refused: the inventory lists $NODES nodes, but the cluster has $size and cannot change its size;" \
			'see docs/guide/maintenance.md#move-to-a-new-cluster' >&2; exit 1; }
}

# Exits if the state directory has a node or a client of another cluster, whose secrets would be installed or replaced.
require_own_files() { "$BINARY" cluster fingerprint --dir "$STATE" > /dev/null || exit 1; }

# Prevents concurrent runs, which could each take a node down and lose the quorum.
lock_cluster() {
	exec 9> "$STATE/lock"
	flock --nonblock 9 || { echo "another deployment, restart or replacement of this cluster is running; wait for it to finish" >&2; return 1; }
}

# init_cluster DIR: generates the cluster's identity, tokens and data directories.
init_cluster() {
	local hosts=() flags=(--allow-cleartext) slot
	! manages_tls || flags=(--tls)
	for ((slot = 0; slot < NODES; slot++)); do
		hosts+=("$(host_of "${PEER[slot]}")")
	done
	"$BINARY" cluster init --dir "$1" --nodes "$NODES" "${flags[@]}" --hosts "$(IFS=,; echo "${hosts[*]}")" > /dev/null
}

# True if the nodes use certificates from the cluster's own CA, instead of the operator's or none.
manages_tls() { [[ $TLS == on ]] && ! grep -qE '^[[:space:]]*\[ *(peers\.)?tls *\]' "${SETTINGS:-/dev/null}"; }

has_client_tls() { manages_tls || grep -qE '^[[:space:]]*\[ *tls *\]' "${SETTINGS:-/dev/null}"; }

# In a dry run, switches to a copy of the state directory, which may then be changed.
protect_state() {
	[[ -n ${DRY_RUN-} && $STATE != "$WORK/cluster" ]] || return 0
	cp -a "$STATE/." "$WORK/cluster"
	STATE=$WORK/cluster
}

# certify SLOT DIR: issues a certificate if one of the node's hosts has changed since the last one.
certify() {
	local hosts
	manages_tls || return 0
	hosts=$({ host_of "${CLIENT[$1]}"; host_of "${PEER[$1]}"; host_of "${ADMIN[$1]}"; } \
		| grep -vxE '0\.0\.0\.0|::' | uniq | paste -sd ,)
	! grep -qsxF "$hosts" "$STATE/$2/certified-hosts" || return 0
	[[ -f $STATE/ca.pem ]] || {
		echo "this cluster has no CA; add \"tls off\" to the inventory, or turn TLS on as in docs/reference/deployment.md" >&2; return 1; }
	protect_state
	"$BINARY" cluster renew-certs --dir "$STATE" --node "$2" --hosts "$hosts" > /dev/null
	# The command normalizes the hosts. Record them as the inventory spells them, for the comparison above.
	echo "$hosts" > "$STATE/$2/certified-hosts"
}

# node_config SLOT DIR: prints the node's config file. remote/probe.sh parses its first line.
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
		read_token_file = "read.token"
	END
	previous_token "$dir" client previous_client_token_file
	[[ ! -f $STATE/$dir/credentials.toml ]] || default_setting credentials_file '"credentials.toml"'
	# Pin the executors by default, because a deployed node has its host to itself.
	default_setting cores '"pinned"'
	has_inherited_open_reads "$dir" || default_setting require_read_token true
	[[ $TLS == on ]] || default_setting allow_cleartext true
	! has_client_tls || default_setting admin_tls true
	# Top-level keys in the settings file must precede every table, including [peers].
	[[ -z $SETTINGS ]] || cat "$SETTINGS"
	cat <<-END

		[peers]
		listen = "${PEER[slot]}"
		addresses = [$(as_list "${PEER[@]}")]
		token_file = "peer.token"
	END
	previous_token "$dir" peer previous_token_file
	! manages_tls || cat <<-END

		[tls]
		certificate_file = "node.pem"
		key_file = "node.key"

		[peers.tls]
		certificate_file = "node.pem"
		key_file = "node.key"
		authority_file = "ca.pem"
		mutual = true
	END
}

# has_inherited_open_reads DIR: true if the cluster grew from a node whose local scrapers needed no token.
has_inherited_open_reads() {
	local config=$STATE/$1/ticketing.toml
	[[ -f $config && -n $(cluster_field '.grown_from // ""') ]] && ! grep -q '^require_read_token *= *true' "$config"
}

# default_setting KEY VALUE: prints the setting, unless the operator's settings have it.
default_setting() { grep -qE "^[[:space:]]*$1[[:space:]]*=" "${SETTINGS:-/dev/null}" || echo "$1 = $2"; }

# previous_token DIR KIND KEY: during a token rotation, prints the setting that keeps the old token valid.
previous_token() {
	[[ ! -f $STATE/$1/$2-previous.token ]] || echo "$3 = \"$2-previous.token\""
}

# client_config FILE: prints an updated client.toml, preserving lines that the operator added, such as `tls_ca`.
client_config() {
	echo "connect = [$(as_list "${CLIENT[@]}")]"
	echo "identity = \"$(cluster_field .identity_fingerprint)\""
	echo 'token_file = "client.token"'
	local generated='(connect|identity|token_file) *='
	has_client_tls || generated+='|tls_ca *='
	[[ ! -f $1 ]] || sed -E "/^($generated)/d" "$1"
	grep -qsE '^resume *=' "$1" || echo 'resume = true'
	! manages_tls || grep -qsE '^tls_ca *=' "$1" || echo 'tls_ca = "ca.pem"'
}

# write_client_config [SLOT]: updates the addresses, and the tokens from SLOT, in `client` and each `client-NAME`.
write_client_config() {
	local dir name token
	mkdir -p "$STATE/client"
	for dir in "$STATE/client" "$STATE"/client-*; do
		[[ -d $dir ]] || continue
		name=${dir##*/}
		token=$STATE/$(slot_dir "${1:-0}")/${name/#client-/credential-}.token
		[[ ! -f $token ]] || install -C -m 600 "$token" "$dir/client.token"
		client_config "$dir/client.toml" > "$dir/client.toml.new"
		mv "$dir/client.toml.new" "$dir/client.toml"
	done
}

# True if clients need TLS but client.toml names no CA. Only the operator can supply one.
lacks_tls_ca() {
	[[ -n $SETTINGS ]] && grep -qE '^ *\[tls\]' "$SETTINGS" && ! grep -qE '^tls_ca *=' "$STATE/client/client.toml"
}

# same_tokens [EXCEPT]: prints each token or credentials file that differs between the current nodes, ignoring the
# one in slot EXCEPT. Returns 1 if any does.
same_tokens() {
	local slot name first='' other same=0
	for ((slot = 0; slot < NODES; slot++)); do
		[[ $slot != "${1-}" ]] || continue
		other=$STATE/$(slot_dir "$slot")
		first=${first:-$other}
		while read -r name; do
			[[ $(contents_of "$first/$name") == "$(contents_of "$other/$name")" ]] || {
				echo "$name differs between $first and $other"; same=1; }
		done < <(basename -a "$first"/*.token "$other"/*.token credentials.toml | sort -u)
	done
	return "$same"
}

contents_of() { if [[ -f $1 ]]; then cat "$1"; else echo '(none)'; fi; }

require_same_tokens() {
	same_tokens "${1-}" >&2 || {
		echo 'refused: no node was changed; copy the right version of each file to all these directories' >&2; exit 1; }
}

check_configs() {
	local slot
	for slot in $(active_slots); do
		check_config "$slot" "$(slot_dir "$slot")" || return 1
	done
}

# check_config SLOT DIR: runs `ticketing check-config` on the node's config and the files it refers to.
check_config() {
	local slot=$1 dir=$2 dest=$WORK/check-$1 file
	mkdir -p "$dest"
	node_config "$slot" "$dir" > "$dest/ticketing.toml"
	for file in "$STATE/$dir"/{*.token,*.pem,*.key,credentials.toml}; do
		[[ ! -f $file ]] || ln -sf "$file" "$dest/"
	done
	"$BINARY" check-config --file-only "$dest/ticketing.toml" > "$WORK/problems" 2>&1 || {
		echo "$(name_of "$slot"): invalid config${SETTINGS:+ (see $SETTINGS)}; no node was changed:" >&2
		# Report paths in the state directory, where the operator has to put any missing file.
		sed "s|$dest/ticketing.toml|its configuration|g; s|$dest/|$STATE/$dir/|g" "$WORK/problems" >&2
		return 1
	}
	sed -n "s|$dest/|$STATE/$dir/|g; s|^ticketing: warning|$(name_of "$slot"): warning|p" "$WORK/stderr" >&2
}

# mount_units PATH: prints systemd's names for the mounts at PATH and its parents.
mount_units() {
	local parts part name='' units=()
	IFS=/ read -ra parts <<< "${1#/}"
	for part in "${parts[@]}"; do
		name+=${name:+-}${part//-/'\x2d'}
		units+=("${name/#./'\x2e'}.mount")
	done
	echo "${units[*]}"
}

# wanted_files SLOT DIR DEST: prints `FILE PATH MODE OWNER` for each file that the host needs. Generated files are
# written to DEST.
wanted_files() {
	local slot=$1 dir=$2 dest=$3 file name
	mkdir -p "$dest"
	# Install tokens, certificates and keys before the config that refers to them, in case the node restarts in
	# between.
	for file in "$STATE/$dir"/{*.token,*.pem,*.key,credentials.toml}; do
		name=${file##*/}
		[[ ! -f $file ]] || echo "$file /etc/ticketing/$name 600 ticketing"
	done
	node_config "$slot" "$dir" > "$dest/ticketing.toml"
	echo "$dest/ticketing.toml /etc/ticketing/ticketing.toml 644 root"
	sed -e '/^# Lets the node/,/^ReadWritePaths/d' -e "s|=var.mount .*|=$(mount_units "${DATA[slot]}" | sed 's/\\/&&/g')|" \
		-e "s|=-/var/lib/ticketing|=-${DATA[slot]}|; s|=/usr/bin/ticketing|=/opt/ticketing/current/ticketing|" \
		"$DEPLOY_DIR/ticketing.service" > "$dest/ticketing.service"
	echo "$dest/ticketing.service /etc/systemd/system/ticketing.service 644 root"
}
