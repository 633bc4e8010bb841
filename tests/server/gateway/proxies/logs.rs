//! Neither an invitation's link nor a cookie reaches the logs of the proxy, the shop or the gateways.

use std::io::BufReader;

use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Caller;
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx, Traefik};
use ticketing_harness::site::ROOM;
use ticketing_harness::{raw, wait_for, wait_until};

use super::rooms::{cookie, enter, get, headers};

const NGINX_LOGS: (&str, &str) = (
    "access_log /var/log/nginx/access.log",
    "error_log log warn; access_log log",
);

/// Pauses the room, and returns the query of an invitation's link.
fn pause_and_invite(shop: &EchoShop) -> String {
    shop.site.room("pause").unwrap();
    let mut invite = ticketing();
    invite.args(["room", "invite", ROOM, "http://127.0.0.1:1/", "--dir"]);
    let link = stdout_of(invite.arg(shop.site.cluster.root())).unwrap();
    link.trim().split_once('?').unwrap().1.to_owned()
}

pub(super) fn no_link_or_cookie_is_logged(kind: ProxyKind) {
    let logs = match kind {
        Nginx => NGINX_LOGS,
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
    let query = pause_and_invite(&shop);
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
            for query in [&query, &query.replace('_', "%5F")] {
                get(proxy, &format!("{path}{query}"), &pass);
            }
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
        // nginx's own redirect to /static/ must not lose the invitation.
        let moved = get(&proxy, &format!("/static?{query}"), "");
        assert_eq!(get(&proxy, "/buy", &cookie(&moved)).status, 200);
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
    match kind {
        Nginx => assert_eq!(exempt.status, 503),
        Caddy | Traefik => assert!(
            headers(&exempt, "location")[0].ends_with("/static/a?b=c"),
            "{exempt:?}"
        ),
    }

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

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_keeps_the_sites_own_rules_and_logs_no_link_that_they_refuse() {
    let zone = (
        "server {",
        "limit_req_zone $server_name zone=slow:1m rate=1r/m; server {",
    );
    let locations = (
        "location /static/ {",
        "location /denied { deny all; }
         location /limited { limit_req zone=slow; proxy_pass http://127.0.0.1:8000; }
         location /staff {
             auth_request off;
             satisfy any; allow 192.0.2.1; deny all;
             auth_basic staff; auth_basic_user_file /dev/null;
             proxy_pass http://127.0.0.1:8000;
         }
         location /static/ {",
    );
    let shop = EchoShop::start();
    let proxy = shop.proxy(Nginx, &[NGINX_LOGS, zone, locations]);
    enter(&proxy, "");
    let query = pause_and_invite(&shop);
    let (_, token) = query.split_once('=').unwrap();
    get(&proxy, "/limited", "");

    let wrong_password = "Authorization: Basic YTpi\r\n";
    for (path, refusal) in [("/denied", 403), ("/limited", 503), ("/staff", 401)] {
        let redirect = get(&proxy, &format!("{path}?{query}"), wrong_password);
        assert_eq!(headers(&redirect, "location"), [format!(".{path}")]);
        let page = get(&proxy, path, &(cookie(&redirect) + wrong_password));
        assert_eq!(page.status, refusal, "{path}");
    }
    wait_until("the last refusal is logged", || {
        proxy.log().contains("\"GET /staff HTTP/1.0\" 401")
    });
    assert!(!proxy.log().contains(token));
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_accepts_a_link_however_the_site_names_its_room() {
    let named = "set $ticketing_link_room /.ticketing/sale;";
    let shop = EchoShop::start();
    let query = pause_and_invite(&shop);
    let by_path = "set $ticketing_link_room /.ticketing/other;
        if ($uri ~ ^/buy) { set $ticketing_link_room /.ticketing/sale; }";
    for instead in ["", by_path] {
        let proxy = shop.proxy(Nginx, &[(named, instead)]);
        let open = || Some(get(&proxy, &format!("/buy?{query}"), "")).filter(|it| it.status == 303);
        let redirect = wait_for("the gateway has the room", open);
        assert_eq!(get(&proxy, "/buy", &cookie(&redirect)).status, 200);
    }
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_drops_a_link_while_everybody_is_let_in() {
    let mut shop = EchoShop::start();
    let query = pause_and_invite(&shop);
    let turned_off = shop.proxy(Nginx, &[(" /.ticketing/sale;", " off;")]);
    let in_outage = (
        "set $ticketing_is_down 1;",
        "return 204; set $ticketing_is_down 1;",
    );
    let open_in_outage = shop.proxy(Nginx, &[in_outage]);
    shop.site.gateways.clear();
    for proxy in [turned_off, open_in_outage] {
        let redirect = get(&proxy, &format!("/buy?a=b&{query}"), "");
        assert_eq!(headers(&redirect, "location"), ["/buy?a=b"]);
        assert_eq!(get(&proxy, "/buy?a=b", "").status, 200);
    }
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_asks_the_room_despite_the_sites_own_rewrites() {
    let shop = EchoShop::start();
    let query = pause_and_invite(&shop);
    let link = format!("/buy?{query}");
    let before_room = "# The room that checks invitations.";
    let after_room = "# A location can name another room.";
    let front_controller = "if (!-e $request_filename) { rewrite ^ /index.php last; }\n#";
    for edit in [
        (after_room, front_controller),
        (before_room, "rewrite ^/buy$ /cart last;\n#"),
        (before_room, "rewrite ^/buy$ /cart?page=1?;\n#"),
    ] {
        let proxy = shop.proxy(Nginx, &[edit]);
        wait_until("the paused room refuses a visitor", || {
            get(&proxy, "/buy", "").status == 429
        });
        let redirect = get(&proxy, &link, "");
        assert_eq!(get(&proxy, "/buy", &cookie(&redirect)).status, 200);
    }

    let moved = "if ($uri != /static/ready) { return 301 https://www.example.com$request_uri; }\n#";
    let redirect = get(&shop.proxy(Nginx, &[(after_room, moved)]), &link, "");
    let expected = format!("https://www.example.com{link}");
    assert_eq!(headers(&redirect, "location"), [expected]);
}
