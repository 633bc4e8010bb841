# shellcheck shell=bash
# The steps of a plan, carried out. Each can be done again after a run that was cut short.

# Whether `sync_host` had anything to do, and whether a node runs that does not know its new settings yet.
CHANGED=0 RESTART_NEEDED=0
# The slots whose nodes are to read their tokens and certificates again.
RELOAD_SLOTS=()

# sync_host SLOT DIR [STEP]: does, and says, what the slot's host lacks, or says it if DRY_RUN is set; with STEP, only
# steps of that name. DIR is the node's, in the cluster's dir on this machine. `reload_nodes` comes behind the last.
sync_host() {
	local slot=$1 dir=$2 only=${3-} words line
	wanted_files "$slot" "$dir" "$WORK/$slot" > "$WORK/wanted"
	plan "$slot" "$(placed "$dir")" "$VERSION" "$BINARY" < "$WORK/wanted" > "$WORK/steps"
	if [[ -z ${DRY_RUN-} ]] && grep -qx reread "$WORK/steps"; then
		CURRENT_STEP="$(name_of "$slot"): note that its tokens or certificates change"
		as_root "$slot" "$SSH_TIMEOUT_S" touch "$RELOAD_MARKER"
	fi
	while read -ra words <&3; do
		[[ -z $only || ${words[0]} == "$only" || ${words[0]} == reread ]] || continue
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

# needs_restart SLOT STEP...: whether a node runs that does not know what this step brought before its next start.
needs_restart() {
	[[ $2 == file && $(fact "$1" active) == active ]] && ! is_reloadable "$4" || return 1
	[[ $4 != */ticketing.toml ]] || [[ $(settings_sum < "$3") != "$(fact "$1" settings)" ]]
}

# Has the nodes take the tokens and certificates that `sync_host` brought. All at once, and only when all have them: a
# connection between two nodes is made only if both know its token.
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

# step SLOT DIR BINARY STEP...:
step() {
	local slot=$1 dir=$2 binary=$3
	shift 3
	case $1 in
		user) run_remote "$slot" "$SSH_TIMEOUT_S" host user ;;
		binary) copy_binary "$slot" "$2" "$binary" ;;
		use) run_remote "$slot" "$SSH_TIMEOUT_S" host use "$2" ;;
		file)
			as_root "$slot" "$SSH_TIMEOUT_S" mkdir -p "$(dirname "$3")"
			put "$slot" "$2" "$3" "$4" "$5"
			;;
		remove) as_root "$slot" "$SSH_TIMEOUT_S" rm -f "$2" ;;
		reload) as_root "$slot" "$SSH_TIMEOUT_S" systemctl daemon-reload ;;
		data) upload_data "$slot" "$dir" ;;
		remove_local_data) remove_local_data "$dir" ;;
		enable) as_root "$slot" "$SSH_TIMEOUT_S" systemctl enable --quiet ticketing.service ;;
		start)
			# A start reads everything.
			as_root "$slot" "$SSH_TIMEOUT_S" rm -f "$RELOAD_MARKER"
			as_root "$slot" "$SSH_TIMEOUT_S" systemctl start ticketing.service
			;;
	esac
}

# copy_binary SLOT VERSION BINARY
copy_binary() {
	as_root "$1" "$SSH_TIMEOUT_S" mkdir -p "$VERSIONS/$2"
	put "$1" "$3" "$VERSIONS/$2/ticketing" 755 root
}

# copy_from_peer SLOT VERSION: has a slot's host get a version that it lacks from one of the others, which were all looked at.
copy_from_peer() {
	local slot=$1 version=$2 from path=$VERSIONS/$2/ticketing
	[[ -z $(fact "$slot" "file $path") ]] || return 0
	for ((from = 0; from < NODES; from++)); do
		[[ $from != "$slot" && -n $(fact "$from" "file $path") ]] || continue
		as_root "$from" "$COPY_TIMEOUT_S" cat "$path" > "$WORK/$version"
		copy_binary "$slot" "$version" "$WORK/$version"
		echo "$(name_of "$slot"): copy the binary $version, from $(name_of "$from")"
		return
	done
	echo "$(name_of "$slot") lacks the binary $version, and so do the others: make upgrade BINARY=PATH brings one" >&2
	return 1
}

# A data dir is never in two places where it could be started: it is put together under another name, gets its own
# in one step, and the copy here is gone before the node starts.
upload_data() {
	local slot=$1 dir=$2 name file
	name=$(data_name "$slot" "$dir")
	[[ -d $STATE/$dir/data ]] || {
		echo "$STATE/$dir/data is not there, nor on $(name_of "$slot"): make replace-node SLOT=$slot" >&2; return 1; }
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
