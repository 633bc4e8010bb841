//! The `waiting-room` workload against sites that follow a script, most of them faulty.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustls::pki_types::pem::PemObject;
use serde_json::json;
use ticketing_harness::process::{run_to_exit, temp_dir};
use ticketing_harness::{Certificate, Ports};

use crate::{SHORT_TIMEOUTS, assert_stderr, loadgen, run};

const ROOM_COOKIE: &str = "ticketing-sale";

struct Request {
    head: String,
    /// Counts from 1, in the order of arrival.
    visitor: u64,
    /// The number of earlier responses to this visitor.
    step: u64,
}

/// The status with any headers, and the body.
type Response = (String, String);
type Script = fn(&Request) -> Response;

#[derive(Default)]
struct Counts {
    connections: AtomicU64,
    visitors: AtomicU64,
}

fn room(state: &str, number: u64) -> Response {
    let body = json!({"state": state, "number": number, "retry_after_ms": 10});
    (
        format!("429 Wait\r\nticketing-room: waiting\r\nset-cookie: {ROOM_COOKIE}=number"),
        body.to_string(),
    )
}

fn page(head: &str) -> Response {
    (head.to_owned(), "text ".repeat(2_000))
}

fn pass(head: &str) -> Response {
    page(&format!("{head}\r\nset-cookie: {ROOM_COOKIE}=pass"))
}

/// Returns the site's URL.
fn serve(script: Script, certificate: Option<&Certificate>) -> (String, Arc<Counts>) {
    let tls = certificate.map(|it| {
        let chain = vec![PemObject::from_pem_file(&it.file).unwrap()];
        let key = PemObject::from_pem_file(&it.key_file).unwrap();
        let config = rustls::ServerConfig::builder().with_no_client_auth();
        Arc::new(config.with_single_cert(chain, key).unwrap())
    });
    let (listener, counts) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Arc::<Counts>::default(),
    );
    let scheme = if tls.is_some() { "https" } else { "http" };
    let site = (
        format!("{scheme}://{}/sale?day=1", listener.local_addr().unwrap()),
        Arc::clone(&counts),
    );
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            counts.connections.fetch_add(1, Relaxed);
            let (counts, tls) = (
                Arc::clone(&counts),
                tls.clone().map(rustls::ServerConnection::new),
            );
            std::thread::spawn(move || match tls {
                Some(tls) => respond(
                    rustls::StreamOwned::new(tls.unwrap(), stream),
                    script,
                    &counts,
                ),
                None => respond(stream, script, &counts),
            });
        }
    });
    site
}

fn respond(stream: impl Read + Write, script: Script, counts: &Counts) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            stream.read_line(&mut head).ok().filter(|&it| it > 0)?;
        }
        let cookie = |name| {
            head.split([' ', ';', '\r'])
                .find_map(|it| it.strip_prefix(name)?.parse().ok())
        };
        let visitor =
            cookie("visitor=").unwrap_or_else(|| counts.visitors.fetch_add(1, Relaxed) + 1);
        let step = cookie("step=").map_or(0, |it| it + 1);
        let (head, body) = script(&Request {
            head,
            visitor,
            step,
        });
        let response = format!(
            "HTTP/1.1 {head}\r\nset-cookie: visitor={visitor}; Path=/\r\nset-cookie: step={step}; Path=/\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(response.as_bytes()).ok()?;
    }
}

/// With four connections, visitors arrive one at a time.
fn visit(url: &str, args: &str) -> Command {
    loadgen(&format!(
        "waiting-room {url} --seconds 0 --think 0 --connections 4 {args}"
    ))
}

#[test]
fn browsers_keep_cookies_and_follow_redirects_over_few_connections() {
    let script: Script = |it| match (it.step, it.head.split(' ').nth(1).unwrap()) {
        _ if !it.head.contains("authorization: staging") => page("401 Unauthorized"),
        (0, "/sale?day=1") => room("paused", it.visitor),
        (1, "/sale?day=1") => room("unavailable", it.visitor),
        (2, "/sale?day=1") => pass("302 Found\r\nlocation: en/"),
        (3, "/en/") | (4, "/cart") => page("200 OK"),
        (5, "/pay") => page("303 See Other\r\nlocation: https://bank.invalid/"),
        _ => page("500 Error"),
    };
    let (certificate, dir) = (Certificate::loopback(), temp_dir());
    let (url, counts) = serve(script, Some(&certificate));
    let args =
        "--visitors 50 --header Authorization:staging --page cart --page /pay --page /broken";
    let mut command = visit(
        &url,
        &format!("{args} --json - --html report.html --tls-ca"),
    );
    command.arg(&certificate.file).current_dir(&dir);
    let report = run(command, 0);
    assert_eq!(report["visitors"]["entered"], 50);
    assert_eq!(report["shop"]["count"], 100);
    assert_eq!(report["room_errors"]["count"], 50);
    let errors = json!({"/broken: HTTP 500 Internal Server Error": 50});
    assert_eq!(report["shop_errors"]["reasons"], errors);
    assert!(counts.connections.load(Relaxed) <= 4);
    let html = std::fs::read_to_string(dir.path().join("report.html")).unwrap();
    assert!(html.contains("50 had entered") && html.contains("Waiting visitors"));

    let untrusted = run_to_exit(&mut visit(&url, args));
    assert!(
        String::from_utf8_lossy(&untrusted.stderr).contains("--tls-ca"),
        "{untrusted:?}"
    );
    let mut trusted = visit(&url, &format!("{args} --failed-at-most 99"));
    trusted.env("SSL_CERT_FILE", &certificate.file);
    assert_stderr(&run_to_exit(&mut trusted), 1, "100 requests failed");
}

#[test]
fn visitors_leave_or_poll_slowly() {
    for (args, polls_max) in [
        ("--one-shot 1", 20),
        ("--leave 1 --leave-within 0.3 --slow 1", 40),
    ] {
        let (url, _) = serve(|it| room("waiting", it.visitor), None);
        let report = run(visit(&url, &format!("--visitors 20 --json - {args}")), 0);
        assert_eq!(report["visitors"]["left"], 20);
        assert!((20..=polls_max).contains(&report["poll"]["count"].as_u64().unwrap()));
    }
}

#[test]
fn scripts_and_limited_visitors_are_counted_apart() {
    /// Each visitor is refused until the script has entered three times, and been refused twice.
    fn site(request: &Request) -> Response {
        static JOINS: AtomicU64 = AtomicU64::new(0);
        let enters = match request.head.contains("x-forwarded-for: 203.0.113.1\r") {
            true => JOINS.fetch_add(1, Relaxed) < 3,
            false => request.step > 0 && JOINS.load(Relaxed) >= 5,
        };
        let refusal = json!({"state": "limited", "retry_after_ms": 10}).to_string();
        match enters {
            true => pass("200 OK"),
            false => (room("limited", 0).0, refusal),
        }
    }
    let report = run(
        visit(&serve(site, None).0, "--visitors 9 --scripts 1 --json -"),
        0,
    );
    let (scripts, visitors) = (&report["scripts"], &report["visitors"]);
    assert!(
        scripts["entered_early"] == 3 && scripts["refused"] != 0,
        "{scripts}"
    );
    assert!(
        visitors["entered"] == 9 && visitors["limited"] == 9,
        "{visitors}"
    );
}

#[test]
fn faulty_rooms_fail_the_run() {
    fn after_two_polls(request: &Request, number: u64, then: Response) -> Response {
        if request.step < 2 {
            room("waiting", number)
        } else {
            then
        }
    }
    /// Visitor 1 waits for two more polls after visitor 2 has loaded a page of the shop.
    fn unfair(request: &Request) -> Response {
        static STAGE: AtomicU64 = AtomicU64::new(0);
        match (request.visitor, request.step, STAGE.load(Relaxed)) {
            (1, _, 0) | (2, 0, _) => return room("waiting", request.visitor),
            (1, _, stage @ 1..=2) => {
                STAGE.store(stage + 1, Relaxed);
                return room("waiting", 1);
            }
            (2, 2, _) => STAGE.store(1, Relaxed),
            _ => {}
        }
        pass("200 OK")
    }
    let cases: [(Script, &str); 9] = [
        (unfair, "overtaken: number 1"),
        (
            |it| after_two_polls(it, it.visitor + 9 * it.step, pass("200 OK")),
            "lost number",
        ),
        (
            |it| after_two_polls(it, 7, pass("200 OK")),
            "duplicate number",
        ),
        (
            |it| after_two_polls(it, 9 - it.visitor, pass("200 OK")),
            "number regression",
        ),
        (
            |it| after_two_polls(it, it.visitor, page("200 OK")),
            "bypass",
        ),
        (
            |it| {
                if it.step == 0 {
                    pass("200 OK")
                } else {
                    room("waiting", 9)
                }
            },
            "lost pass",
        ),
        (|_| pass("502 Bad Gateway"), "every page of the shop failed"),
        (|_| room("closed", 0), "closed or full"),
        (|_| room("limited", 0), "--exempt-network"),
    ];
    for (script, expected) in cases {
        let report = run(visit(&serve(script, None).0, "--visitors 2 --json -"), 1);
        let reasons = format!("{}{}", report["failures"], report["violation_examples"]);
        assert!(reasons.contains(expected), "{expected}: {reasons}");
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_lasting_outage_ends_the_run() {
    let mut command = visit(&serve(|_| room("unavailable", 0), None).0, "--visitors 1");
    assert_stderr(
        &run_to_exit(command.env(SHORT_TIMEOUTS, "1")),
        1,
        "every poll has failed",
    );
}

#[test]
fn a_site_without_a_room_gets_one_visitor() {
    let cases: [(Script, &str); 5] = [
        (|_| page("200 OK"), "check that the proxy asks the gateway"),
        (|_| page("429 Slow Down"), "HTTP 429"),
        (
            |_| page("500 Error\r\ncontent-type: text/plain"),
            "Error: text text",
        ),
        (
            |_| page("301 Moved\r\nlocation: //www.invalid"),
            "redirects to //www.invalid",
        ),
        (
            |_| page("302 Found\r\nlocation: /\r\nconnection: close"),
            "more than 20 redirects",
        ),
    ];
    for (script, expected) in cases {
        let (url, counts) = serve(script, None);
        let output = run_to_exit(&mut loadgen(&format!(
            "waiting-room {url} --seconds 0 --scripts 3"
        )));
        assert_stderr(&output, 1, "found no waiting room");
        assert_stderr(&output, 1, expected);
        assert_eq!(counts.visitors.load(Relaxed), 1);
    }
}

#[test]
fn bad_options_name_the_remedy() {
    let ports = Ports::reserve();
    for (args, exit_code, expected) in [
        (
            &*format!("http://127.0.0.1:{}", ports.first),
            1,
            "cannot connect",
        ),
        ("shop.invalid", 2, "expected a URL"),
        ("http://shop.invalid:99999", 2, "the port must be"),
        ("http://me:secret@shop.invalid", 2, "--header"),
        ("http://shop.invalid --header x", 2, "expected a header"),
        ("http://shop.invalid --page //other.invalid", 2, "same site"),
        (
            "http://shop.invalid --tls-ca ca.pem",
            2,
            "requires an https URL",
        ),
        (
            "https://shop.invalid --tls-ca /dev/null",
            2,
            "no certificate",
        ),
    ] {
        assert_stderr(
            &run_to_exit(&mut loadgen(&format!("waiting-room {args}"))),
            exit_code,
            expected,
        );
    }
}
