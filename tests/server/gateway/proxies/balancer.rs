//! The waiting room behind HAProxy, with the recipes in the shipped files' comments.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Response;
use ticketing_harness::process::{dying_with_parent, temp_dir};
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx, Traefik};
use ticketing_harness::room_proxy::RoomProxy;
use ticketing_harness::site::BALANCER;
use ticketing_harness::{Ports, Process, raw, wait_for, wait_until};

use super::rooms::{JSON, cookie, exchange, visitor};

const FANS: u64 = 100;
/// The source address of a balancer that forwards only TCP, which the gateways must not trust.
const TCP_BALANCER: &str = "127.0.9.2";

#[derive(Clone, Copy)]
enum Mode {
    /// Terminates TLS, and appends to `X-Forwarded-For`.
    Http,
    /// Forwards TCP, with the PROXY protocol.
    Tcp,
}

struct Balancer {
    address: SocketAddr,
    /// The shop's proxy, which a cheater may reach directly.
    proxy: RoomProxy,
    tls: Arc<ClientConfig>,
    _running: (Process, Ports),
}

pub(super) fn fans_keep_their_order_behind_a_load_balancer(kind: ProxyKind) {
    let shop = EchoShop::start();
    let recipe: &[_] = match kind {
        Nginx => &[
            ("#   set_real_ip_from 10.1", "set_real_ip_from 10.1"),
            ("#   real_ip_header X", "real_ip_header X"),
            ("#   real_ip_recursive", "real_ip_recursive"),
        ],
        Caddy => &[("#   trusted_proxies", "trusted_proxies")],
        Traefik => &[("#   forwardedHeaders", "forwardedHeaders")],
    };
    let edits = [recipe, &[("10.1.0.0/24", BALANCER)]].concat();
    let balancer = Balancer::start(&shop, kind, Mode::Http, &edits);
    shop.site.room("pause").unwrap();
    let forgers = |balancer: &Balancer, script| {
        balancer
            .assert_forgeries_gain_nothing(script, &[balancer.address, balancer.proxy.tls_address])
    };
    forgers(&balancer, 1);
    let without_recipe = Balancer::start(&shop, kind, Mode::Http, &[]);
    match kind {
        // It takes the balancer's requests for HTTP. The recipe would later void any number that they got.
        Traefik => assert_eq!(without_recipe.get([127, 0, 8, 2], "").status, 302),
        // These need only the gateway's flag.
        Nginx | Caddy => forgers(&without_recipe, 2),
    }
    assert_fans_enter_in_order(&shop, &balancer, "X-Forwarded-Host: forged\r\n");
    let forged = "X-Forwarded-For: forged\r\n";
    assert!(
        visitor(&balancer.get_at(balancer.proxy.tls_address, [127, 0, 0, 1], forged)).is_some()
    );
}

#[test]
#[ignore = "needs HAProxy and nginx: make proxies"]
fn nginx_learns_addresses_from_the_proxy_protocol() {
    let recipe = [
        ("listen 443 ssl", "listen 443 ssl proxy_protocol"),
        ("#   set_real_ip_from 10.2", "set_real_ip_from 10.2"),
        ("#   real_ip_header proxy", "real_ip_header proxy"),
    ];
    fans_keep_their_order_behind_a_tcp_balancer(Nginx, &recipe);
}

#[test]
#[ignore = "needs HAProxy and Traefik: make proxies"]
fn traefik_learns_addresses_from_the_proxy_protocol() {
    fans_keep_their_order_behind_a_tcp_balancer(Traefik, &[("#   proxyProtocol", "proxyProtocol")]);
}

fn fans_keep_their_order_behind_a_tcp_balancer(kind: ProxyKind, recipe: &[(&str, &str)]) {
    let shop = EchoShop::start();
    let edits = [recipe, &[("10.2.0.0/24", TCP_BALANCER)]].concat();
    let balancer = Balancer::start(&shop, kind, Mode::Tcp, &edits);
    shop.site.room("pause").unwrap();
    balancer.assert_forgeries_gain_nothing(1, &[balancer.address]);
    // A script that reaches the proxy directly cannot name another address either.
    let mut direct = raw::open_from([127, 0, 8, 1], balancer.proxy.tls_address).unwrap();
    direct
        .write_all(b"PROXY TCP4 192.0.2.1 127.0.0.1 1024 443\r\n")
        .unwrap();
    assert_eq!(balancer.exchange(direct, "").json()["state"], "limited");
    assert_fans_enter_in_order(&shop, &balancer, "X-Forwarded-For: forged\r\n");
}

/// The room must be paused. The fans poll with the header `forged`, which must not reach the shop.
fn assert_fans_enter_in_order(shop: &EchoShop, balancer: &Balancer, forged: &str) {
    let earlier = shop.site.status().unwrap()["issued"].as_u64().unwrap();
    let source = |fan: u64| [127, 1 + (fan / 256) as u8, fan as u8, 1];
    let cookies = Vec::from_iter((1..=FANS).map(|fan| {
        let joined = balancer.get(source(fan), "");
        assert_eq!(joined.json()["number"], earlier + fan, "{joined:?}");
        assert!(cookie(&joined).contains("__Host-"), "{joined:?}");
        cookie(&joined) + forged
    }));
    shop.site.room("resume").unwrap();
    for (fan, cookie) in (1..).zip(cookies) {
        let poll = || Some(balancer.get(source(fan), &cookie)).filter(|it| it.status != 429);
        let entry = wait_for("the fan enters", poll);
        assert_eq!(visitor(&entry), Some(earlier + fan), "{entry:?}");
        let address = std::net::IpAddr::from(source(fan));
        for header in [
            &format!("X-Forwarded-For: {address}"),
            "X-Forwarded-Proto: https",
        ] {
            assert!(entry.body.contains(header), "{entry:?}");
        }
    }
}

impl Balancer {
    fn start(shop: &EchoShop, kind: ProxyKind, mode: Mode, edits: &[(&str, &str)]) -> Self {
        let (proxy, ports, dir) = (
            shop.redirecting_proxy(kind, edits),
            Ports::reserve(),
            temp_dir(),
        );
        let address = SocketAddr::from(([127, 0, 0, 1], ports.first));
        let certificate = shop.site.options.certificate.as_ref().unwrap();
        let pem = [&certificate.file, &certificate.key_file].map(|it| fs::read(it).unwrap());
        fs::write(dir.path().join("shop.pem"), pem.concat()).unwrap();
        let config = match mode {
            Mode::Http => format!(
                "mode http
                bind {address} ssl crt shop.pem
                option forwardfor
                http-request set-header X-Forwarded-Proto https
                http-request del-header X-Forwarded-Host
                server proxy {} source {BALANCER}",
                proxy.address
            ),
            Mode::Tcp => format!(
                "mode tcp
                bind {address}
                server proxy {} send-proxy-v2 source {TCP_BALANCER}",
                proxy.tls_address
            ),
        };
        fs::write(
            dir.path().join("config"),
            format!("listen shop\n{config}\n"),
        )
        .unwrap();
        let mut haproxy = dying_with_parent("haproxy");
        let process = Process::spawn(
            haproxy
                .args(["-q", "-db", "-f", "config"])
                .current_dir(&dir),
        );
        wait_until("HAProxy listens", || raw::open(address).is_ok());

        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(&pem[0]).unwrap())
            .unwrap();
        let tls = ClientConfig::builder_with_provider(ticketing_security::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Self {
            address,
            proxy,
            tls: tls.into(),
            _running: (process, ports),
        }
    }

    fn get(&self, source: [u8; 4], headers: &str) -> Response {
        self.get_at(self.address, source, headers)
    }

    fn get_at(&self, address: SocketAddr, source: [u8; 4], headers: &str) -> Response {
        self.exchange(raw::open_from(source, address).unwrap(), headers)
    }

    fn exchange(&self, stream: TcpStream, headers: &str) -> Response {
        let name = "gateway.internal".try_into().unwrap();
        let session = ClientConnection::new(Arc::clone(&self.tls), name).unwrap();
        exchange(
            StreamOwned::new(session, stream),
            "GET /",
            &format!("{JSON}{headers}"),
            0,
        )
    }

    /// A script gets one burst in all, whichever of the `entrances` it uses.
    fn assert_forgeries_gain_nothing(&self, script: u8, entrances: &[SocketAddr]) {
        let source = [127, 0, 8, script];
        for _ in 0..5 {
            assert!(cookie(&self.get(source, "")).contains("__Host-"));
        }
        for forged in [
            "X-Forwarded-For: 10.0.0.1",
            &format!("X-Forwarded-For: 10.0.0.1, {BALANCER}"),
            "X-Forwarded-For: 127.0.0.1\r\nX-Forwarded-For: fd00::1",
            "X-Forwarded-For: é,\"",
            "X-Forwarded-For:",
            "X-Real-IP: 10.0.0.1\r\nForwarded: for=10.0.0.1\r\nX_Forwarded_For: 10.0.0.1",
            "Connection: X-Forwarded-For",
        ] {
            for &address in entrances {
                let response = self.get_at(address, source, &format!("{forged}\r\n"));
                assert!(
                    response.status == 400 || response.json()["state"] == "limited",
                    "{forged}{response:?}"
                );
            }
        }
    }
}
