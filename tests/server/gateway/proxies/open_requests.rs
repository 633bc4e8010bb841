//! The bound on the requests that one visitor has open at the shop.

use std::thread::scope;

use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::room_proxy::OPEN_REQUESTS_MAX;
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx};
use ticketing_harness::{Ports, wait_until};

use super::rooms::{cookie, enter, get, send, visitor};

const REQUESTS: usize = 90;

pub(super) fn one_pass_cannot_overload_the_shop(kind: ProxyKind) {
    overload_with_one_pass(kind, &[], "/slow");
}

/// nginx asks the room twice about such a request, which must still take only one slot.
#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_bounds_a_front_controller() {
    let site = "location /pretty { try_files /missing /slow; } location / {";
    overload_with_one_pass(Nginx, &[("location / {", site)], "/pretty");
}

/// The guide's recipe for a shop that is not at one IPv4 address.
#[test]
#[ignore = "needs Caddy: make proxies"]
fn caddy_bounds_a_shop_behind_a_second_site() {
    let ports = Ports::reserve();
    let port = ports.first;
    let second_site = format!(
        "room.caddy\nhttp://:{port} {{\nbind 127.0.0.1\n\
         reverse_proxy 127.0.0.1:8000 {{\ntrusted_proxies 127.0.0.1\n}}\n}}\n"
    );
    let edits = [
        ("]:8000", &format!("]:{port}")[..]),
        ("room.caddy\n", &second_site),
    ];
    overload_with_one_pass(Caddy, &edits, "/slow");
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_refuses_a_request_that_gets_no_slot() {
    let shop = EchoShop::start();
    let proxy = shop.proxy(Nginx, &[("auth_delay 200ms", "auth_delay 1ms")]);
    let pass = cookie(&enter(&proxy, ""));
    scope(|scope| {
        let _hold = shop.hold_slow_requests();
        for _ in 0..OPEN_REQUESTS_MAX {
            scope.spawn(|| assert_eq!(get(&proxy, "/slow", &pass).status, 200));
        }
        wait_until("the slots are taken", || {
            shop.slow_requests_peak() == OPEN_REQUESTS_MAX
        });
        shop.access_log();
        let refused = send(&proxy, "POST /buy", &pass, 5);
        assert_eq!(refused.status, 429);
        assert!(refused.body.contains("open requests"), "{refused:?}");
        assert_eq!(shop.access_log(), [""; 0]);
    });
    assert_eq!(get(&proxy, "/buy", &pass).status, 200);
}

/// The proxy must forward `path` to `/slow`.
fn overload_with_one_pass(kind: ProxyKind, edits: &[(&str, &str)], path: &str) {
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, edits);
    let entry = enter(&proxy, "");
    let pass = cookie(&entry);
    let url = format!("http://{}/health", proxy.address);
    let check = format!("set --health-url={url} --health-timeout=30s");
    shop.site.room(&check).unwrap();

    scope(|scope| {
        let _hold = shop.hold_slow_requests();
        for index in 0..REQUESTS {
            let headers = disguise(&pass, index);
            let (proxy, number) = (&proxy, visitor(&entry));
            scope.spawn(move || {
                let (method, bytes) = [("GET", 0), ("POST", 20_000)][index % 2];
                let response = send(proxy, &format!("{method} {path}"), &headers, bytes);
                assert_eq!((response.status, visitor(&response)), (200, number));
                assert!(response.body.ends_with(&format!("\n{bytes} bytes\n")));
            });
        }
        wait_until("the slots are taken", || {
            shop.slow_requests_peak() >= OPEN_REQUESTS_MAX
        });
        shop.access_log();
        let mut checks = 0;
        wait_until("each gateway could have failed two checks", || {
            checks += shop.access_log().concat().matches("/health").count();
            checks > 5
        });
        assert_eq!(shop.site.status().unwrap()["state"], "open");
        assert_ne!(visitor(&enter(&proxy, "")), visitor(&entry));
        assert_eq!(get(&proxy, "/static/a", &pass).status, 200);
    });
    // Caddy has a separate pool of connections for WebSocket handshakes.
    let pools = if kind == Caddy { 2 } else { 1 };
    let peak = shop.slow_requests_peak();
    assert!(peak <= pools * OPEN_REQUESTS_MAX, "{peak} were open");
}

/// The headers of a script that tries to pass for several visitors.
fn disguise(pass: &str, index: usize) -> String {
    let cookie = pass.trim_start_matches("Cookie: ").trim_end();
    let (name, _) = cookie.split_once('=').unwrap();
    match index % 5 {
        0 => format!("Cookie: {name}={index}; {cookie}\r\n"),
        1 => format!("cookie: a={index}\r\nCOOKIE: {cookie}; {name}={index}\r\n"),
        2 => format!("{pass}X-Forwarded-For: 192.0.2.{index}\r\n"),
        3 => format!("{pass}Ticketing-Slot: {index}\r\nTicketing-Room: entering\r\n"),
        _ => format!("{pass}Connection: Upgrade\r\nUpgrade: websocket\r\n"),
    }
}
