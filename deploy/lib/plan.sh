# shellcheck shell=bash
# What a host lacks, from its facts. Decides, touches nothing.

VERSIONS=/opt/ticketing/versions

# The versioned name of a binary: what it says it is, and what it is made of.
version_of() {
	local output sum
	output=$("$1" --version) && sum=$(sha256sum "$1") || return 1
	echo "${output##* }-${sum:0:12}"
}

# The version that a node runs, or is to run at its next start; nothing if there is none.
running_version() { local path; path=$(fact "$1" running); path=${path%/ticketing*}; echo "${path##*/}"; }
current_version() { local path; path=$(fact "$1" current); echo "${path##*/}"; }
previous_version() { local path; path=$(fact "$1" previous); echo "${path##*/}"; }

# The version that the whole cluster ran before; nothing if there was none. It is what most hosts note: one that came by a
# replacement may have nothing to note, or something of a time before.
cluster_previous_version() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do previous_version "$slot"; done \
		| sed '/^$/d' | sort | uniq -c | sort -rn | sed -n '1s/^ *[0-9]* //p'
}

# rollback_target VERSION: what all hosts are to note before an upgrade to VERSION: what the whole cluster runs now. An
# upgrade that was left half-way is no version to go back to: then it is what the cluster ran before that.
rollback_target() {
	local slot now
	now=$(current_version 0)
	for ((slot = 1; slot < NODES; slot++)); do
		[[ $(current_version "$slot") == "$now" ]] || { cluster_previous_version; return; }
	done
	if [[ $now == "$1" ]]; then cluster_previous_version; else echo "$now"; fi
}

# has_file SLOT FILE PATH MODE OWNER: whether the host has it like that.
has_file() {
	local sum
	sum=$(sha256sum "$2")
	[[ $(fact "$1" "file $3") == "${sum%% *} $4 $5" ]]
}

# has_binary SLOT VERSION BINARY
has_binary() { has_file "$1" "$3" "$VERSIONS/$2/ticketing" 755 root; }

# Tokens that let in while they were being changed, and do no more.
PREVIOUS_TOKENS=(/etc/ticketing/client-previous.token /etc/ticketing/peer-previous.token)

# Is on a host while its node has not read its newest tokens and certificates yet: a run that was cut short is taken up.
RELOAD_MARKER=/etc/ticketing/reload-due

# What a node that runs takes without a start: `systemctl reload`.
is_reloadable() { [[ $1 == *.token || $1 == *.pem || $1 == *.key ]]; }

# What a configuration comes to that a node only reads at its start; deploy/remote/probe.sh says it of the host's.
settings_sum() { local sum; sum=$(sed '/^previous_/d' | sha256sum); echo "${sum%% *}"; }

# plan SLOT PLACED VERSION BINARY < wanted files: what is to be done, a step a line, in order.
plan() {
	local slot=$1 placed=$2 version=$3 binary=$4 file path mode owner reload=0 reread=0 wanted=' '
	[[ -z $(fact "$slot" "file $RELOAD_MARKER") ]] || reread=1
	[[ $(fact "$slot" user) == yes ]] || echo 'user'
	# One that has run gets its binary with `make upgrade`, one node after the other. What a host has without this node is
	# left from another one.
	if [[ -z $(current_version "$slot") || ($(fact "$slot" data) == none && $(current_version "$slot") != "$version") ]]; then
		has_binary "$slot" "$version" "$binary" || echo "binary $version"
		echo "use $version"
	fi
	while read -r file path mode owner; do
		wanted+="$path "
		has_file "$slot" "$file" "$path" "$mode" "$owner" && continue
		echo "file $file $path $mode $owner"
		[[ $path != *.service ]] || reload=1
		! is_reloadable "$path" || reread=1
	done
	for path in "${PREVIOUS_TOKENS[@]}"; do
		[[ -n $(fact "$slot" "file $path") && $wanted != *" $path "* ]] || continue
		echo "remove $path"
		reread=1
	done
	[[ $reload -eq 0 ]] || echo 'reload'
	if [[ $(fact "$slot" data) == none ]]; then echo 'data'
	elif [[ $placed -eq 0 ]]; then echo 'remove_local_data'; fi
	[[ $(fact "$slot" enabled) == enabled ]] || echo 'enable'
	if [[ $(fact "$slot" active) != active ]]; then echo 'start'
	elif [[ $reread -eq 1 ]]; then echo 'reread'; fi
}

# What a step is called; with `to` in front when it is only planned.
describe() {
	case $1 in
		user) echo 'make the user ticketing' ;;
		binary) echo "copy the binary $2" ;;
		use) echo "use the binary $2" ;;
		file) echo "write $3" ;;
		remove) echo "remove $2" ;;
		reload) echo 'have systemd read the unit' ;;
		data) echo 'sync_host the data dir, once and for all' ;;
		remove_local_data) echo 'remove the copy here of a data dir that is there' ;;
		enable) echo 'start the node with the machine' ;;
		start) echo 'start the node' ;;
		reread) echo 'have the node read its tokens and certificates again' ;;
	esac
}
