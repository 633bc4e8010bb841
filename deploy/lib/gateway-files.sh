# shellcheck shell=bash
# The gateways' files in the state directory. A gateway gets its credential's client directory and its own certificate,
# and no secret of a node.

GATEWAY_ETC=/etc/ticketing-gateway
# Stays on the host once it is unpacked, and so shows which files are installed.
SHARED_ARCHIVE=/opt/ticketing/shared.tar
# The name that the shipped proxy configs expect in every gateway's certificate.
GATEWAY_NAME=gateway.internal
LOOPBACK_HOSTS='127\.[0-9.]+|::1|localhost'

# The gateway's subdirectory of STATE.
gateway_dir() { if [[ ${SSH_PORT[$1]} == 22 ]]; then echo "gateway-${HOST[$1]}"; else echo "gateway-${HOST[$1]}-${SSH_PORT[$1]}"; fi; }

listen_hosts() { host_of "${LISTEN[$1]}"; host_of "${ROOMS[$1]:-${LISTEN[$1]}}"; }

# Also on loopback, where another account could take a stopped gateway's port and receive the bearer token.
gateways_have_tls() { [[ $TLS == on ]]; }

# `credential remove` leaves no trace, so this list tells a revoked credential from one that prefix= has yet to create.
has_used_credential() { grep -qsxF -- "${CREDENTIAL[$1]}" "$STATE/used-credentials"; }

has_revoked_credential() { [[ ! -d $STATE/client-${CREDENTIAL[$1]} ]] && has_used_credential "$1"; }

# Creates the missing credentials, tokens and certificates, and checks every gateway's files. Changes no host.
prepare_gateways() {
	local at words
	[[ ${#GATEWAYS[@]} -gt 0 ]] || return 0
	! lacks_tls_ca || { echo "the gateways need the CA; add tls_ca = \"FILE\" to $STATE/client/client.toml" >&2; return 1; }
	protect_state
	write_client_config
	pack_shared_files
	for at in "${GATEWAYS[@]}"; do [[ -z ${PREFIXES[at]} ]] || has_revoked_credential "$at" || provide_credential "$at"; done
	for at in "${GATEWAYS[@]}"; do
		! has_revoked_credential "$at" || continue
		provide_secrets "$at"
		gateway_files "$at" > "$WORK/wanted-$at"
		read -ra words <<< "$(gateway_flags "$at")"
		(cd "$WORK/$at" && "$BINARY" gateway --check --config client.toml "${words[@]}" > /dev/null) || {
			echo "$(name_of "$at"): correct its line in the inventory, or its files in client-${CREDENTIAL[at]} and" \
				"$(gateway_dir "$at") of the state directory; no host was changed" >&2; return 1; }
	done
}

# Packs the files that the guides expect in /usr/share/ticketing. The same contents always give the same checksum.
pack_shared_files() {
	local page_dir=$DEPLOY_DIR
	[[ -f $page_dir/page.html ]] || page_dir+=/../src/gateway/src/rooms
	tar --create --format gnu --sort name --mtime @0 --owner 0 --group 0 --numeric-owner --mode u=rwX,go=rX \
		--file "$WORK/shared.tar" -C "$DEPLOY_DIR" proxies grafana alerts/ticketing.yml -C "$page_dir" page.html
}

# Creates the gateway's credential, or checks that the existing one has the inventory's prefixes.
provide_credential() {
	local name=${CREDENTIAL[$1]} prefixes found
	read -ra prefixes <<< "${PREFIXES[$1]}"
	if [[ ! -d $STATE/client-$name ]]; then
		"$BINARY" credential add "$name" "${prefixes[@]/#/--prefix=}" --dir "$STATE" > /dev/null
		echo "${DRY_RUN:+would }create the credential $name for ${prefixes[*]}"
		return
	fi
	found=$(sed -n "/^\[$name\]/,/^\[/s/^prefixes *= *//p" "$STATE/$(slot_dir 0)/credentials.toml")
	[[ $(jq -r '.[]' <<< "$found" 2> /dev/null | sort) == "$(printf '%s\n' "${prefixes[@]}" | sort)" ]] || {
		echo "$(name_of "$1"): the credential $name has the prefixes ${found:-[]}, not ${prefixes[*]}; omit prefix=, or" \
			"edit credentials.toml in every node's directory; no host was changed" >&2; return 1; }
}

provide_secrets() {
	local client=$STATE/client-${CREDENTIAL[$1]} name dir hosts
	name=$(gateway_dir "$1") dir=$STATE/$name
	[[ -d $client ]] || { echo "$(name_of "$1"): there is no credential ${CREDENTIAL[$1]}; add prefix= to create it" >&2; return 1; }
	if [[ ! -s $client/bearer.token ]]; then
		(umask 077 && head -c 33 /dev/urandom | base64 > "$client/bearer.token")
		echo "${DRY_RUN:+would }create ${client##*/}/bearer.token, which the gateways' callers need"
	fi
	has_used_credential "$1" || echo "${CREDENTIAL[$1]}" >> "$STATE/used-credentials"
	mkdir -p "$dir"
	gateways_have_tls || return 0
	# The operator's own certificate has no list of hosts.
	[[ ! -f $dir/gateway.pem || -f $dir/certified-hosts ]] || return 0
	manages_tls || { echo "$(name_of "$1"): put its gateway.pem and gateway.key in $dir; no host was changed" >&2; return 1; }
	hosts=$({ echo "$GATEWAY_NAME"; echo "${HOST[$1]}"; listen_hosts "$1"; } | grep -vxE '0\.0\.0\.0|::' | LC_ALL=C sort -u | paste -sd ,)
	[[ ! -f $dir/gateway.pem ]] || ! grep -qxF "$hosts" "$dir/certified-hosts" || return 0
	"$BINARY" cluster renew-certs --dir "$STATE" --gateway "${name#gateway-}" --hosts "$hosts" > /dev/null
	echo "$hosts" > "$dir/certified-hosts"
}

gateway_flags() {
	local file flags="--listen ${LISTEN[$1]}${ROOMS[$1]:+ --rooms-listen ${ROOMS[$1]}}"
	for file in "$STATE/client-${CREDENTIAL[$1]}"/bearer{,-previous}.token; do
		[[ ! -f $file ]] || flags+=" --bearer-token-file ${file##*/}"
	done
	! gateways_have_tls || flags+=' --tls-cert gateway.pem --tls-key gateway.key'
	[[ $TLS == on ]] || flags+=' --allow-cleartext'
	echo "$flags${TEMPLATE[$1]:+ --rooms-template page.html}${FLAGS[$1]}"
}

# gateway_files INDEX: like `wanted_files`. It collects the files in $WORK/INDEX.
gateway_files() {
	local dest=$WORK/$1 file files=("$STATE/client-${CREDENTIAL[$1]}"/{client.toml,*.token,*.pem})
	mkdir -p "$dest"
	! gateways_have_tls || files+=("$STATE/$(gateway_dir "$1")"/gateway.{pem,key})
	for file in "${files[@]}"; do [[ ! -f $file ]] || install -m 600 "$file" "$dest"; done
	[[ -z ${TEMPLATE[$1]} ]] || cp "${TEMPLATE[$1]}" "$dest/page.html"
	for file in "$dest"/*; do echo "$file $GATEWAY_ETC/${file##*/} 600 ticketing-gateway"; done
	sed -e '/libexec/d; /^Environment=OPTIONS=/d; s|^# To change.*|# Written by make deploy: change the inventory, not this.|' \
		-e "s|=/usr/bin/|=/opt/ticketing/gateway/|; s|--rooms-listen .*|$(gateway_flags "$1")|" \
		"$DEPLOY_DIR/ticketing-gateway.service" > "$dest.service"
	echo "$dest.service /etc/systemd/system/ticketing-gateway.service 644 root"
}

# A gateway that was only deleted from the inventory keeps running, with a valid credential.
warn_of_unlisted_gateways() {
	local at file listed=' '
	for at in "${GATEWAYS[@]}"; do listed+="$STATE/$(gateway_dir "$at")/placed "; done
	for file in "$STATE"/gateway-*/placed; do
		[[ ! -f $file || $listed == *" $file "* ]] || echo "warning: the gateway on $(< "$file") is no longer in the inventory;" \
			"there, run systemctl disable --now ticketing-gateway and delete $GATEWAY_ETC; then delete ${file%/*}" >&2
	done
}
