//! The admin address's roles, TLS, and the isolation of one role from another.

use std::fs;
use std::io::{BufRead as _, BufReader, Write};

use ticketing_harness::cluster::{edit_config, extend_config};
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::raw::{open, open_from, read_until_closed};
use ticketing_harness::{Certificate, Cluster, Result, Signal};
use ticketing_node::limits::{
    ADMIN_ACCEPT_STREAK, ADMIN_CONNECTIONS, ADMIN_CONNECTIONS_PER_TOKEN, ADMIN_REQUESTS,
};
use ticketing_security::auth_log::AUTH_LOG_BURST_LINES;

use super::wire::{Wire, client_config, connect};

fn send(wire: &mut dyn Write, request: &str, token: &str) -> Option<()> {
    let header = match token {
        "" => String::new(),
        _ => format!("Authorization: Bearer {token}\r\n"),
    };
    wire.write_all(format!("{request} HTTP/1.1\r\n{header}\r\n").as_bytes())
        .ok()
}

/// Returns the status and the body, and leaves the connection open.
fn call(wire: &mut dyn Wire, request: &str, token: &str) -> Option<(u16, String)> {
    send(wire, request, token)?;
    let (mut reader, mut head) = (BufReader::new(wire), String::new());
    while reader.read_line(&mut head).ok()? > 2 {}
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: "))?;
    let body = std::io::read_to_string(std::io::Read::take(reader, length.parse().ok()?));
    Some((head[9..12].parse().ok()?, body.ok()?))
}

fn code(cluster: &Cluster, request: &str, token: &str) -> Option<u16> {
    Some(call(&mut open(cluster.admin(0)).ok()?, request, token)?.0)
}

fn start_node() -> Result<Cluster> {
    let mut cluster = Cluster::create()?;
    cluster.start_node(0)?;
    Ok(cluster)
}

#[test]
fn the_read_token_only_reads_and_can_be_required_on_loopback() -> Result {
    let mut cluster = start_node()?;
    cluster.add_settings("require_read_token = true")?;
    cluster.signal(0, Signal::HUP)?;
    cluster.wait_until("a token is required", || {
        code(&cluster, "GET /status", "") == Some(401)
    })?;
    let tokens = ["none", "client", "peer", "read", "admin"].map(|kind| cluster.token(kind));
    let codes = |request: &str| {
        tokens
            .each_ref()
            .map(|token| code(&cluster, request, token).expect("a reply"))
    };
    for path in ["status", "metrics", "locks", "events", "history", "session"] {
        assert_eq!(
            codes(&format!("GET /{path}")),
            [401, 401, 401, 200, 200],
            "{path}"
        );
    }
    assert_eq!(codes("GET /peers/x/locks"), [401, 401, 401, 502, 502]);
    for request in ["POST /commands", "POST /peers/x/commands"] {
        assert_eq!(codes(request), [401, 401, 401, 403, 415], "{request}");
    }
    assert_eq!(codes("GET /healthz"), [200; 5]);
    let admin = format!("--admin={}", cluster.admin(0));
    let run = |command: &str| {
        stdout_of(
            ticketing()
                .args([command, &admin])
                .env("TICKETING_READ_TOKEN", &tokens[3]),
        )
    };
    assert!(run("drain").is_err_and(|it| it.contains("the token is read-only")));
    run("locks").map(drop)
}

#[test]
fn a_session_is_read_only_and_ends_with_the_process_or_the_token() -> Result {
    let mut cluster = start_node()?;
    assert_eq!(code(&cluster, "GET /session", ""), Some(401));
    for restarts in [false, true] {
        let mut stream = open(cluster.admin(0)).expect("connect");
        let (_, body) =
            call(&mut stream, "GET /session", &cluster.token("admin")).expect("a reply");
        let session = body.trim_matches('"');
        assert_eq!(code(&cluster, "GET /status", session), Some(200));
        assert_eq!(code(&cluster, "POST /commands", session), Some(403));
        if restarts {
            cluster.kill(0)?;
            cluster.start_node(0)?;
        } else {
            fs::write(
                cluster.node_dir(0).join("read.token"),
                "another-read-only-token",
            )
            .expect("write token");
            cluster.signal(0, Signal::HUP)?;
        }
        cluster.wait_until("the session ends", || {
            code(&cluster, "GET /status", session) == Some(401)
        })?;
    }
    Ok(())
}

#[test]
fn tls_admits_only_local_cleartext_without_a_token_and_reloads_its_certificate() -> Result {
    let (mut cluster, certificate) = (Cluster::create()?, Certificate::loopback());
    cluster.add_settings("admin_tls = true")?;
    extend_config(&cluster.node_dir(0), &certificate.client_section())?;
    cluster.start_node(0)?;
    let token = cluster.token("read");
    let (tls, mut sent) = (client_config(&certificate, None), Vec::new());
    let mut wire = connect(cluster.admin(0), Some(&tls), &mut sent);
    let (_, session) = call(&mut *wire, "GET /session", &token).expect("a reply");
    let plain = |request, token| call(&mut open(cluster.admin(0)).ok()?, request, token);
    let refusal = plain("GET /metrics", "a-wrong-token").expect("a reply");
    assert_eq!(refusal.0, 426);
    assert!(refusal.1.contains("a token was sent without TLS"));
    let admin = cluster.token("admin");
    for token in [&token, &admin, session.trim_matches('"')] {
        for request in [
            "GET /metrics",
            "GET /session",
            "GET /healthz",
            "POST /commands",
        ] {
            assert_eq!(plain(request, token).as_ref(), Some(&refusal), "{request}");
        }
    }
    assert_eq!(code(&cluster, "GET /healthz", ""), Some(200));
    let (_, dashboard) = plain("GET /", "").expect("a reply");
    assert!(dashboard.contains(r#"data-has-tls="true""#));
    cluster.wait_until("the node logs the exposed token", || {
        cluster.log(0).contains("a token was sent without TLS")
    })?;
    cluster.kill(0)?;
    edit_config(
        &cluster.node_dir(0),
        &[("admin = \"127.0.0.1", "admin = \"0.0.0.0")],
    )?;
    cluster.spawn(0)?;
    cluster.wait_until("the node listens", || open(cluster.admin(0)).is_ok())?;
    assert_eq!(code(&cluster, "GET /healthz", ""), Some(426));
    let scrapes = || {
        let (tls, mut sent) = (client_config(&certificate, None), Vec::new());
        let mut wire = connect(cluster.admin(0), Some(&tls), &mut sent);
        call(&mut *wire, "GET /metrics", &token).is_some_and(|it| it.0 == 200)
    };
    assert!(scrapes());
    certificate.replace_with(&Certificate::loopback());
    assert!(!scrapes());
    cluster.signal(0, Signal::HUP)?;
    cluster.wait_until("the new certificate is in use", scrapes)
}

#[test]
fn a_flood_evicts_neither_another_source_nor_another_role() -> Result {
    let cluster = start_node()?;
    let admin = cluster.token("admin");
    let open = |host| open_from([127, 0, 0, host], cluster.admin(0)).expect("connect");
    let open_as = |token: &str| {
        let mut stream = open(1);
        call(&mut stream, "GET /healthz", token).expect("a reply");
        call(&mut stream, "GET /healthz", "").expect("a reply");
        stream
    };
    let (silent, operator) = (open(2), open_as(&admin));
    let mut anonymous = [1; ADMIN_CONNECTIONS].map(open);
    let mut readers = [&*cluster.token("read"); ADMIN_CONNECTIONS_PER_TOKEN + 2].map(open_as);
    read_until_closed(&mut anonymous[0]);
    read_until_closed(&mut readers[0]);
    for mut stream in [silent, operator] {
        assert_eq!(
            call(&mut stream, "GET /status", &admin).expect("a reply").0,
            200
        );
    }
    Ok(())
}

#[test]
fn a_backlog_is_shed_at_the_expense_of_its_source() -> Result {
    let cluster = start_node()?;
    let open = |host| open_from([127, 0, 0, host], cluster.admin(0)).expect("connect");
    cluster.signal(0, Signal::STOP)?;
    let [_flood @ .., mut last] = [3; ADMIN_ACCEPT_STREAK + ADMIN_CONNECTIONS].map(open);
    let mut other = open(2);
    cluster.signal(0, Signal::CONT)?;
    assert!(call(&mut other, "GET /healthz", "").is_some());
    assert_eq!(call(&mut last, "GET /healthz", ""), None);
    Ok(())
}

#[test]
fn slow_requests_use_up_only_the_limit_of_their_role_and_peer() -> Result {
    let cluster = Cluster::start()?;
    cluster.wait_healthy()?;
    let leader = cluster.leader()?;
    let frozen = if leader == 1 { 2 } else { 1 };
    let members = cluster.status(0).expect("a status")["members"].take();
    let relayed = |id: &str| format!("GET /peers/{id}/status");
    let [slow, fast] =
        [frozen, 3 - frozen].map(|slot| relayed(members[slot]["node_id"].as_str().expect("an ID")));
    let mut stream = open(cluster.admin(0)).expect("connect");
    let refusal = call(&mut stream, &relayed(&"1".repeat(32)), "").expect("a reply");
    assert!(refusal.1.contains("not a connected peer"), "{refusal:?}");
    for kinds in [["none", "read"], ["read", "admin"]] {
        let [token, other_token] = kinds.map(|kind| cluster.token(kind));
        cluster.signal(frozen, Signal::STOP)?;
        let mut flood =
            Vec::from_iter((0..2 * ADMIN_REQUESTS).flat_map(|_| open(cluster.admin(0))));
        flood.iter_mut().for_each(|it| _ = send(it, &slow, &token));
        cluster.wait_until("the limit is reached", || {
            code(&cluster, &slow, &token) == Some(503)
        })?;
        for request in ["GET /metrics", "GET /status", "GET /locks", &fast] {
            assert_eq!(code(&cluster, request, &token), Some(200), "{request}");
        }
        let mut other = open(cluster.admin(0)).expect("connect");
        send(&mut other, &slow, &other_token);
        cluster.signal(frozen, Signal::CONT)?;
        let head = BufReader::new(other).lines().next().expect("a reply");
        assert!(!head.expect("a status line").contains("503"));
    }
    Ok(())
}

#[test]
fn failures_are_logged_with_their_address_and_rate_limited() -> Result {
    let cluster = start_node()?;
    let mut stream = open_from([127, 0, 0, 9], cluster.admin(0)).expect("connect");
    for _ in 0..50 {
        call(&mut stream, "GET /locks", "a-guess-at-the-token");
    }
    let mut command = cluster.admin_command(&["status", "--admin", &cluster.admin(0).to_string()]);
    assert!(stdout_of(command.env("TICKETING_ADMIN_TOKEN", "a-guess-at-the-token")).is_err());
    cluster.wait_until("the command is logged", || {
        cluster.log(0).contains("wrong token address=127.0.0.1:")
    })?;
    let (log, burst) = (cluster.log(0), AUTH_LOG_BURST_LINES.get() as usize);
    assert!((burst..3 * burst).contains(&log.matches("address=127.0.0.9:").count()));
    assert!(!log.contains("a-guess"));
    Ok(())
}
