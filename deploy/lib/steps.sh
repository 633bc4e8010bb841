# shellcheck shell=bash
# Executes a plan. Every step is safe to retry after an interrupted run.

# `sync_host` sets CHANGED if a host needed any change, and RESTART_NEEDED if a running node must restart for it.
CHANGED=0 RESTART_NEEDED=0
# The slots whose nodes must reload their tokens and certificates.
RELOAD_SLOTS=()

# sync_host SLOT DIR [STEPS]: runs and prints the host's plan, or only prints it if DRY_RUN is set. STEPS, such as
# `file|remove`, limits it. DIR is the node's subdirectory of STATE. Call `reload_nodes` after the last host.
sync_host() {
	local slot=$1 dir=$2 only=${3-} words line
	wanted_files "$slot" "$dir" "$WORK/$slot" > "$WORK/wanted"
	plan "$slot" "$(placed "$dir")" "$VERSION" "$BINARY" < "$WORK/wanted" > "$WORK/steps"
	if [[ -z ${DRY_RUN-} ]] && grep -qx reread "$WORK/steps"; then
		CURRENT_STEP="$(name_of "$slot"): mark a reload as pending"
		as_root "$slot" "$SSH_TIMEOUT_S" touch "$RELOAD_MARKER"
	fi
	while read -ra words <&3; do
		[[ -z $only || ${words[0]} =~ ^($only|reread)$ ]] || continue
		CHANGED=1
		line=$(describe "${words[@]}")
		[[ -z ${DRY_RUN-} ]] || { echo "$(name_of "$slot"): would $line"; continue; }
		[[ ${words[0]} != reread ]] || { RELOAD_SLOTS+=("$slot"); continue; }
		CURRENT_STEP="$(name_of "$slot"): $line"
		step "$slot" "$dir" "$BINARY" "${words[@]}"
		CURRENT_STEP=''
		echo "$(name_of "$slot"): $line"
		! needs_restart "$slot" "${words[@]}" || RESTART_NEEDED=1
	done 3< "$WORK/steps"
	CURRENT_STEP=''
}

# needs_restart SLOT STEP...: true if the node is running and the step takes effect only after a restart.
needs_restart() {
	[[ $2 == file && $(fact "$1" active) == active ]] && ! is_reloadable "$4" || return 1
	[[ $4 != */ticketing.toml ]] || [[ $(settings_sum < "$3") != "$(fact "$1" settings)" ]]
}

# Call only once all hosts have the new files: two nodes can connect only if both know the token.
reload_nodes() {
	local slot
	for slot in "${RELOAD_SLOTS[@]}"; do
		CURRENT_STEP="$(name_of "$slot"): $(describe reread)"
		as_root "$slot" "$SSH_TIMEOUT_S" systemctl reload ticketing.service
		as_root "$slot" "$SSH_TIMEOUT_S" rm -f "$RELOAD_MARKER"
		echo "$CURRENT_STEP"
	done
	RELOAD_SLOTS=() CURRENT_STEP=''
}

# step SLOT DIR BINARY STEP...
step() {
	local slot=$1 dir=$2 binary=$3
	shift 3
	case $1 in
		user | link) run_remote "$slot" "$SSH_TIMEOUT_S" host "$@" ;;
		binary) copy_binary "$slot" "$2" "$binary" ;;
		use)
			run_remote "$slot" "$SSH_TIMEOUT_S" host "$@"
			FACT[$slot.current]=versions/$2
			;;
		file)
			as_root "$slot" "$SSH_TIMEOUT_S" mkdir -p -m 755 "$(dirname "$3")"
			put "$slot" "$2" "$3" "$4" "$5"
			;;
		remove) as_root "$slot" "$SSH_TIMEOUT_S" rm -f "$2" ;;
		reload) as_root "$slot" "$SSH_TIMEOUT_S" systemctl daemon-reload ;;
		data) upload_data "$slot" "$dir" ;;
		remove_local_data) remove_local_data "$dir" ;;
		enable) as_root "$slot" "$SSH_TIMEOUT_S" systemctl enable --quiet "$(service_of "$slot").service" ;;
		start)
			! start_blockers "$slot" /opt/ticketing/current/ticketing | grep . >&2 || return 1
			# The node reads its tokens and certificates at startup, so clear any request to reload them.
			as_root "$slot" "$SSH_TIMEOUT_S" rm -f "$RELOAD_MARKER"
			as_root "$slot" "$SSH_TIMEOUT_S" systemctl start ticketing.service
			;;
	esac
}

# start_blockers SLOT BINARY: prints why the service would not start with that binary on the host.
start_blockers() {
	local output code=0
	output=$(as_root "$1" "$SSH_TIMEOUT_S" "$2" check-config /etc/ticketing/ticketing.toml 2>&1) || code=$?
	# The exit codes of `serve`. With any other, the check has no verdict.
	case $code in
		"$EXIT_USAGE") printf '%s\n' "$output" 'correct the files with make deploy' ;;
		[12][0-9]) echo "$output" ;;
	esac
}

# copy_binary SLOT VERSION BINARY
copy_binary() {
	as_root "$1" "$SSH_TIMEOUT_S" install -d /opt/ticketing "$VERSIONS" "$VERSIONS/$2"
	put "$1" "$3" "$VERSIONS/$2/ticketing" 755 root
	as_root "$1" "$SSH_TIMEOUT_S" "$VERSIONS/$2/ticketing" --version > /dev/null && return
	as_root "$1" "$SSH_TIMEOUT_S" rm -r "$VERSIONS/$2"
	echo "$(name_of "$1"): the binary does not run on this host; use a build for its architecture and glibc version" >&2
	return 1
}

# copy_from_peer SLOT VERSION: copies a missing binary from another host. The hosts must have been probed.
copy_from_peer() {
	local slot=$1 version=$2 from path=$VERSIONS/$2/ticketing
	[[ -z $(fact "$slot" "file $path") ]] || return 0
	for ((from = 0; from < NODES; from++)); do
		[[ $from != "$slot" && -n $(fact "$from" "file $path") ]] || continue
		as_root "$from" "$COPY_TIMEOUT_S" cat "$path" > "$WORK/$version"
		copy_binary "$slot" "$version" "$WORK/$version"
		echo "$(name_of "$slot"): copy the binary $version from $(name_of "$from")"
		return
	done
	echo "$(name_of "$slot") needs the binary $version, but no host has it; install it with make upgrade BINARY=PATH" >&2
	return 1
}

# Two copies of a data directory must never both be started. The upload is staged under a temporary name and
# renamed atomically, and the local copy is removed before the node starts.
upload_data() {
	local slot=$1 dir=$2 name file
	name=$(data_name "$slot" "$dir")
	[[ -d $STATE/$dir/data ]] || {
		echo "$STATE/$dir/data exists neither locally nor on $(name_of "$slot"); run make replace-node SLOT=$slot HOST=..." >&2; return 1; }
	run_remote "$slot" "$SSH_TIMEOUT_S" host stage_data "${DATA[slot]}" "$name"
	while IFS= read -r file; do
		put "$slot" "$STATE/$dir/data/$file" "${DATA[slot]}/incoming-$name/$file" 600 ticketing
	done < <(cd "$STATE/$dir/data" && find . -type f | sort)
	run_remote "$slot" "$SSH_TIMEOUT_S" host commit_data "${DATA[slot]}" "$name"
	remove_local_data "$dir"
}

remove_local_data() {
	: > "$STATE/$1/placed"
	sync "$STATE/$1/placed" "$STATE/$1"
	rm -rf "${STATE:?}/$1/data"
}
