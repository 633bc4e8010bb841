//! The waiting room behind an HAProxy that terminates TLS, with the recipes in the shipped files' comments.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Response;
use ticketing_harness::process::dying_with_parent;
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx, Traefik};
use ticketing_harness::room_proxy::RoomProxy;
use ticketing_harness::site::BALANCER;
use ticketing_harness::{Certificate, Ports, Process, raw, wait_for, wait_until};

use super::rooms::{JSON, cookie, exchange, visitor};

const FANS: u64 = 500;

struct Balancer {
    address: SocketAddr,
    /// The shop's proxy, which a cheater may reach directly.
    backend: SocketAddr,
    tls: Arc<ClientConfig>,
    _running: (Process, RoomProxy, Ports),
}

pub(super) fn fans_keep_their_order_behind_a_load_balancer(kind: ProxyKind) {
    let shop = EchoShop::start();
    let recipe: &[_] = match kind {
        Nginx => &[
            ("#   set_real_ip", "set_real_ip"),
            ("#   real_ip", "real_ip"),
        ],
        Caddy => &[("#   trusted_proxies", "trusted_proxies")],
        Traefik => &[
            ("#   forwardedHeaders", "forwardedHeaders"),
            ("http: { tls: {} }", ""),
        ],
    };
    let balancer = Balancer::start(
        &shop,
        kind,
        &[recipe, &[("10.1.0.0/24", BALANCER)]].concat(),
    );
    shop.site.room("pause").unwrap();
    balancer.assert_forgeries_gain_nothing(1);
    // Only Traefik needs more than the gateway's flag.
    if kind != Traefik {
        Balancer::start(&shop, kind, &[]).assert_forgeries_gain_nothing(2);
    }

    let earlier = shop.site.status().unwrap()["issued"].as_u64().unwrap();
    let source = |fan: u64| [127, 1 + (fan / 256) as u8, fan as u8, 1];
    let cookies = Vec::from_iter((1..=FANS).map(|fan| {
        let joined = balancer.get(source(fan), "");
        assert_eq!(joined.json()["number"], earlier + fan, "{joined:?}");
        assert!(cookie(&joined).contains("__Host-"), "{joined:?}");
        cookie(&joined) + "X-Forwarded-Host: forged\r\n"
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
    let direct = raw::open(balancer.backend).unwrap();
    assert!(visitor(&exchange(direct, "GET /", "X-Forwarded-For: forged\r\n", 0)).is_some());
}

impl Balancer {
    fn start(shop: &EchoShop, kind: ProxyKind, edits: &[(&str, &str)]) -> Self {
        let (proxy, ports) = (shop.proxy(kind, edits), Ports::reserve());
        // Traefik's recipe changes the entry point that had TLS.
        let backend = if kind == Traefik {
            proxy.tls_address
        } else {
            proxy.address
        };
        let address = SocketAddr::from(([127, 0, 0, 1], ports.first));
        let certificate = Certificate::new("shop.test");
        let dir = certificate.file.parent().unwrap();
        let pem = [&certificate.file, &certificate.key_file].map(|it| fs::read(it).unwrap());
        fs::write(dir.join("shop.pem"), pem.concat()).unwrap();
        let config = format!(
            "listen shop
                mode http
                bind {address} ssl crt shop.pem
                option forwardfor
                http-request set-header X-Forwarded-Proto https
                http-request del-header X-Forwarded-Host
                server proxy {backend} source {BALANCER}\n"
        );
        fs::write(dir.join("config"), config).unwrap();
        let mut haproxy = dying_with_parent("haproxy");
        let process = Process::spawn(haproxy.args(["-q", "-db", "-f", "config"]).current_dir(dir));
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
            backend,
            tls: tls.into(),
            _running: (process, proxy, ports),
        }
    }

    fn get(&self, source: [u8; 4], headers: &str) -> Response {
        let session = ClientConnection::new(Arc::clone(&self.tls), "shop.test".try_into().unwrap());
        let stream = StreamOwned::new(
            session.unwrap(),
            raw::open_from(source, self.address).unwrap(),
        );
        exchange(stream, "GET /", &format!("{JSON}{headers}"), 0)
    }

    /// A script gets one burst in all, through the balancer and around it.
    fn assert_forgeries_gain_nothing(&self, script: u8) {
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
            let (forged, direct) = (
                format!("{JSON}{forged}\r\n"),
                raw::open_from(source, self.backend).unwrap(),
            );
            for response in [
                exchange(direct, "GET /", &forged, 0),
                self.get(source, &forged),
            ] {
                assert!(
                    response.status == 400 || response.json()["state"] == "limited",
                    "{forged}{response:?}"
                );
            }
        }
    }
}
