# shellcheck shell=bash
# Installs, restarts and checks the gateways. Their link /opt/ticketing/gateway is separate from a node's `current`, so
# that each can change its binary alone.

# Exceeds TimeoutStopSec in ticketing-gateway.service.
GATEWAY_RESTART_TIMEOUT_S=560
READY_TIMEOUT_S=5
# The hosts of the gateways that are neither changed nor waited for, by index. A dead gateway must not block the nodes.
SKIPPED_GATEWAYS=()

active_gateways() {
	local at
	for at in "${GATEWAYS[@]}"; do [[ -n ${SKIPPED_GATEWAYS[at]-} ]] || echo "$at"; done
}

skip_gateway() {
	echo "$(name_of "$1") is skipped: $2" >&2
	SKIPPED_GATEWAYS[$1]=${HOST[$1]}
}

# Such a gateway can never become ready, and must not keep the revocation from the nodes.
skip_revoked_gateways() {
	local at
	for at in $(active_gateways); do
		! has_revoked_credential "$at" || skip_gateway "$at" \
			"its credential ${CREDENTIAL[at]} was revoked; delete its line, or issue new tokens with ticketing credential add"
	done
}

# Prints every preflight failure, and returns 1 if there was any. Skips an installed gateway that is unreachable.
check_gateway_hosts() {
	local at refused=0
	skip_revoked_gateways
	for at in $(active_gateways); do
		if probe "$at" '' > "$WORK/problems"; then
			preflight_gateway "$at" "$(cluster_field .identity_fingerprint)" > "$WORK/problems"
		elif [[ $(placed "$(gateway_dir "$at")") -eq 1 ]]; then
			skip_gateway "$at" "$(< "$WORK/problems")"
			continue
		fi
		sed "s/^/$(name_of "$at"): /" "$WORK/problems" >&2
		[[ ! -s $WORK/problems ]] || refused=1
	done
	return "$refused"
}

# Skips the gateways that are unreachable, not installed or revoked.
probe_gateways() {
	local at
	skip_revoked_gateways
	for at in $(active_gateways); do
		if ! probe "$at" '' > "$WORK/problems"; then
			skip_gateway "$at" "$(< "$WORK/problems")"
		elif [[ -z $(current_version "$at") || $(fact "$at" identity) != "$(cluster_field .identity_fingerprint)" ]]; then
			skip_gateway "$at" 'it is not installed; run make deploy'
		fi
	done
}

# running_flag INDEX NAME: prints the value of a flag, if it is set. Until its restart, a gateway may have other flags
# than the inventory, which is the fallback.
running_flag() {
	local flags
	flags=$(fact "$1" command_line)
	[[ $flags == *' --listen '* ]] || flags=$(gateway_flags "$1")
	[[ ! " $flags" =~ \ --$2\ ([^ ]+) ]] || echo "${BASH_REMATCH[1]}"
}

# serves_other_hosts INDEX listen|rooms-listen
serves_other_hosts() {
	local address
	address=$(running_flag "$1" "$2")
	[[ -n $address && ! $(host_of "$address") =~ ^($LOOPBACK_HOSTS)$ ]]
}

# Prints nothing if the gateway is ready. The request has no secret and stays on the host, so it checks no certificate.
gateway_problem() {
	local reply tls
	tls=$(running_flag "$1" tls-cert)
	reply=$(as_root "$1" "$SSH_TIMEOUT_S" curl --silent --show-error --insecure --globoff --noproxy '*' \
		--max-time "$READY_TIMEOUT_S" --write-out ' HTTP %{http_code}' "http${tls:+s}://$(running_flag "$1" listen)/readyz" 2>&1) || true
	reply=${reply/ HTTP 000/}
	[[ $reply == *' HTTP 200' ]] || echo "$(name_of "$1") is not ready: ${reply//[$'\r\n']/}"
}

gateway_problems() { local at; for at in $(active_gateways); do gateway_problem "$at"; done; }

# Prints the active gateways, starting with those that are not ready, because a restart may repair them.
gateways_in_order() {
	local at ready=''
	for at in $(active_gateways); do
		if [[ -n $(gateway_problem "$at") ]]; then echo "$at"; else ready+=" $at"; fi
	done
	echo "$ready"
}

# Exits if the gateway is the last ready one of several that serve its credential's locks, or rooms, to other hosts.
# The callers of a loopback listener cannot fail over, so it neither needs a spare nor is one.
require_spare_gateway() {
	local listener at problem problems has_spare=''
	[[ -z $(gateway_problem "$1") ]] || return 0
	for listener in listen rooms-listen; do
		serves_other_hosts "$1" "$listener" || continue
		problems=''
		for at in "${GATEWAYS[@]}"; do
			[[ $at != "$1" && ${CREDENTIAL[at]} == "${CREDENTIAL[$1]}" ]] || continue
			serves_other_hosts "$at" "$listener" || continue
			problem=$(gateway_problem "$at")
			[[ -n $problem ]] || { has_spare=$listener; continue 2; }
			problems+=$problem$'\n'
		done
		[[ -z $problems ]] || { echo "${problems}stopped: $(name_of "$1") was not changed because no other gateway would" \
			'serve its callers; repair those above, or remove them from the inventory' >&2; exit 1; }
	done
	[[ $has_spare == rooms-listen || -z $(running_flag "$1" rooms-listen) ]] || echo "warning: any visitors of $(name_of "$1")" \
		'get 503 while it restarts; give each proxy two gateways whose rooms= is not on loopback, or set rooms=off' >&2
}

restart_gateway() {
	as_root "$1" "$SSH_TIMEOUT_S" systemctl daemon-reload
	if ! as_root "$1" "$GATEWAY_RESTART_TIMEOUT_S" systemctl restart ticketing-gateway.service \
		|| ! probe "$1" '' >&2 || ! wait_for_no "$HEALTHY_S" gateway_problem "$1"; then
		as_root "$1" "$SSH_TIMEOUT_S" journalctl --unit ticketing-gateway --lines 10 --output cat >&2 || true
		echo "stopped: $(name_of "$1") was not ready within $HEALTHY_S s of its restart; after an upgrade, make rollback" \
			'returns to the previous binary' >&2
		exit 1
	fi
	as_root "$1" "$SSH_TIMEOUT_S" rm -f "$GATEWAY_ETC"/{restart,reread}-due
}

# Like `sync_host`, for all gateways. Call `prepare_gateways` first.
sync_gateways() {
	local at version last words
	# A new gateway gets the nodes' binary.
	version=$(current_version "$(active_slots | sed -n 1p)")
	for at in $(gateways_in_order); do
		plan_gateway "$at" "${version:-$VERSION}" < "$WORK/wanted-$at" > "$WORK/steps"
		last=$(tail -n 1 "$WORK/steps")
		[[ -n ${DRY_RUN-} || $last != restart ]] || require_spare_gateway "$at"
		echo "${HOST[at]}" > "$STATE/$(gateway_dir "$at")/placed"
		if [[ -z ${DRY_RUN-} && $last =~ ^(restart|reread)$ ]]; then
			as_root "$at" "$SSH_TIMEOUT_S" install -D -m 644 /dev/null "$GATEWAY_ETC/$last-due"
		fi
		while read -ra words <&3; do
			CHANGED=1
			CURRENT_STEP="$(name_of "$at"): ${DRY_RUN:+would }$(describe "${words[@]}")"
			[[ -n ${DRY_RUN-} ]] || gateway_step "$at" "${words[@]}"
			echo "$CURRENT_STEP"
		done 3< "$WORK/steps"
		CURRENT_STEP=''
	done
}

# gateway_step INDEX STEP...
gateway_step() {
	case $2 in
		binary) if [[ $3 == "$VERSION" ]]; then copy_binary "$1" "$3" "$BINARY"; else copy_from_peer "$1" "$3" > /dev/null; fi ;;
		share)
			put "$1" "$WORK/shared.tar" "$SHARED_ARCHIVE.incoming" 644 root
			run_remote "$1" "$SSH_TIMEOUT_S" host share "$SHARED_ARCHIVE"
			;;
		restart) restart_gateway "$1" ;;
		reread)
			as_root "$1" "$SSH_TIMEOUT_S" systemctl reload ticketing-gateway.service
			as_root "$1" "$SSH_TIMEOUT_S" rm "$GATEWAY_ETC/reread-due"
			;;
		*) step "$1" '' "$BINARY" "${@:2}" ;;
	esac
}

# A running gateway discovers a new node, and needs its address only for the next start.
update_gateway_addresses() {
	local at
	probe_gateways
	for at in $(active_gateways); do
		as_root "$at" "$SSH_TIMEOUT_S" sed -i "s|^connect = .*|connect = [$(as_list "${CLIENT[@]}")]|" "$GATEWAY_ETC/client.toml"
		echo "$(name_of "$at"): write $GATEWAY_ETC/client.toml"
	done
}

show_gateways() {
	local at state version scheme=http
	! gateways_have_tls || scheme=https
	for at in "${GATEWAYS[@]}"; do
		[[ -z ${SKIPPED_GATEWAYS[at]-} ]] || { echo "$(name_of "$at"): skipped"; continue; }
		state=$(gateway_problem "$at")
		version=$(as_root "$at" "$SSH_TIMEOUT_S" readlink /opt/ticketing/gateway 2> /dev/null) || version='unknown'
		echo "$(name_of "$at"): ${state:+not }ready, binary ${version##*/}," \
			"$scheme://${LISTEN[at]}${ROOMS[at]:+, rooms on $scheme://${ROOMS[at]}}"
	done
}
