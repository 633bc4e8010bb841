//! Scripts, copied passes, planted cookies, and requests that must take no number.

use ticketing_gateway::rooms::limits::PASS_NETWORKS_MAX;
use ticketing_harness::{Signal, wait_until};

use super::*;

fn state_from(gateway: &Gateway, visitor: &Visitor, addresses: &str) -> String {
    let headers = format!("{}x-forwarded-for: {addresses}\r\n", visitor.headers());
    state_of(&ask(gateway, "/rooms/sale", &headers))
}

fn status(server: &Server) -> serde_json::Value {
    room(server, "status sale --json").parse().unwrap()
}

#[test]
fn all_gateways_together_give_a_network_one_share_until_it_is_exempt() {
    let (server, first) = start_with(
        Options::shards(8),
        "--rate=100/s --opens-at=2099-01-01T00:00:00Z",
        &[],
    );
    let gateways = [first, Gateway::start(server.address, &[LISTEN])];
    let join = |n: usize| {
        let addresses = format!("10.0.0.{n}, [2001:db8:0:{n:x}::1]:80");
        state_from(&gateways[n % 2], &Visitor::default(), &addresses)
    };
    for n in 0..100 {
        assert_eq!(join(n), if n < 5 { "scheduled" } else { "limited" });
    }
    wait_until("the gateways have reported their refusals", || {
        room(&server, "status").contains("2001:db8::/56 (95)")
    });
    let status = room(&server, "status");
    for text in [
        "address of a CDN",
        "only if it appends",
        "other customers",
        "PROXY protocol",
    ] {
        assert!(status.contains(text), "{status}");
    }
    let metric = r#"ticketing_room_refusals_total{room="sale",reason="network_share"} 95"#;
    assert!(server.metrics().contains(metric));

    assert!(!room(&server, "set sale --exempt-network=2001:db8::/32").contains("CDN"));
    for n in 0..30 {
        wait_until("the network is exempt", || join(n) == "scheduled");
    }
}

#[test]
fn the_log_says_why_a_load_balancer_is_refused() {
    let (server, gateway) = start("--rate=100/s", &["--trusted-proxy=10.0.0.0/24"]);
    room(&server, "pause sale");
    // The first visitor reveals a trusted balancer that does not append its client's address.
    for (addresses, state, remedy) in [
        (
            "unknown, 10.0.0.1",
            "paused",
            "remove it from --trusted-proxy",
        ),
        (
            "10.0.1.1",
            "limited",
            "to --trusted-proxy only if it appends",
        ),
    ] {
        wait_until(state, || {
            state_from(&gateway, &Visitor::default(), addresses) == state
        });
        wait_until(remedy, || gateway.log().contains(remedy));
    }
}

#[test]
fn early_polls_and_repeated_refusals_need_no_leader() {
    let (server, _) = start("--rate=100/s --opens-at=2099-01-01T00:00:00Z", &[]);
    let mut command = ticketing();
    command.env(
        ticketing_harness::process::OVERRIDES_VARIABLE,
        "room_poll_min_ms = 600000",
    );
    let gateway =
        Gateway::spawn(command, &[LISTEN, &format!("--connect={}", server.address)]).unwrap();
    let [visitor, ..] = [(); 5].map(|()| Visitor::arrive(&gateway, "scheduled"));
    let states = || {
        [&visitor, &visitor, &Visitor::default()].map(|it| state_from(&gateway, it, "192.0.2.1"))
    };
    // A heartbeat just before the signal makes the gateway forget the refusal.
    wait_until("the gateway replies by itself", || {
        server.signal(Signal::CONT);
        states();
        server.signal(Signal::STOP);
        [states(), states()] == [["scheduled", "scheduled", "limited"]; 2]
    });
}

#[test]
fn copies_of_a_pass_and_of_its_number_share_networks_and_a_budget() {
    let (server, gateway) = start("--rate=100/s", &[]);
    room(&server, "pause sale");
    let mut pass = Visitor::arrive(&gateway, "paused");
    let number = pass.clone();
    room(&server, "resume sale");
    pass.poll_until(&gateway, "entered");
    let copy = |n: usize| state_from(&gateway, [&number, &pass][n % 2], &format!("10.0.{n}.1"));
    for n in 0..40 {
        assert_eq!(
            copy(n),
            if n < PASS_NETWORKS_MAX {
                "entered"
            } else {
                "pass_limited"
            }
        );
    }
    assert_eq!(pass.clone().poll(&gateway).status, 200);
    wait_until("the refusals are reported", || {
        status(&server)["refused"]["pass_limit"] == 40 - PASS_NETWORKS_MAX
    });

    room(&server, "set sale --pass-limit=1/min");
    let refusal = pass.clone().poll_until(&gateway, "pass_limited");
    assert_eq!(refusal.header("set-cookie"), None);
    room(&server, "set sale --pass-limit=off");
    wait_until("the limit is off", || (0..40).all(|n| copy(n) == "entered"));
    assert_eq!(status(&server)["issued"], 1);
}

#[test]
fn a_buyer_whose_address_rotates_within_a_pool_meets_no_limit() {
    let (_server, gateway) = start("--rate=100/s", &[]);
    let buyer = Visitor::arrive(&gateway, "entered");
    for n in 0..16 {
        for address in [
            format!("192.0.2.{n}"),
            format!("10.0.0.{n}"),
            format!("2001:db8:0:{n:x}00::1"),
        ] {
            assert_eq!(state_from(&gateway, &buyer, &address), "entered");
        }
    }
}

#[test]
fn the_operator_and_the_opening_end_sessions_and_keep_the_queue() {
    for command in ["end-sessions sale", "set sale --opens-at=now"] {
        let (server, gateway) = start("--rate=100/s", &[]);
        let mut inside = Visitor::arrive(&gateway, "entered");
        room(&server, "set sale --opens-at=2099-01-01T00:00:00Z");
        let mut waiting = Visitor::arrive(&gateway, "scheduled");
        room(&server, "pause sale");
        assert_eq!(inside.poll(&gateway).status, 200);
        room(&server, command);
        assert_eq!(inside.poll_until(&gateway, "paused").json()["number"], 3);
        room(&server, "set sale --opens-at=now");
        room(&server, "resume sale");
        waiting.poll_until(&gateway, "entered");
        assert_eq!(
            waiting.poll(&gateway).header("ticketing-visitor"),
            Some("2")
        );
    }
}

#[test]
fn ending_the_sessions_stops_an_entry_that_is_being_delayed() {
    let (server, gateway) = start("--rate=100/s", &["--drain-delay=0"]);
    room(&server, "pause sale");
    let [mut first, second] = [(); 2].map(|()| Visitor::arrive(&gateway, "paused"));
    room(&server, "resume sale");
    Visitor::arrive(&gateway, "entered");
    room(&server, "set sale --rate=1/min");
    room(&server, "pause sale");
    first.poll_until(&gateway, "entered");
    let mut entry = send(&gateway, "/rooms/sale", &second.headers());
    gateway.wait_metric("room_held_responses", 1);
    room(&server, "end-sessions sale");
    first.poll_until(&gateway, "paused");
    // A drain cuts the delay short.
    gateway.process.signal(Signal::TERM);
    assert_eq!(entry.response().status, 429);
}

#[test]
fn preflights_and_subresources_take_no_number_and_need_a_pass() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let pass = Visitor::arrive(&gateway, "entered").cookie;
    for header in [
        "access-control-request-method: POST",
        "sec-fetch-dest: script",
        "sec-fetch-dest: document\r\nsec-purpose: prefetch",
        "sec-fetch-dest: empty\r\nsec-fetch-mode: no-cors",
        "accept: image/avif,image/webp,*/*;q=0.8",
        "accept: text/css,*/*;q=0.1",
    ] {
        for (cookie, expected) in [("", 429), (&pass, 200)] {
            let response = ask(
                &gateway,
                "/rooms/sale",
                &format!("{header}\r\ncookie: {cookie}\r\n"),
            );
            assert_eq!(
                (response.status, response.header("set-cookie")),
                (expected, None),
                "{header}"
            );
        }
    }
    assert_eq!(
        ask(&gateway, "/rooms/sale", "Ticketing~Visitor: 1\r\n").status,
        400
    );
    assert_eq!(status(&server)["issued"], 1);
    for destination in ["document", "iframe", "empty"] {
        let response = ask(
            &gateway,
            "/rooms/sale",
            &format!("sec-fetch-dest: {destination}\r\n"),
        );
        assert_eq!(
            (response.status, response.header("cache-control")),
            (200, Some("no-store"))
        );
    }
}

#[test]
fn another_sites_page_cannot_use_up_the_share() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let requests = [
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: document\r\norigin: null",
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: empty\r\norigin: https://other.test",
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: iframe",
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: frame",
        "sec-fetch-mode: navigate\r\nsec-fetch-dest: iframe\r\nreferer: https://shop.test/",
        "origin: http://other.test",
        "referer: http://other.test/a",
    ];
    let state = |headers| {
        let url = "x-forwarded-host: shop.test\r\nx-forwarded-uri: /";
        state_of(&ask(
            &gateway,
            "/rooms/sale",
            &format!("{JSON}{url}\r\n{headers}\r\n"),
        ))
    };
    assert_eq!(requests.map(state), ["entered"; 7]);
    room(&server, "pause sale");
    assert_eq!(requests.map(state), ["joining"; 7]);
    assert_eq!(status(&server)["issued"], 7);
    for _ in 0..5 {
        state("referer: http://shop.test/a");
    }
    assert_eq!(status(&server)["issued"], 7 + 5);
}

#[test]
fn a_planted_cookie_replaces_no_better_number() {
    let (server, gateway) = start("--rate=100/s", &[]);
    let ended = Visitor::arrive(&gateway, "entered").cookie;
    room(&server, "end-sessions sale");
    room(&server, "pause sale");
    let [own, worse] = [(); 2].map(|()| Visitor::arrive(&gateway, "paused").cookie);
    for cookie in [
        format!("{ended}; {worse}; {own}"),
        format!("{own}; {worse}; {ended}"),
    ] {
        assert_eq!(Visitor { cookie }.poll(&gateway).json()["number"], 2);
    }
    let https = format!("{JSON}cookie: {own}\r\nx-forwarded-proto: https\r\n");
    assert_eq!(ask(&gateway, "/rooms/sale", &https).json()["number"], 4);
}

#[test]
fn a_number_outlasts_changes_of_the_cookie_domain() {
    let (server, gateway) = start("--rate=100/s --opens-at=2099-01-01T00:00:00Z", &[]);
    let mut cookie = String::new();
    for (domain, is_shared) in [
        ("none", false),
        (".Shop.test", true),
        ("hop.test", false),
        ("shop.test", true),
        ("none", false),
    ] {
        room(&server, &format!("set sale --cookie-domain={domain}"));
        wait_until(domain, || {
            let site = "x-forwarded-proto: https\r\nx-forwarded-host: www.SHOP.test:8443";
            let response = ask(
                &gateway,
                "/rooms/sale",
                &format!("{JSON}{site}\r\ncookie: {cookie}\r\n"),
            );
            assert_eq!(response.json()["number"], 1);
            cookie = response.header("set-cookie").unwrap().to_owned();
            assert_ne!(cookie.starts_with("__Host-"), cookie.contains("Domain="));
            cookie.contains("Domain=shop.test") == is_shared
        });
    }
    wait_until("the typo is logged", || {
        gateway.log().contains("hop.test does not cover")
    });
}

#[test]
fn a_quiet_room_holds_a_crowd_from_one_address_and_lets_all_of_it_in() {
    let (_server, gateway) = start("--rate=50/s", &[]);
    let crowd = [(); 70].map(|()| send(&gateway, "/rooms/sale", JSON));
    for mut visitor in crowd {
        assert_eq!(state_of(&visitor.response()), "entered");
    }
}
