# shellcheck shell=bash
# Derives the steps that bring a host up to date from the output of remote/probe.sh, without contacting the host.

VERSIONS=/opt/ticketing/versions

# Prints VERSION-CHECKSUM for a binary.
version_of() {
	local output sum
	output=$("$1" --version) && sum=$(sha256sum "$1") || return 1
	echo "${output##* }-${sum:0:12}"
}

# The versions of the running process and of the `current` and `previous` links; empty if absent.
running_version() { local path; path=$(fact "$1" running); path=${path%/ticketing*}; echo "${path##*/}"; }
current_version() { local path; path=$(fact "$1" current); echo "${path##*/}"; }
previous_version() { local path; path=$(fact "$1" previous); echo "${path##*/}"; }

# The most common `previous` version, if any. The link on a replacement host may be missing or stale.
cluster_previous_version() {
	local slot
	for ((slot = 0; slot < NODES; slot++)); do previous_version "$slot"; done \
		| sed '/^$/d' | sort | uniq -c | sort -rn | sed -n '1s/^ *[0-9]* //p'
}

# rollback_target VERSION: the version to record as `previous` before an upgrade to VERSION. This is the last
# other version that the whole cluster ran, so a partial upgrade never becomes a rollback target.
rollback_target() {
	local slot now
	now=$(for slot in $(active_slots); do current_version "$slot"; done | sort -u)
	[[ $now != *$'\n'* ]] || { cluster_previous_version; return; }
	if [[ $now == "$1" ]]; then cluster_previous_version; else echo "$now"; fi
}

# has_file SLOT FILE PATH MODE OWNER: true if the contents, mode and owner on the host all match.
has_file() {
	local sum
	sum=$(sha256sum "$2")
	[[ $(fact "$1" "file $3") == "${sum%% *} $4 $5" ]]
}

# has_binary SLOT VERSION BINARY
has_binary() { has_file "$1" "$3" "$VERSIONS/$2/ticketing" 755 root; }

# Prints the host's files that are removed once they are no longer wanted, after a rotation or a revocation.
revocable_files() {
	printf '%s\n' "${!FACT[@]}" | sed -n "s/^$1\.file //p" \
		| sed -nE '\#^/etc/ticketing(-gateway)?/(.*\.token|credentials\.toml|gateway\.key)$#p' | sort
}

# Exists on a host until its node has reloaded new tokens and certificates, so that an interrupted run can resume.
RELOAD_MARKER=/etc/ticketing/reload-due

# True for files that `systemctl reload` applies without a restart.
is_reloadable() { [[ $1 == *.token || $1 == *.pem || $1 == *.key || $1 == */credentials.toml ]]; }

# Checksum of the settings that need a restart. Must match the computation in remote/probe.sh.
settings_sum() { local sum; sum=$(sed '/^previous_/d; /^credentials_file/d' | sha256sum); echo "${sum%% *}"; }

# plan SLOT PLACED VERSION BINARY: reads the output of `wanted_files` and prints the steps in order, one per line.
plan() {
	local slot=$1 placed=$2 version=$3 binary=$4 file path mode owner reload=0 reread=0 wanted=' '
	[[ -z $(fact "$slot" "file $RELOAD_MARKER") ]] || reread=1
	[[ $(fact "$slot" user) == yes ]] || echo 'user ticketing'
	# Existing nodes change binaries only through `make upgrade`. On a host without this node's data, any installed
	# binary is left over from another node.
	if [[ -z $(current_version "$slot") || ($(fact "$slot" data) == none && $(current_version "$slot") != "$version") ]]; then
		has_binary "$slot" "$version" "$binary" || echo "binary $version"
		echo "use $version"
	fi
	[[ $(fact "$slot" command) == /opt/ticketing/current/ticketing ]] || echo 'link'
	while read -r file path mode owner; do
		wanted+="$path "
		has_file "$slot" "$file" "$path" "$mode" "$owner" && continue
		echo "file $file $path $mode $owner"
		[[ $path != *.service ]] || reload=1
		! is_reloadable "$path" || reread=1
	done
	while read -r path; do
		[[ $wanted != *" $path "* ]] || continue
		echo "remove $path"
		reread=1
	done < <(revocable_files "$slot")
	[[ $reload -eq 0 ]] || echo 'reload'
	if [[ $(fact "$slot" data) == none ]]; then echo 'data'
	elif [[ $placed -eq 0 ]]; then echo 'remove_local_data'; fi
	[[ $(fact "$slot" enabled) == enabled ]] || echo 'enable'
	if [[ $(fact "$slot" active) != active ]]; then echo 'start'
	elif [[ $reread -eq 1 ]]; then echo 'reread'; fi
}

# plan_gateway INDEX VERSION: like `plan`, for the output of `gateway_files`. A last step `restart` or `reread` leaves
# the file STEP-due on the host until it is done, so that an interrupted run can resume.
plan_gateway() {
	local at=$1 file path mode owner restart reread wanted=' '
	restart=$(fact "$at" "file $GATEWAY_ETC/restart-due") reread=$(fact "$at" "file $GATEWAY_ETC/reread-due")
	[[ $(fact "$at" active) == active ]] || restart=1
	[[ $(fact "$at" user) == yes ]] || echo 'user ticketing-gateway'
	# Without a config, any binary is left over from another gateway.
	if [[ -z $(current_version "$at") || -z $(fact "$at" identity) ]]; then
		[[ -n $(fact "$at" "file $VERSIONS/$2/ticketing") ]] || echo "binary $2"
		echo "use $2 gateway"
	fi
	[[ -n $(fact "$at" command)$(fact "$at" other_command) ]] || echo 'link gateway'
	has_file "$at" "$WORK/shared.tar" "$SHARED_ARCHIVE" 644 root || echo 'share'
	while read -r file path mode owner; do
		wanted+="$path "
		has_file "$at" "$file" "$path" "$mode" "$owner" && continue
		echo "file $file $path $mode $owner"
		if [[ $path =~ /(bearer.*|gateway\..*|page\.html)$ ]]; then reread=1; else restart=1; fi
	done
	while read -r path; do [[ $wanted == *" $path "* ]] || echo "remove $path"; done < <(revocable_files "$at")
	[[ $(fact "$at" enabled) == enabled ]] || echo 'enable'
	if [[ -n $restart ]]; then echo 'restart'; elif [[ -n $reread ]]; then echo 'reread'; fi
}

# Describes a step in the imperative, so that a dry run can prefix it with "would".
describe() {
	case $1 in
		user) echo "create the user $2" ;;
		binary) echo "copy the binary $2" ;;
		use) echo "use the binary $2" ;;
		link) echo 'put the ticketing command on the PATH' ;;
		share) echo 'install the proxy configs, the waiting page and the monitoring files' ;;
		file) echo "write $3" ;;
		remove) echo "remove $2" ;;
		reload) echo 'reload the systemd unit' ;;
		data) echo 'move the data directory to the host' ;;
		remove_local_data) echo 'remove the local copy of the data directory' ;;
		enable) echo 'enable the service' ;;
		start) echo 'start the node' ;;
		restart) echo 'start or restart the gateway' ;;
		reread) echo 'reload tokens and certificates' ;;
	esac
}
