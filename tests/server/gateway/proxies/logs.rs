//! Neither an invitation's link nor a cookie reaches the logs of the proxy, the shop or the gateways.

use std::io::BufReader;

use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Caller;
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx, Traefik};
use ticketing_harness::site::ROOM;
use ticketing_harness::{raw, wait_until};

use super::rooms::{cookie, enter, get, headers};

pub(super) fn no_link_or_cookie_is_logged(kind: ProxyKind) {
    let logs = match kind {
        Nginx => (
            "access_log /var/log/nginx/access.log",
            "error_log log warn; access_log log",
        ),
        Caddy => (
            "import ticketing_site",
            "import ticketing_site\n log { \n output stdout\n }",
        ),
        Traefik => ("#   accessLog:", "accessLog:"),
    };
    let mut shop = EchoShop::start();
    let (proxy, redirecting) = (
        shop.proxy(kind, &[logs]),
        shop.redirecting_proxy(kind, &[logs]),
    );
    enter(&proxy, "");
    shop.site.room("pause").unwrap();
    let mut invite = ticketing();
    invite.args(["room", "invite", ROOM, "http://127.0.0.1:1/", "--dir"]);
    let link = stdout_of(invite.arg(shop.site.cluster.root())).unwrap();
    let (_, query) = link.trim().split_once('?').unwrap();
    let (_, token) = query.split_once('=').unwrap();
    let pass = cookie(&get(&proxy, &format!("/buy?{query}"), ""));
    let (_, signature) = pass.trim().split_once('=').unwrap();

    let referer = format!("{pass}Referer: https://127.0.0.1/buy?{query}\r\n");
    let mut seen = String::new();
    for proxy in [&proxy, &redirecting] {
        for path in [
            "/buy?a=b&",
            "/static/a?",
            "/static?",
            "/static/crash?a&amp;",
            "//buy?",
            "/robots.txt?",
            "/buy%3F",
        ] {
            get(proxy, &format!("{path}{query}"), &pass);
        }
        for path in ["/buy", "/crash", "/static/a", "/robots.txt"] {
            // The shop echoes the headers that it could log.
            seen += &get(proxy, path, &referer).body;
        }
        get(proxy, "/crash", &pass);
        let long_cookie = format!("Cookie: cart={}\r\n", "a".repeat(9_000));
        get(proxy, &format!("/buy?{query}"), &long_cookie);
    }
    if kind == Nginx {
        let too_large = format!("GET /buy?{query} HTTP/1.0\r\nContent-Length: 99999999\r\n\r\n");
        let mut caller = Caller(BufReader::new(raw::open(proxy.address).unwrap()));
        assert_eq!(caller.call(&too_large).status, 303);
        // A redirect of nginx's own must not lose the invitation.
        let moved = get(&proxy, &format!("/static?{query}"), "");
        assert!(headers(&moved, "location")[0].ends_with(query), "{moved:?}");
    }
    seen.extend(shop.site.gateways.drain(..).map(|gateway| gateway.log()));
    get(&proxy, "/buy", &referer);
    get(&proxy, "/ordinary", &pass);
    let outage = get(&proxy, &format!("/buy?{query}"), "");
    assert_eq!(
        headers(&outage, "refresh"),
        [format!("10; url=/./buy?{query}")]
    );
    assert_eq!(headers(&outage, "referrer-policy"), ["no-referrer"]);
    let exempt = get(&proxy, &format!("/static/a?b=c&{query}"), "");
    assert!(
        headers(&exempt, "location")[0].ends_with("/static/a?b=c"),
        "{exempt:?}"
    );

    // Traefik's access log has no URLs.
    let ordinary = if kind == Traefik {
        "\" 503 "
    } else {
        "/ordinary"
    };
    wait_until("the request is logged", || proxy.log().contains(ordinary));
    let log = proxy.log() + &redirecting.log();
    if kind == Nginx {
        assert!(log.contains("connect() failed"), "the error log is off");
    }
    for line in log.lines() {
        assert!(!line.contains(token) && !line.contains(signature), "{line}");
    }
    seen += &shop.access_log().concat();
    assert!(!seen.contains(token), "{seen}");
}
