#!/usr/bin/env bash
# Tests the release files in $DIST as a user would. Usage: dist.sh library ARGS... | container
. scripts/common.sh
# shellcheck source=helpers.sh
. deploy/test/helpers.sh

# In its own namespaces, the test can hide the clone or use the default ports, and its processes end with it.
if [[ -z ${INNER_DIR:-} ]]; then
	dir=$(mktemp -d -p /var/tmp)
	trap 'rm -rf "$dir"' EXIT
	cp -r "$DIST" "$dir/dist"
	# The libraries download their dependencies.
	[[ $1 == library ]] || network=--net
	INNER_DIR=$dir unshare --mount --pid --fork --kill-child --mount-proc ${network:+"$network"} "$0" "$@"
	exit
fi
export TICKETING_DIST=$INNER_DIR/dist
(cd "$TICKETING_DIST" && sha256sum --quiet --check SHA256SUMS)

# library LANGUAGE FENCE FILE SETUP RUN: installs a release file as the README says, and runs the first example.
library() {
	local address url
	cp --parents -t "$INNER_DIR" clients/conformance/install-readme.sh
	mount -t tmpfs tmpfs "$PWD"
	cd "$INNER_DIR"
	tar -xf dist/ticketing-*-"$(uname -m)"-linux.tar.gz --strip-components 1
	read -r _ _ _ _ address _ < <(bin/ticketing serve --data-dir data --listen 127.0.0.1:0 2>node.log)
	read -r _ _ _ _ _ url < <(bin/ticketing gateway --connect "$address" --listen 127.0.0.1:0 2>gateway.log)
	export TEST_SERVER_ADDRESS=$address INSTALL_FROM=TICKETING_DIST GOMODCACHE=$INNER_DIR/modules COMPOSER_ALLOW_SUPERUSER=1
	# Maven would otherwise find a copy from an earlier run.
	mkdir -p ~/.m2/repository/io/ticketing && mount -t tmpfs tmpfs ~/.m2/repository/io/ticketing
	mkdir example && cd example
	eval "$4"
	../clients/conformance/install-readme.sh "../share/doc/ticketing/clients/$1/README.md" "$2" "$3"
	sed -i "s|http://127.0.0.1:8225|$url|" "$3"
	eval "$5" | grep 'A-12 with fencing token [0-9]'
}

# refused TEXT OPTION...: the image must fail and print TEXT.
refused() {
	! podman run --rm --timeout 60 --env-file .env --ulimit nofile=4096 --ulimit nproc=4096 \
		"${@:2}" "localhost/ticketing:$version" 2>output || fail "the node ran with ${*:2}"
	grep -F -- "$1" output || fail "with ${*:2}: $(cat output)"
}

token() { sed -n "s/^TICKETING_$1_TOKEN=//p" .env; }

acquire() {
	curl -sSf --retry 6 --retry-all-errors 127.0.0.1:8225/readyz >&2
	curl -sS -H "Authorization: Bearer $(token GATEWAY)" 127.0.0.1:8225/v1/acquire \
		--json '{"key": "seat/A-12", "lease_s": 250}'
}

# host COMMANDS: runs commands of the rooms guide, changed as it says for Compose.
host() {
	local commands=${1//sudo ticketing/podman-compose exec -T node ticketing}
	timeout 120 bash -ec "${commands//sudo /}" </dev/null
}

# This machine is the proxy's host, and overlays keep its files unchanged.
shop() {
	local dir
	TEST_DIR=$INNER_DIR DEPLOY=/usr/share/ticketing DOCS=$PWD/share/doc/ticketing/docs
	for dir in /etc /usr/share /var/{lib,log}/nginx; do
		mkdir -p "$INNER_DIR"/{upper,work}"$dir"
		mount -t overlay overlay -o "lowerdir=$dir,upperdir=$INNER_DIR/upper$dir,workdir=$INNER_DIR/work$dir" "$dir"
	done
	ip address add 192.0.2.1 dev lo
	host "nginx; $(rooms_guide 'Other installations' 1 | sed "s/x86_64/$(uname -m)/")"
	protect_shop 192.0.2.1
	branded_page >gateway/page.html
	guide_block gateway 'Set its flags' 3 >>.env
	podman-compose down
	podman-compose up --detach
	acquire
	expect_branded_page
	podman cp dist_gateway_1:/etc/ssl/certs/ca-certificates.crt .
	openssl verify -trusted ca-certificates.crt /usr/share/ca-certificates/mozilla/ISRG_Root_X1.crt
	expect_https_check 'cp /etc/nginx/ca.crt gateway'
	token READ >read.token
	token GATEWAY >bearer.token
	expect_scrapes 1 1 "$ON_LOOPBACK; $WITHOUT_TLS" {read,bearer}.token
}

# Runs a Podman with its own storage and network.
container() {
	cd "$TICKETING_DIST"
	ip link set lo up
	mount -t tmpfs tmpfs /run
	export CONTAINERS_STORAGE_CONF=$INNER_DIR/storage.conf CONTAINERS_CONF=$INNER_DIR/containers.conf
	printf '[storage]\ndriver = "vfs"\nrunroot = "/run/storage"\ngraphroot = "%s"\n' "$INNER_DIR/storage" >"$CONTAINERS_STORAGE_CONF"
	# Podman's default limits can exceed what this machine allows.
	printf 'services:\n' >compose.override.yaml
	printf '  %s: {ulimits: {nofile: 4096, nproc: 4096}}\n' node gateway >>compose.override.yaml
	cat >"$CONTAINERS_CONF" <<-END
		engine = { runtime = "runc", cgroup_manager = "cgroupfs", events_logger = "file" }
		network = { network_backend = "netavark", network_config_dir = "/run/networks" }
	END
	podman load --quiet --input ticketing-*-image.tar

	echo '-- nothing starts without tokens of its own'
	tar -xf ticketing-*-"$(uname -m)"-linux.tar.gz --strip-components 1
	! podman-compose up --detach 2>output || fail 'the Compose file has tokens'
	grep -F 'put a random token in .env' output
	DOCS=share/doc/ticketing/docs guide_block installing Containers 1 | sed '/^docker load/,$d' | bash -e
	[[ $(stat -c %a .env) == 600 ]] || fail 'others can read the tokens'

	echo "-- the errors for Docker's default profile, little lockable memory and a directory of root's"
	jq 'del(.syscalls[-1])' seccomp.json >default.json
	refused '--security-opt seccomp=seccomp.json' --security-opt seccomp=default.json
	refused '--ulimit memlock=' --security-opt seccomp=seccomp.json --ulimit memlock=65536
	mkdir root-owned
	refused 'Permission denied' --security-opt seccomp=seccomp.json --volume "$PWD/root-owned:/var/lib/ticketing"

	echo '-- the node and the gateway grant a lock, as a user other than root'
	podman-compose up --detach
	acquire | jq -ne input.token
	podman healthcheck run dist_node_1
	podman exec dist_node_1 ticketing-loadgen uncontended --seconds 1 --connect 127.0.0.1:5225
	podman top dist_node_1 user seccomp | grep '^65532 *filter'
	TICKETING_CLIENT_TOKEN=$(token CLIENT) bin/ticketing lock native --connect 127.0.0.1:5225 -- true

	echo '-- SIGTERM stops both, and the volume keeps the lock'
	podman-compose stop
	[[ $(podman ps --all --format '{{.ExitCode}}' | xargs) == '0 0' ]] || fail "$(podman ps --all)"
	podman-compose down
	podman-compose up --detach
	acquire | jq -ne 'input.code == "held"'

	echo '-- the guides lead to a protected shop, with a branded page, an HTTPS health check and metrics'
	shop

	echo '-- a node whose data volume is missing does not start empty'
	refused 'is missing or empty' --security-opt seccomp=seccomp.json --volume dist_state:/etc/ticketing-state
	podman-compose down --volumes
}

"$@"
echo "$1: passed in $SECONDS s"
