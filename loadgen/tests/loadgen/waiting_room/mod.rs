//! Polling buyers against a cluster with two gateways, and against faulty gateways.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};
use ticketing_harness::admin::metric;
use ticketing_harness::process::{OVERRIDES_VARIABLE, clean_command, ticketing};
use ticketing_harness::{Certificate, Cluster, Gateway, Ports, Process, Signal, wait_until};

use crate::{LOADGEN, SHORT_TIMEOUTS, loadgen, run};

mod full_size;

const BEARER_TOKEN: &str = "the-bearer-token-of-the-gateways";
const ANY_ORDER: &str = "--overtaken-at-most 1000000";

/// Three nodes with TLS, and two gateways with a named credential.
struct Site {
    cluster: Cluster,
    gateways: Vec<Gateway>,
    /// With a certificate, the gateways use TLS and a bearer token.
    certificate: Option<Certificate>,
    /// For the gateways that start from now on.
    constants: &'static str,
    ports: Ports,
}

impl Site {
    fn start(mut cluster: Cluster, certificate: Option<Certificate>) -> Self {
        let root = cluster.root();
        let add = ["credential", "add", "shop", "--prefix=room", "--dir"];
        (cluster.command(&[&add[..], &[root.to_str().unwrap()]].concat())).unwrap();
        cluster.start_all().unwrap();
        let mut site = Self {
            cluster,
            gateways: Vec::new(),
            certificate,
            constants: "",
            ports: Ports::reserve(),
        };
        site.gateways = vec![site.start_gateway(0), site.start_gateway(1)];
        site
    }

    fn start_gateway(&self, index: u16) -> Gateway {
        let config = self.cluster.root().join("client-shop/client.toml");
        let listen = format!("--listen=127.0.0.1:{}", self.ports.first + index);
        let mut flags = vec![
            "--config",
            config.to_str().unwrap(),
            &listen,
            "--drain-delay=0",
        ];
        let mut command = ticketing();
        command.env(OVERRIDES_VARIABLE, self.constants);
        if let Some(it) = &self.certificate {
            flags.extend(["--tls-cert", it.file.to_str().unwrap()]);
            flags.extend(["--tls-key", it.key_file.to_str().unwrap()]);
            command.env("TICKETING_GATEWAY_TOKEN", BEARER_TOKEN);
        }
        Gateway::spawn(command, &flags).unwrap()
    }

    fn replace_gateway(&mut self, index: u16, signal: Signal) {
        let process = &mut self.gateways[usize::from(index)].process;
        process.signal(signal);
        assert_eq!(process.wait().unwrap().success(), signal == Signal::TERM);
        self.gateways[usize::from(index)] = self.start_gateway(index);
    }

    fn kill_leader(&mut self) {
        self.cluster.kill(self.cluster.leader().unwrap()).unwrap();
    }

    fn metric(&self, name: &str) -> u64 {
        metric(self.cluster.admin(self.cluster.leader().unwrap()), name)
    }
}

/// `TEST_LOADGEN_BINARY` selects another build.
fn buyers(args: &str) -> Command {
    static BINARY: LazyLock<String> =
        LazyLock::new(|| std::env::var("TEST_LOADGEN_BINARY").unwrap_or(LOADGEN.to_owned()));
    let mut command = clean_command(&*BINARY);
    command
        .args(["waiting-room", "--json", "-"])
        .args(args.split(' '));
    command.stdout(Stdio::piped());
    command
}

/// Waits for the report of a run that must pass.
fn finish(mut loadgen: Process) -> Value {
    let mut report: Value =
        serde_json::from_reader(BufReader::new(loadgen.0.stdout.take().unwrap())).unwrap();
    report["timeline"].take();
    assert!(loadgen.wait().unwrap().success(), "{report:#}");
    report
}

#[test]
fn no_place_is_lost_with_the_leader_or_a_gateway() {
    let cluster = Cluster::create_with(&["--tls"]).unwrap();
    let mut site = Site::start(cluster, Some(Certificate::loopback()));
    let [first, second] = [0, 1].map(|it| site.gateways[it].address);
    let mut command = buyers(&format!(
        "--gateway https://{first},https://{second} --connections 8 --buyers 120 --seconds 0 --permits 8 \
         --open-late --hold 200 --stock 100 --sleep 0.1 --sleep-for 0.5 --double-click 0.3 --lose-responses 0.3 {ANY_ORDER}"
    ));
    command
        .arg("--tls-ca")
        .arg(&site.certificate.as_ref().unwrap().file);
    command.env("TICKETING_GATEWAY_TOKEN", BEARER_TOKEN);
    let loadgen = Process::spawn(command.stderr(Stdio::null()));
    wait_until("buyers wait", || site.metric("waiting") > 10);
    site.kill_leader();
    site.replace_gateway(0, Signal::KILL);
    site.replace_gateway(1, Signal::TERM);

    let report = finish(loadgen);
    let count = |outcome: &str| report["outcomes"][outcome].as_u64().unwrap_or(0);
    assert!(
        count("granted") >= 100 && count("dismissed") > 0,
        "{report}"
    );
    assert_eq!(count("granted") + count("dismissed"), 120, "{report}");
}

/// Serves HTTP, and returns its URL. `respond` gets each body and a new token.
fn fake_gateway(respond: fn(&Value, u64) -> Option<Value>) -> String {
    let (listener, tokens) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Arc::new(AtomicU64::new(1)),
    );
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve =
        move |mut stream: BufReader<std::net::TcpStream>, tokens: &AtomicU64| -> Option<()> {
            loop {
                let head = (&mut stream)
                    .lines()
                    .map_while(Result::ok)
                    .take_while(|it| !it.is_empty());
                let length = head
                    .filter_map(|it| it.strip_prefix("content-length: ")?.parse().ok())
                    .last()?;
                let request: Value = serde_json::from_reader((&mut stream).take(length)).ok()?;
                let token = tokens.fetch_add(1, Relaxed);
                let success =
                    json!({"token": token.to_string(), "valid_for_ms": 250_000, "released": true});
                let body = respond(&request, token).unwrap_or(success).to_string();
                let response = format!(
                    "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
                stream.get_mut().write_all(response.as_bytes()).ok()?;
            }
        };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let tokens = Arc::clone(&tokens);
            std::thread::spawn(move || serve(BufReader::new(stream), &tokens));
        }
    });
    url
}

#[test]
fn faulty_gateways_fail_the_run() {
    fn refuse(request: &Value, code: &str) -> Option<Value> {
        request.get("permits").map(|_| json!({"code": code}))
    }
    let grants_all: fn(&Value, u64) -> Option<Value> = |_, _| None;
    for (respond, args, expected) in [
        (grants_all, "--permits 1 --hold 1000", "overlap"),
        (grants_all, "--double-click 1", "second permit"),
        (grants_all, "--lose-responses 1", "second permit"),
        (|it, _| refuse(it, "invalid"), "--stock 1", "lost place"),
        (|it, _| refuse(it, "dismissed"), "--stock 1", "lost place"),
        (|it, _| refuse(it, "timed_out"), "--stock 1", "lost place"),
        (
            |it, token| {
                (token > 1 && it["id"].to_string().contains("probe"))
                    .then(|| json!({"code": "held"}))
            },
            "--stock 1",
            "leaked permit",
        ),
    ] {
        let url = fake_gateway(respond);
        let hold = if args.contains("--hold") {
            ""
        } else {
            " --hold 0"
        };
        let mut command = loadgen(&format!(
            "waiting-room --gateway {url} --buyers 40 --seconds 0 --json - {args}{hold}"
        ));
        command.env(SHORT_TIMEOUTS, "1");
        let examples = run(command, 1)["violation_examples"].to_string();
        assert!(examples.contains(expected), "{args}: {examples}");
    }
}
