//! The links of `room invite`.

use ticketing_gateway::rooms::limits::PASS_NETWORKS_MAX;
use ticketing_harness::wait_until;

use super::*;

const SITE: &str = "http://127.0.0.1:1";

/// If the link is refused, the visitor's only cookie has the reason.
fn open(gateway: &Gateway, link: &str, headers: &str) -> Visitor {
    let uri = link
        .strip_prefix(SITE)
        .unwrap()
        .strip_suffix("#map")
        .unwrap();
    let response = ask(
        gateway,
        "/rooms/sale",
        &format!("{headers}x-forwarded-uri: {uri}\r\n"),
    );
    assert_eq!(
        (response.status, response.header("location")),
        (303, Some("./tour?day=1"))
    );
    Visitor {
        cookie: response.header("set-cookie").unwrap_or_default().to_owned(),
    }
}

#[test]
fn each_link_is_one_visitor_until_it_is_voided() {
    let (server, gateway) = start("--rate=1/min --opens-at=2099-01-01T00:00:00Z", &[]);
    let links = room(
        &server,
        &format!("invite sale {SITE}/tour?day=1#map --count=2"),
    );
    let links = Vec::from_iter(links.lines());
    for (link, number) in [(0, "1000000000000001"), (1, "1000000000000002")].repeat(2) {
        assert_eq!(
            open(&gateway, links[link], "")
                .poll(&gateway)
                .header("ticketing-visitor"),
            Some(number)
        );
    }
    let enters_from = |host: &u8| {
        let address = format!("x-forwarded-for: 10.0.{host}.1\r\n");
        ask(
            &gateway,
            "/rooms/sale",
            &(open(&gateway, links[1], &address).headers() + &address),
        )
        .status
            == 200
    };
    assert_eq!((0..20).filter(enters_from).count(), PASS_NETWORKS_MAX - 1);
    let late = open(&gateway, links[1], "x-forwarded-for: 10.1.0.1\r\n");
    assert_eq!(
        late.cookie.split(';').next(),
        Some("ticketing_room_invitation=overused"),
        "a useless pass would replace a number"
    );

    let mut guest = open(&gateway, links[0], "");
    room(&server, "set sale --opens-at=now");
    room(&server, "pause sale");
    Visitor::arrive(&gateway, "paused");
    assert_eq!(guest.poll(&gateway).status, 200);
    room(&server, "end-sessions sale");
    assert_eq!(
        guest.poll_until(&gateway, "paused").json()["expired"],
        "invited_session"
    );
    assert_eq!(open(&gateway, links[0], "").poll(&gateway).status, 200);
    room(&server, "end-sessions sale --invitations");
    wait_until("the link is void", || {
        open(&gateway, links[0], "").poll(&gateway).status != 200
    });
    for (link, reason) in [
        (links[0], "withdrawn"),
        (&links[0].replace("invite=0", "invite="), "damaged"),
    ] {
        let address = "x-forwarded-for: 10.2.0.1\r\n";
        let notice = ask(
            &gateway,
            "/rooms/sale",
            &(open(&gateway, link, address).headers() + address),
        )
        .json();
        assert_eq!(
            [&notice["state"], &notice["invitation"]],
            ["paused", reason]
        );
    }

    let mangled = format!(
        "{JSON}x-forwarded-for: 10.3.0.1\r\nx-forwarded-uri: /tour%3Fticketing%5Finvite=0\r\n"
    );
    assert_eq!(
        ask(&gateway, "/rooms/sale", &mangled).json()["invitation"],
        "damaged"
    );

    let audit = std::fs::read_to_string(server.data_dir().join("audit.jsonl")).unwrap();
    let signature = &links[0][links[0].len() - 36..][..32];
    assert!(
        audit.contains("invite-to-room")
            && !(audit + &server.stderr() + &gateway.log()).contains(signature)
    );
}
