//! Numbers, passes and pages.

use std::io::Write as _;

use serde_json::json;
use ticketing_gateway::rooms::limits::HEAD_BYTES_MAX;
use ticketing_harness::{repeat_until, wait_until};

use super::*;

/// A browser sends these with another site's POST, if the shop has set them with `SameSite=None`.
const SHOP_COOKIES: &str = "cookie: ticketing_session=a; ticketing-session=a; __Host-ticketing-id=a; \
    ticketing=1; ticketing-sale2=a; ticketing-sale=a; ticketing_room_probes=1\r\n";

#[test]
fn a_visitor_waits_through_every_state_and_enters_at_another_gateway() {
    let (server, gateway) = start("--rate=1/min --opens-at=2099-01-01T00:00:00Z", &[]);
    Visitor::arrive(&gateway, "scheduled");
    let mut visitor = Visitor::default();
    let first = visitor.poll(&gateway);
    for (name, value) in [
        ("ticketing-room", "waiting"),
        ("retry-after", "2"),
        ("cache-control", "no-store"),
    ] {
        assert_eq!(first.header(name), Some(value));
    }
    let opens_in_s = first.json()["opens_in_s"].as_u64().unwrap();
    assert_eq!(first.json()["estimated_wait_s"], opens_in_s + 60);

    room(&server, "pause sale");
    let paused = visitor.poll_until(&gateway, "paused").json();
    assert!(paused["position"] == 1 && paused["estimated_wait_s"].is_null());

    let closed = gateway.call(
        "rooms/close",
        &json!({"room": "sale", "message": "<Sold out>"}),
    );
    assert_eq!(closed.json(), json!({"state": "closed"}));
    let newcomer = ask(&gateway, "/rooms/sale", "").body;
    assert!(newcomer.contains("&lt;Sold out&gt;") && !newcomer.contains("Your number"));
    assert_eq!(visitor.poll_until(&gateway, "closed").json()["number"], 2);
    let reopened = gateway.call("rooms/reopen", &json!({"room": "sale"}));
    assert_eq!(reopened.json(), json!({"state": "paused"}));

    room(&server, "set sale --rate=100/s --opens-at=now");
    room(&server, "resume sale");
    let (other, mut replay) = (Gateway::start(server.address, &[LISTEN]), visitor.clone());
    visitor.poll_until(&other, "entered");
    replay.poll_until(&gateway, "entered");
    assert_eq!(replay.cookie, visitor.cookie);
    let inside = visitor.poll(&gateway);
    assert_eq!(
        (
            inside.header("ticketing-visitor"),
            inside.header("set-cookie")
        ),
        (Some("2"), None)
    );
    gateway.wait_metric("room_requests_total{outcome=\"passed\"}", 1);

    let script = ask(
        &gateway,
        "/rooms/sale",
        &(visitor.headers() + "ticketing-poll: 1\r\n"),
    );
    assert_eq!(
        (script.status, script.header("ticketing-room")),
        (429, Some("called"))
    );
}

#[test]
fn returning_visitors_raise_the_position_and_the_estimate_together() {
    let options = Options::shards(2).limits("room_first_presence_ms = 100");
    let (_server, gateway) =
        start_with(options, "--rate=1/min --opens-at=2099-01-01T00:00:00Z", &[]);
    let [absent @ .., mut visitor] = [(); 4].map(|()| Visitor::arrive(&gateway, "scheduled"));
    let mut sees = |expected| {
        wait_until("the position changes", || {
            let notice = visitor.poll(&gateway).json();
            let [position, opens_in_s] =
                ["position", "opens_in_s"].map(|it| notice[it].as_u64().unwrap());
            assert_eq!(notice["estimated_wait_s"], opens_in_s + 60 * position);
            position == expected
        });
    };
    sees(0);
    absent
        .into_iter()
        .for_each(|mut it| drop(it.poll(&gateway)));
    sees(3);
}

#[test]
fn ended_foreign_and_damaged_cookies_make_a_new_visitor() {
    let (server, gateway) = start("--rate=100/s --session=1s --network-share=off", &[]);
    let mut ended = Visitor::arrive(&gateway, "entered");
    room(&server, "pause sale");
    room(&server, "create other --rate=100/s");
    let pass = ask(&gateway, "/rooms/other", "x-forwarded-proto: https\r\n");
    let pass = pass.header("set-cookie").unwrap();
    assert!(pass.contains("; Secure"));
    // This discards the renewed passes.
    wait_until("the session ends", || {
        ended.clone().poll(&gateway).status == 429
    });
    ended.poll_until(&gateway, "paused");
    let notice = ended.poll(&gateway).json();
    assert_eq!(notice["expired"], "session");
    let mut number = notice["number"].as_u64().unwrap();
    assert!(number > 1);
    let renamed = pass.replace("ticketing-other", "ticketing-sale");
    let huge = format!("ticketing-sale={}", "A".repeat(HEAD_BYTES_MAX / 2));
    for cookie in [
        pass.as_bytes(),
        renamed.as_bytes(),
        huge.as_bytes(),
        b"ticketing-sale=\xff",
        b"ticketing-sale=\x01",
    ] {
        let mut caller = connect(&gateway);
        caller.send(request("/rooms/sale?room=other", JSON).trim_end());
        let rest = [b"\r\nticketing-visitor: 1\r\ncookie: ", cookie, b"\r\n\r\n"];
        caller.0.get_mut().write_all(&rest.concat()).unwrap();
        number += 1;
        assert_eq!(caller.response().json()["number"], number);
    }
    let mut caller = connect(&gateway);
    caller.send(&request("/rooms/sale", &format!("cookie: {huge}{huge}"))[..HEAD_BYTES_MAX]);
    assert_eq!(caller.response().status, 431);
}

#[test]
fn a_gateway_renews_a_pass_without_the_cluster() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let mut visitor = Visitor::arrive(&gateway, "entered");
    room(&server, "set sale --session=1h");
    wait_until("the gateway has the change", || {
        visitor
            .clone()
            .poll(&gateway)
            .header("set-cookie")
            .is_some()
    });
    drop(server);
    for cache_control in [Some("no-store"), None] {
        let response = visitor.poll(&gateway);
        assert_eq!(
            ["ticketing-visitor", "cache-control"].map(|it| response.header(it)),
            [Some("1"), cache_control]
        );
    }
}

#[test]
fn a_request_that_hides_the_cookie_does_not_replace_it() {
    let (server, gateway) = start("--rate=100/s --network-share=off", &[]);
    for command in ["status sale", "pause sale"] {
        room(&server, command);
        for (headers, sets_cookie) in [
            (
                "origin: https://bank.test\r\nsec-fetch-site: cross-site",
                false,
            ),
            (
                "origin: http://bank.test\r\nx-forwarded-host: shop.test",
                false,
            ),
            (
                "origin: http://shop.test:81\r\nx-forwarded-host: shop.test",
                true,
            ),
            (
                "sec-fetch-site: cross-site\r\nsec-fetch-dest: iframe",
                false,
            ),
            ("origin: null\r\nsec-fetch-site: same-origin", true),
            (
                "sec-fetch-site: cross-site\r\nsec-fetch-dest: document",
                true,
            ),
        ] {
            let response = ask(
                &gateway,
                "/rooms/sale",
                &format!("{headers}\r\n{SHOP_COOKIES}"),
            );
            assert!(!response.head.contains("ticketing="), "it is the shop's");
            assert_eq!(
                response.head.contains("ticketing-sale="),
                sets_cookie,
                "{headers}"
            );
        }
    }
}

#[test]
fn a_browser_without_cookies_stops_polling() {
    let (server, gateway) = start("--rate=100/s", &[]);
    room(&server, "pause sale");
    let refresh = "x-forwarded-uri: /a/b?c\r\nreferer: https://shop.test/a/b?c\r\n";
    for headers in ["ticketing-poll: 1\r\n", refresh] {
        let page = ask(&gateway, "/rooms/sale", headers).body;
        assert!(page.contains("allow cookies") && !page.contains("<meta http-equiv"));
        let page = ask(
            &gateway,
            "/rooms/sale",
            &format!("{headers}cookie: ticketing_room_probe=1\r\n"),
        )
        .body;
        assert!(page.contains("Your number") && page.contains("<meta http-equiv"));
    }
}

#[test]
fn a_full_room_refuses_only_newcomers() {
    let options =
        Options::in_memory().limits("room_numbers = 1200\nroom_first_presence_ms = 90000");
    let (server, gateway) = start_with(options, "--rate=1/s --network-share=off", &[]);
    room(&server, "pause sale");
    let mut first = Visitor::arrive(&gateway, "paused");
    repeat_until("the room is full", || {
        let joins = [(); 32].map(|()| send(&gateway, "/rooms/sale", JSON));
        joins.map(|mut it| state_of(&it.response())) == ["full"; 32]
    });
    assert_eq!(first.poll(&gateway).json()["number"], 1);
    assert!(room(&server, "status").contains("gave up 0 absent numbers"));
}

#[test]
fn nginx_gets_the_body_in_a_header_and_one_number_per_request() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let first = ask(&gateway, "/auth-request/sale", "");
    room(&server, "close sale --message=Épuisé");
    let unsent = format!(
        "ticketing-set-cookie: {}\r\n",
        first.header("set-cookie").unwrap()
    );
    let again = ask(&gateway, "/auth-request/sale", &unsent);
    assert_eq!(
        (again.status, again.header("set-cookie")),
        (200, first.header("set-cookie"))
    );
    let refused = ask(
        &gateway,
        "/auth-request/sale",
        "ticketing-set-cookie: ticketing-sale=1\r\n",
    );
    assert_eq!((refused.status, &*refused.body), (401, ""));
    assert!(refused.header("ticketing-body").unwrap().contains("Épuisé"));
}
