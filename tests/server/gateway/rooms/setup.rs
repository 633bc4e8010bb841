//! Mistakes of the operator, the proxy and the shop.

use std::fs;

use serde_json::json;
use tempfile::NamedTempFile;
use ticketing_harness::gateway::post;
use ticketing_harness::{Certificate, Signal, wait_until};

use super::*;

#[track_caller]
fn assert_only_the_log_has(remedy: &str, gateway: &Gateway, response: &Response) {
    assert!(
        response.status == 500
            && response.body.contains("One moment")
            && !response.body.contains(remedy),
        "{response:?}"
    );
    wait_until(remedy, || gateway.log().contains(remedy));
}

#[test]
fn errors_name_the_remedy_and_no_path_reaches_the_lock_api() {
    let options = Options::shards(2).token("the-token-of-all-clients");
    let server = Server::start(options.admin_token(ADMIN_TOKEN));
    room(&server, "create sale --rate=1/s");
    let mut command = ticketing();
    command.env(
        "TICKETING_CLIENT_TOKEN",
        server.add_credential("gateway-shop", "--prefix=shop/"),
    );
    let gateway =
        Gateway::spawn(command, &[LISTEN, &format!("--connect={}", server.address)]).unwrap();
    room(&server, "create shop/unvisited --rate=1/s");
    wait_until("only the forbidden room is unserved", || {
        let [forbidden, allowed] =
            ["status sale", "status shop/unvisited"].map(|it| room(&server, it));
        forbidden.contains(" unserved ")
            && forbidden.contains("shop allows shop/")
            && allowed.contains(" open ")
    });
    for (name, status, code, remedy) in [
        ("sale", 403, "forbidden", "prefixes"),
        ("shop/typo", 404, "invalid", "room create shop/typo"),
        ("../v1/acquire", 422, "invalid", "single slashes"),
    ] {
        let response = ask(&gateway, &format!("/rooms/{name}"), "");
        assert_only_the_log_has(remedy, &gateway, &response);
        assert!(
            !ask(&gateway, &format!("/auth-request/{name}"), "")
                .head
                .contains(remedy)
        );
        for operation in ["rooms/close", "rooms/reopen"] {
            gateway
                .call(operation, &json!({"room": name}))
                .assert_problem(status, code, remedy);
        }
    }
    let close = json!({"room": "shop/sale", "message": "a".repeat(501)});
    gateway
        .call("rooms/close", &close)
        .assert_problem(422, "invalid", "500 bytes");
    let from_page = post("rooms/close", "origin: null\r\n", &close);
    gateway
        .connect()
        .call(&from_page)
        .assert_problem(403, "forbidden", "web pages");
    gateway
        .get("/rooms/sale")
        .assert_problem(404, "invalid", "--rooms-listen");
    for header in ["", "x-forwarded-for: 192.0.2.1, unix:\r\n"] {
        let response = connect(&gateway).call(&format!("GET /rooms/sale HTTP/1.1\r\n{header}\r\n"));
        assert_only_the_log_has("X-Forwarded-For", &gateway, &response);
    }
    for request in [
        post("acquire", "", json!({"key": "shop/a", "lease_s": 1})),
        post("rooms/close", "", &close),
        request("/metrics", ""),
        request("/readyz", "x-forwarded-uri: /buy\r\n"),
    ] {
        assert_eq!(connect(&gateway).call(&request).status, 404);
    }
}

#[test]
fn a_room_is_unserved_until_a_gateway_has_a_rooms_listener() {
    let server = Server::start(Options::shards(2).admin_token(ADMIN_TOKEN));
    let _only_locks = Gateway::start(server.address, &[]);
    let status = room(&server, "create sale --rate=1/s");
    assert!(
        status.contains(" unserved ") && status.contains("--rooms-listen"),
        "{status}"
    );
    let _gateway = Gateway::start(server.address, &[LISTEN]);
    wait_until("the room is open", || {
        room(&server, "status").contains(" open ")
    });
}

#[test]
fn the_log_warns_of_a_scheme_or_a_host_that_voids_numbers() {
    let (server, gateway) = start("--rate=100/s", &[]);
    room(&server, "pause sale");
    let visit = |scheme, host, visitor: &Visitor| {
        let origin = format!("x-forwarded-proto: {scheme}\r\nx-forwarded-host: {host}\r\n");
        ask(&gateway, "/rooms/sale", &(origin + &visitor.headers()));
    };
    let (from_http, newcomer) = (Visitor::arrive(&gateway, "paused"), Visitor::default());
    visit("http", "127.0.0.1:8000", &newcomer);
    visit("https", "shop.test", &newcomer);
    for (scheme, host, visitor, warning) in [
        ("http", "shop.test", &newcomer, "serves shop.test over HTTP"),
        ("https", "shop.test", &from_http, "was issued over HTTP"),
        (
            "https",
            "www.shop.test",
            &newcomer,
            "both shop.test and www.shop.test",
        ),
    ] {
        visit(scheme, host, visitor);
        wait_until(warning, || gateway.log().contains(warning));
    }
    assert_eq!(
        gateway.log().matches("the room sale").count(),
        3,
        "{}",
        gateway.log()
    );
}

#[test]
fn a_later_flag_replaces_that_of_the_service() {
    let (_server, gateway) = start("--rate=1/s", &["--rooms-listen=127.0.0.2:0"]);
    assert_eq!(gateway.rooms.unwrap().ip().to_string(), "127.0.0.2");
}

#[test]
fn cleartext_is_refused_off_loopback() {
    let (server, certificate) = (Server::start(Options::in_memory()), Certificate::loopback());
    let cert = format!("--tls-cert={}", certificate.file.display());
    let key = format!("--tls-key={}", certificate.key_file.display());
    let gateway = Gateway::start(server.address, &["--rooms-listen=0.0.0.0:0", &cert, &key]);
    let response = ask(&gateway, "/rooms/sale", "");
    assert_only_the_log_has("https://", &gateway, &response);
}

#[test]
fn bad_flags_are_refused() {
    for (flags, expected) in [
        (&["--rooms-listen=192.0.2.1:0"][..], "needs TLS"),
        (
            &["--rooms-listen=192.0.2.1:0", "--allow-cleartext"],
            "check --rooms-listen",
        ),
        (&["--trusted-proxy=10.0.0.0/8"], "--rooms-listen"),
        (
            &[LISTEN, "--trusted-proxy=10.0.0.0/33"],
            "like 192.0.2.0/24",
        ),
        (
            &[LISTEN, "--trusted-proxy=::1,lb.test"],
            "like 192.0.2.0/24",
        ),
        (&[LISTEN, "--trusted-proxy=10.0.0.1/8"], "write 10.0.0.0/8"),
        (
            &[LISTEN, "--trusted-proxy=0.0.0.0/0"],
            "name only the networks",
        ),
        (&["--rooms-template=/dev/null"], "--rooms-listen"),
        (&[LISTEN, "--rooms-template=/dev/null"], "{{ polling }}"),
    ] {
        let flags = [flags, &["--connect=127.0.0.1:1"]].concat();
        let error = Gateway::spawn(ticketing(), &flags).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_template_of_the_guide_is_served_and_reloaded() {
    let guide = include_str!("../../../../docs/guide/rooms.md");
    let template = guide
        .split("```")
        .find_map(|it| it.strip_prefix("html\n"))
        .unwrap();
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, template).unwrap();
    let (server, gateway) = start(
        "--rate=1/s",
        &["--rooms-template", file.path().to_str().unwrap()],
    );
    room(&server, "pause sale");
    assert!(
        ask(&gateway, "/rooms/sale", "accept-language: de-CH\r\n")
            .body
            .contains("Vor Ihnen: 0")
    );
    for (source, log, page) in [
        (
            "{{ polling }}{{ typo }}",
            "keeping the current template",
            "Ahead of you",
        ),
        (
            "{{ polling }}{{ room }} is {{ state }}",
            "reloaded the template",
            "sale is paused",
        ),
    ] {
        fs::write(&file, source).unwrap();
        gateway.process.signal(Signal::HUP);
        wait_until(log, || gateway.log().contains(log));
        assert!(ask(&gateway, "/rooms/sale", "").body.contains(page));
    }
}
