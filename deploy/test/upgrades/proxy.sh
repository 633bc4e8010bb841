# shellcheck shell=bash
# A shop behind nginx, with the previous release's shipped files: the room "sale" on port 443, and the lock API on 8443.

# install_proxy HOST: prepares the room for a gateway on the same host. The shop's only page names its visitor.
install_proxy() {
	PROXY_HOST=$1 SHOP=https://host-$1.test
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -keyout "$TEST_DIR/shop.key" \
		-out "$TEST_DIR/shop.crt" -addext "subjectAltName=DNS:host-$1.test" -addext basicConstraints=critical,CA:false 2> /dev/null
	cat "$TEST_DIR"/shop.{crt,key} > "$TEST_DIR/shop.pem"
	upload_to "$1" /etc/ticketing-proxy "$PREVIOUS_RELEASE"/share/ticketing/proxies/rooms/nginx* "$TEST_DIR/shop.pem"
	on "$1" "sed -i s/shop.example.com/host-$1.test/ /etc/ticketing-proxy/nginx.conf
		ln -s /etc/ticketing-proxy/nginx.conf /etc/nginx/sites-enabled/shop
		echo 'server { listen 8000; return 200 \"visitor \$http_ticketing_visitor\n\"; }' > /etc/nginx/sites-enabled/application
		sed -i -e 's/worker_connections 768/worker_connections 16000/' -e '1i worker_rlimit_nofile 20000;' /etc/nginx/nginx.conf"
}

# use_gateways HOST HOST: follows the files' comments "For gateways on other hosts", and adds the lock API.
use_gateways() {
	local addresses="s/10.0.0.1:/10.99.0.1$1:/; s/10.0.0.2:/10.99.0.1$2:/"
	sed "$addresses; s/10.0.0.10:443/8443/; s/proxy.pem/shop.pem/" "$PREVIOUS_RELEASE/share/ticketing/proxies/nginx.conf" \
		> "$TEST_DIR/locks.conf"
	upload_to "$PROXY_HOST" /etc/ticketing-proxy "$CALLER/ca.pem" "$TEST_DIR/locks.conf"
	on "$PROXY_HOST" "cd /etc/ticketing-proxy; ln -s \$PWD/locks.conf /etc/nginx/sites-enabled/locks
		sed -i -e '/server 127.0.0.1:8226/d; /proxy_pass http:..ticketing_rooms/d' \
			-e '/# For gateways on other hosts/,/^\$/s/#   //; $addresses' nginx-{upstream,room}.conf"
}

start_proxy() { on "$PROXY_HOST" 'nginx -t -q; systemctl start nginx'; }

# upload_to HOST DIR FILE...
upload_to() {
	on "$1" "mkdir -p $2"
	scp -q -F "$TEST_DIR/ssh.conf" -O "${@:3}" "root@10.99.0.1$1:$2"
}

through_proxy() { curl -sS --noproxy '*' --max-time 60 --cacert "$TEST_DIR/shop.crt" "$@"; }
