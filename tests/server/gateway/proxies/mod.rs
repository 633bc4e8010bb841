//! Rolling restarts and starved gateways behind the proxy configurations in `deploy/proxies`.

mod balancer;
mod logs;
mod open_requests;
mod rooms;

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use serde_json::{Value, json};
use ticketing_harness::process::{dying_with_parent, ticketing};
use ticketing_harness::room_proxy::{nginx_config, read_shipped};
use ticketing_harness::{
    Certificate, Gateway, Options, Ports, Process, Server, Signal, TIMEOUT, millis, wait_until,
};
use ureq::tls::TlsConfig;

const TOKEN: &str = "the-bearer-token-of-the-gateways";
/// Outlasts one attempt to connect in the shipped configurations.
const STARVATION: Duration = Duration::from_secs(6);
static HAPROXY: LazyLock<String> = LazyLock::new(|| read_shipped("haproxy.cfg"));
static NGINX: LazyLock<String> = LazyLock::new(|| read_shipped("nginx.conf"));

#[test]
#[ignore = "needs HAProxy: make proxies"]
fn haproxy_with_checks() {
    with_pool("haproxy -db -f", &HAPROXY, restart_under_load);
}

#[test]
#[ignore = "needs HAProxy: make proxies"]
fn haproxy_without_checks() {
    let config = HAPROXY.replace("default-server check", "default-server no-check");
    assert_ne!(config, *HAPROXY);
    with_pool("haproxy -db -f", &config, restart_under_load);
}

#[test]
#[ignore = "needs HAProxy: make proxies"]
fn haproxy_verifies_the_gateways_name_and_not_the_callers_host() {
    let default_since_3_3 = "backend gateways\n default-server sni req.hdr(host),field(1,:)\n";
    let config = HAPROXY.replace("\nbackend gateways\n", &format!("\n{default_since_3_3}"));
    assert_ne!(config, *HAPROXY);
    with_pool("haproxy -db -f", &config, |pool| {
        caller(pool.front)("acquire", json!({"key": "seat", "lease_s": 30}));
    });
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx() {
    with_pool(
        "nginx -e stderr -p . -c",
        &nginx_config(&NGINX),
        restart_under_load,
    );
}

#[test]
#[ignore = "needs HAProxy: make proxies"]
fn haproxy_waits_for_starved_gateways() {
    starve_both_gateways(
        "haproxy -db -f",
        &HAPROXY,
        &["gateways/first is DOWN", "gateways/second is DOWN"],
    );
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_waits_for_starved_gateways() {
    starve_both_gateways("nginx -e stderr -p . -c", &nginx_config(&NGINX), &[]);
}

/// Two gateways behind a proxy.
struct Pool<'a> {
    front: &'a str,
    gateways: [Gateway; 2],
    start: &'a (dyn Fn(&str) -> Gateway + Sync),
    proxy_log: &'a Path,
}

fn with_pool(proxy: &str, config: &str, test: impl FnOnce(Pool<'_>)) {
    let (server, ports) = (Server::start(Options::in_memory()), Ports::reserve());
    let [front, first, second] = [0, 1, 2].map(|it| format!("127.0.0.1:{}", ports.first + it));
    let certificate = Certificate::new("gateway.internal");
    let dir = certificate.file.parent().unwrap();
    let pem = [&certificate.file, &certificate.key_file].map(|it| fs::read(it).unwrap());
    let config = config
        .replace("10.0.0.10:443", &front)
        .replace("10.0.0.1:8225", &first)
        .replace("10.0.0.2:8225", &second)
        .replace("/etc/ticketing-proxy", dir.to_str().unwrap());
    fs::write(dir.join("ca.pem"), &pem[0]).unwrap();
    fs::write(dir.join("proxy.pem"), pem.concat()).unwrap();
    fs::write(dir.join("config"), config).unwrap();

    let start = |listen: &str| {
        let (mut command, connect) = (ticketing(), server.address.to_string());
        command
            .current_dir(dir)
            .env("TICKETING_GATEWAY_TOKEN", TOKEN);
        let tls = ["--tls-cert=node.pem", "--tls-key=node.key"];
        let flags = [["--listen", listen], ["--connect", &connect], tls].concat();
        Gateway::spawn(command, &flags).unwrap()
    };
    let gateways = [start(&first), start(&second)];
    let (program, flags) = proxy.split_once(' ').unwrap();
    let mut proxy = dying_with_parent(program);
    let proxy_log = &dir.join("log");
    proxy.stderr(fs::File::create(proxy_log).unwrap());
    let _proxy = Process::spawn(proxy.args(flags.split(' ')).arg("config").current_dir(dir));
    wait_until("the proxy listens", || TcpStream::connect(&front).is_ok());
    test(Pool {
        front: &front,
        gateways,
        start: &start,
        proxy_log,
    });
}

/// The calls begin once the proxy has logged `failed_checks`.
fn starve_both_gateways(proxy: &str, config: &str, failed_checks: &[&str]) {
    with_pool(proxy, config, |pool| {
        let signal = |signal| {
            pool.gateways
                .iter()
                .for_each(|it| it.process.signal(signal))
        };
        signal(Signal::STOP);
        for line in failed_checks {
            wait_until(line, || {
                fs::read_to_string(pool.proxy_log).unwrap().contains(line)
            });
        }
        std::thread::scope(|scope| {
            for key in 0..60 {
                let acquire = json!({"key": key.to_string(), "lease_s": 30});
                scope.spawn(|| caller(pool.front)("acquire", acquire));
            }
            std::thread::sleep(STARVATION);
            signal(Signal::CONT);
        });
    });
}

fn restart_under_load(
    Pool {
        front,
        mut gateways,
        start,
        ..
    }: Pool<'_>,
) {
    let (is_done, pairs) = (AtomicBool::new(false), AtomicUsize::new(0));
    let keep_locking = |key: String| {
        let call = caller(front);
        while !is_done.load(Relaxed) {
            let grant = call("acquire", json!({"key": key, "lease_s": 30, "wait_s": 30}));
            std::thread::sleep(millis(10));
            let release = call("release", json!({"key": key, "token": grant["token"]}));
            assert_eq!(release["released"], true);
            pairs.fetch_add(1, Relaxed);
        }
    };
    let wait_for_load = || {
        let wanted = pairs.load(Relaxed) + 50;
        wait_until("calls succeed", || pairs.load(Relaxed) > wanted);
    };
    std::thread::scope(|scope| {
        // Half of the callers wait for the same key.
        for caller in 0..12 {
            scope.spawn(move || keep_locking(format!("seat/{}", caller.max(6))));
        }
        let restarts = scope.spawn(|| {
            wait_for_load();
            for gateway in &mut gateways {
                gateway.process.signal(Signal::TERM);
                assert!(gateway.process.wait().unwrap().success());
                *gateway = start(&gateway.address.to_string());
            }
            wait_for_load();
        });
        let result = restarts.join();
        is_done.store(true, Relaxed);
        result.unwrap();
    });
}

/// Makes calls on a persistent connection, and panics if one fails.
fn caller(address: &str) -> impl Fn(&str, Value) -> Value {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
        .disable_verification(true);
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .timeout_global(Some(TIMEOUT))
        .tls_config(tls.build());
    let agent = config.build().new_agent();
    move |operation, body| {
        let response = agent
            .post(format!("https://{address}/v1/{operation}"))
            .header("authorization", format!("Bearer {TOKEN}"))
            .content_type("application/json")
            .send(body.to_string());
        serde_json::from_reader(response.expect(operation).into_body().into_reader()).unwrap()
    }
}
