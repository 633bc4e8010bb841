//! The waiting room behind each configuration in `deploy/proxies/rooms`.

use std::io::{self, Read, Write};

use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Response;
use ticketing_harness::process::ticketing;
use ticketing_harness::room_proxy::ProxyKind::{self, Caddy, Nginx, Traefik};
use ticketing_harness::room_proxy::{RoomProxy, TRUST_CLAIMED_ADDRESS};
use ticketing_harness::site::ROOM;
use ticketing_harness::{raw, wait_for, wait_until};

use super::balancer::fans_keep_their_order_behind_a_load_balancer;
use super::logs::no_link_or_cookie_is_logged;
use super::open_requests::one_pass_cannot_overload_the_shop;

pub(super) const JSON: &str = "Accept: application/json\r\n";

macro_rules! for_each_proxy {
    ($($test:ident),*) => {$(
        mod $test {
            for_each_proxy!($test: nginx Nginx, caddy Caddy, traefik Traefik);
        }
    )*};
    ($test:ident: $($name:ident $kind:ident),*) => {$(
        #[test]
        #[ignore = "needs the proxy: make proxies"]
        fn $name() {
            super::$test(super::$kind);
        }
    )*};
}

for_each_proxy!(
    an_open_room_is_invisible,
    http_is_redirected_before_the_room,
    no_forgery_reaches_the_shop,
    fans_keep_their_order_behind_a_load_balancer,
    numbers_and_passes_outlast_the_gateways,
    buyers_wait_for_starved_gateways,
    each_route_has_its_own_room,
    well_known_files_need_no_pass,
    a_local_gateway_serves_checks_and_invitations,
    no_link_or_cookie_is_logged,
    one_pass_cannot_overload_the_shop,
    early_hints_lose_no_header
);

fn an_open_room_is_invisible(kind: ProxyKind) {
    let shop = EchoShop::start();
    let uploads = [("location / {", "location / { client_max_body_size 4m;")];
    let proxy = shop.proxy(kind, if kind == Nginx { &uploads } else { &[] });
    enter(&proxy, "");

    let entry = send(
        &proxy,
        "POST /buy?a=%2f..&b",
        &forged_visitors(kind),
        2_000_000,
    );
    assert!(entry.body.starts_with("POST /buy?a=%2f..&b "), "{entry:?}");
    assert!(entry.body.ends_with("\n2000000 bytes\n"), "{entry:?}");
    assert!(headers(&entry, "set-cookie").contains(&"shop=1"));
    let (pass, number) = (cookie(&entry), visitor(&entry));
    assert!(number.is_some());

    for status in [200, 401, 403, 404, 502] {
        let path = format!("/status/{status}");
        let inside = get(&proxy, &path, &format!("{pass}{}", forged_visitors(kind)));
        assert_eq!((inside.status, visitor(&inside)), (status, number));
        assert_eq!(headers(&inside, "set-cookie"), ["shop=1"]);
        assert_eq!(headers(&inside, "cache-control"), ["public, s-maxage=60"]);
        let first = get(&proxy, &path, "Ticketing-Room: x\r\n");
        assert!(
            headers(&first, "cache-control").contains(&"no-store"),
            "{first:?}"
        );
        assert_eq!(visitor(&get(&proxy, "/", &cookie(&first))), visitor(&first));
    }
    let failed = get(&proxy, "/crash", "");
    assert_eq!(
        (failed.status, headers(&failed, "cache-control")),
        (502, vec!["no-store"])
    );
    // Without the header, a visitor would escape the shop's limits.
    let hiding = get(
        &proxy,
        "/",
        &format!("{pass}Connection: close\r\nConnection: x, ticketing-VISITOR\r\n"),
    );
    assert!(
        hiding.status == 400 || visitor(&hiding) == number,
        "{hiding:?}"
    );
    for path in ["/v1/rooms/close", "/metrics", "/rooms/shop/sale"] {
        assert_eq!(
            visitor(&send(&proxy, &format!("POST {path}"), &pass, 2)),
            number
        );
    }
}

/// Caddy 2.9.1 to 2.11.7 forgets the headers that were set before an interim response.
fn early_hints_lose_no_header(kind: ProxyKind) {
    const ORIGIN: &str = "https://www.example.com";
    let allow_origin = match kind {
        Nginx => ("#   set $ticketing_allowed", "set $ticketing_allowed"),
        Caddy => ("#   import ticketing_allow", "import ticketing_allow"),
        Traefik => (", room-sale", ", allow-origin, room-sale"),
    };
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, &[allow_origin]);
    enter(&proxy, "");
    for path in ["/hints", "/hints/crash", "/crash"] {
        let mut stream = raw::open(proxy.address).unwrap();
        let head = format!("Host: 127.0.0.1\r\nOrigin: {ORIGIN}\r\nSec-Fetch-Site: same-site");
        write!(
            stream,
            "GET {path} HTTP/1.1\r\n{head}\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let text = io::read_to_string(stream).unwrap();
        let response = match parse(&text) {
            hints if hints.status == 103 => parse(&hints.body),
            response => response,
        };
        let has = |name, value| headers(&response, name).contains(&value);
        assert!(has("cache-control", "no-store"), "{text}");
        // Caddy 2.6 repeats the cookie after early hints.
        let cookies = headers(&response, "set-cookie");
        let pass = cookies
            .iter()
            .find(|cookie| cookie.starts_with("ticketing-"));
        let pass = pass.expect(&text).split(';').next().unwrap();
        let next = get(&proxy, "/", &format!("Cookie: {pass}\r\n"));
        assert_eq!(headers(&next, "set-cookie"), ["shop=1"]);
        if path == "/hints" {
            assert!(has("set-cookie", "shop=1"), "{text}");
            assert_eq!(headers(&response, "access-control-allow-origin"), [ORIGIN]);
        }
    }
}

/// A number or a pass from HTTP would be void over HTTPS.
fn http_is_redirected_before_the_room(kind: ProxyKind) {
    let shop = EchoShop::start();
    let proxy = shop.redirecting_proxy(kind, &[]);
    for command in ["resume", "pause"] {
        shop.site.room(command).unwrap();
        for (method, statuses) in [("GET", &[302, 307][..]), ("POST", &[307])] {
            let response = send(&proxy, &format!("{method} /buy?a=%2f"), "", 0);
            assert!(statuses.contains(&response.status), "{response:?}");
            assert_eq!(
                headers(&response, "location"),
                ["https://127.0.0.1/buy?a=%2f"]
            );
            assert_eq!(headers(&response, "set-cookie"), [""; 0]);
        }
        let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n";
        let response = send(&proxy, "GET /buy", upgrade, 0);
        assert!([302, 307].contains(&response.status), "{response:?}");
    }
    assert_eq!(shop.site.status().unwrap()["issued"], 0);
    assert_eq!(shop.access_log(), [""; 0]);
}

fn a_local_gateway_serves_checks_and_invitations(kind: ProxyKind) {
    let mut shop = EchoShop::start();
    shop.gateways_used = 1;
    // An operator may forget to install Traefik's plugins.
    let no_plugin = [("moduleName: unavailable", "moduleName: missing")];
    let proxy = shop.proxy(kind, if kind == Traefik { &no_plugin } else { &[] });
    let (site, url) = (&shop.site, format!("http://{}", proxy.address));
    site.room("pause").unwrap();
    let check = format!(
        "set --health-url={url} --health-expect=1000000000000000 --health-timeout=30s --pass-limit=2/min"
    );
    assert!(site.room(&check).unwrap().contains("the check succeeds"));
    let mut checks = 0;
    wait_until("the checks have exceeded the pass limit", || {
        checks += shop.access_log().len();
        checks > 3
    });

    site.room("set --pass-limit=off --health-timeout=29s")
        .unwrap();
    let invite = |path| {
        let mut command = ticketing();
        command.args(["room", "invite", ROOM, &format!("{url}{path}"), "--dir"]);
        let output = command.arg(site.cluster.root()).output().unwrap();
        [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap())
    };
    // nginx may ask the room about a link to an exempt route too.
    let [_, warnings] = invite("/static/a");
    assert!(warnings.contains("will not work") || kind == Nginx);
    let [link, warnings] = invite("/buy?a=%2f");
    assert!(
        !warnings.contains("will not work") && !warnings.contains("was refused"),
        "{warnings}"
    );
    let redirect = get(&proxy, &link.trim()[url.len()..], "");
    for (name, value) in [
        ("location", "./buy?a=%2f"),
        ("cache-control", "no-store"),
        ("referrer-policy", "no-referrer"),
    ] {
        assert_eq!(
            (redirect.status, headers(&redirect, name)),
            (303, vec![value])
        );
    }
    assert_eq!(
        visitor(&get(&proxy, "/buy", &cookie(&redirect))),
        Some(1_000_000_000_000_002)
    );
    assert!(!shop.access_log().concat().contains("invite=0"));
    assert_eq!(site.status().unwrap()["issued"], 0);
}

fn no_forgery_reaches_the_shop(kind: ProxyKind) {
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, &[]);
    let pass = cookie(&enter(&proxy, ""));
    let exempt = get(&proxy, "/static/a.css?b=/../", &forged_visitors(kind));
    assert_eq!((exempt.status, visitor(&exempt)), (200, None));
    shop.site.room("pause").unwrap();
    shop.access_log();

    let page = get(&proxy, "/buy", "");
    assert_eq!(page.status, 429);
    assert!(page.body.trim_end().ends_with("</html>"), "{page:?}");
    assert_eq!(headers(&page, "ticketing-room"), ["waiting"]);
    assert_eq!(headers(&page, "cache-control"), ["no-store"]);
    assert_eq!(headers(&page, "content-type"), ["text/html; charset=utf-8"]);
    assert_eq!(headers(&page, "retry-after").len(), 1);
    let number = cookie(&page);

    let mut forgeries = Vec::from(
        [
            &forged_visitors(kind),
            "Ticketing-Room: called\r\n",
            "Ticketing-Poll: 1\r\n",
            "Ticketing-Room: entering\r\n",
            "Ticketing-Check: 1\r\n",
            "Access-Control-Request-Method: POST\r\n",
            "Sec-Fetch-Dest: image\r\n",
            "X-Forwarded-Uri: /static/a\r\nX-Original-URL: /static/a\r\nX-Forwarded-Prefix: /static\r\n",
            "X-Forwarded-For: junk\r\nX-Forwarded-Host: example.com\r\n",
            "Connection: Cookie\r\n",
            "Connection: Upgrade\r\nUpgrade: websocket\r\n",
            "Cookie: ticketing-shop~sale=\"é;;=\r\n",
        ]
        .map(String::from),
    );
    forgeries.push(number.replace("Cookie", "Ticketing-Set-Cookie"));
    // Recent versions of Caddy refuse more than 16 KiB of headers by themselves.
    let long_cookies = if kind == Caddy { 2 } else { 3 };
    forgeries.push(format!("Cookie: a={}\r\n", "a".repeat(7_000)).repeat(long_cookies));
    for at in pass.find('=').unwrap() + 1..pass.trim_end().len() {
        let other = if &pass[at..=at] == "0" { "8" } else { "0" };
        forgeries.push([&pass[..at], other, &pass[at + 1..]].concat());
    }
    for forgery in &forgeries {
        assert_eq!(get(&proxy, "/buy", forgery).status, 429, "{forgery:.200}");
    }
    for method in ["HEAD", "POST", "PUT", "OPTIONS", "PURGE"] {
        let response = send(&proxy, &format!("{method} /buy"), &number, 0);
        assert_eq!(response.status, 429, "{method}");
    }
    assert_eq!(shop.access_log(), [""; 0]);

    let paths = r"/static/../buy /static/%2e%2E/buy /static/..%2fbuy /static%2f..%2fbuy /static/..;/buy
        /static/..\buy /static/a\..\..\buy /static/.%2e%5cbuy /static/%252e%252e/buy /static/.. /static/..%00/buy
        /buy/../static/a /buy%2f..%2fstatic/a /buy;/../static/a /buy#/../static/a /buy%3f/../static/a
        //static/a /buy?/static/a /buy/static/a /staticx http://127.0.0.1/buy/../static/a
        http://127.0.0.1//static/a HTTP://127.0.0.1:80//static/a http:////static/a http:/%2fstatic/a
        /%2fstatic/a /\static/a /.//static/a /%2e//static/a /STATIC/a
        /v1/acquire /../../v1/acquire /readyz /../../readyz /?/../../readyz /rooms/shop/sale
        /.ticketing/shop/sale /.ticketing/../readyz /.ticketing/..%2fv1/acquire";
    for path in paths.split_whitespace() {
        let (response, log) = (get(&proxy, path, &number), shop.access_log());
        let is_refused = matches!(response.status, 400 | 404 | 429) && log.is_empty();
        // Traefik forwards the path that it has matched.
        assert!(
            is_refused || log == ["GET /static/a"],
            "{path}: {response:?}"
        );
    }
    shop.site.room("resume").unwrap();
    enter(&proxy, &number);
    assert_eq!(shop.access_log(), ["GET /buy"]);
}

fn well_known_files_need_no_pass(kind: ProxyKind) {
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, &[]);
    shop.site.room("pause").unwrap();
    for path in [
        "/.well-known/acme-challenge/a-B_1",
        "/.well-known/apple-developer-merchantid-domain-association",
        "/.well-known/apple-developer-merchantid-domain-association.txt",
        "/robots.txt",
    ] {
        let response = get(&proxy, path, &forged_visitors(kind));
        assert_eq!((response.status, visitor(&response)), (200, None));
        send(&proxy, &format!("POST {path}"), "", 5);
        for suffix in ["?route=buy", "/buy", "%2fbuy", "/..;/buy", ".php"] {
            get(&proxy, &format!("{path}{suffix}"), "");
        }
        assert_eq!(shop.access_log(), [format!("GET {path}")]);
    }
}

fn numbers_and_passes_outlast_the_gateways(kind: ProxyKind) {
    let mut shop = EchoShop::start();
    let proxy = shop.proxy(kind, &[]);
    let pass = cookie(&enter(&proxy, ""));
    shop.site.room("pause").unwrap();
    let waiting = get(&proxy, "/", JSON);

    shop.site.gateways.pop();
    for _ in 0..8 {
        let response = send(&proxy, "POST /buy", &pass, 5);
        assert!(response.body.ends_with("\n5 bytes\n"), "{response:?}");
    }
    shop.site.gateways.clear();
    shop.access_log();
    for cookie in [&pass, &cookie(&waiting)] {
        let response = send(&proxy, "POST /buy", cookie, 5);
        assert_eq!(
            (response.status, headers(&response, "retry-after")),
            (503, vec!["10"]),
            "{response:?}"
        );
        assert!(response.body.ends_with("</html>"), "{response:?}");
        // Behind a load balancer, the proxy knows neither the scheme nor the host.
        assert_eq!(headers(&response, "refresh"), ["10; url=/./buy"]);
    }
    assert_eq!(shop.access_log(), [""; 0]);
    assert_eq!(get(&proxy, "/static/a", "").status, 200);

    let ways_to_let_everybody_in: &[_] = match kind {
        Nginx => &[
            ("/.ticketing/sale", "off"),
            ("1;\n    return 401", "1; return 204"),
        ],
        Caddy => &[("import ticketing_room @protected sale", "")],
        Traefik => &[(", room-sale", "")],
    };
    for &edit in ways_to_let_everybody_in {
        let response = get(&shop.proxy(kind, &[edit]), "/buy", &forged_visitors(kind));
        assert_eq!((response.status, visitor(&response)), (200, None));
    }

    shop.site.start_gateways().unwrap();
    if kind == Nginx {
        // It has no health check to wait for.
        assert_eq!(get(&proxy, "/", &pass).status, 200);
    }
    enter(&proxy, &pass);
    shop.site.room("resume").unwrap();
    let entry = enter(&proxy, &cookie(&waiting));
    assert_eq!(visitor(&entry), waiting.json()["number"].as_u64());
}

fn buyers_wait_for_starved_gateways(kind: ProxyKind) {
    let mut shop = EchoShop::start();
    shop.gateways_used = 1;
    let proxy = shop.proxy(kind, &[]);
    let pass = cookie(&enter(&proxy, ""));
    let signal = |signal| {
        shop.site
            .gateways
            .iter()
            .for_each(|it| it.process.signal(signal))
    };
    signal(super::Signal::STOP);
    std::thread::scope(|scope| {
        // Some requests arrive before a quick health check would fail, and some after.
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(send(&proxy, "POST /buy", &pass, 5).status, 200));
            std::thread::sleep(super::STARVATION / 4);
        }
        signal(super::Signal::CONT);
    });
}

fn each_route_has_its_own_room(kind: ProxyKind) {
    let edits: &[_] = match kind {
        Nginx => &[(
            "location / {",
            "location /vip { auth_request /.ticketing/shop/vip; proxy_pass http://127.0.0.1:8000; }
             location / {",
        )],
        Caddy => &[
            ("^/static/", "^/(static/|vip$)"),
            (
                "import ticketing_room",
                "import ticketing_room /vip shop/vip\nimport ticketing_room",
            ),
        ],
        Traefik => &[
            (
                "  routers:",
                "  routers:\n    vip: { rule: Path(`/vip`), priority: 99, middlewares: [vip] }",
            ),
            ("parentRefs: [shop", "parentRefs: [vip, shop"),
            (
                "    room-sale:",
                "    vip: { forwardAuth: { address: 'http://127.0.0.1:8227/rooms/shop/vip' } }\n    room-sale:",
            ),
        ],
    };
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, edits);
    let pass = cookie(&enter(&proxy, ""));
    let unknown = get(&proxy, "/vip", &pass);
    assert!(
        unknown.status == 500 && unknown.body.contains("One moment"),
        "{unknown:?}"
    );

    let dir = format!("--dir={}", shop.site.cluster.root().display());
    for args in [&["create", "--rate=1/s"][..], &["pause"]] {
        let args = [&["room"], args, &["shop/vip", &dir]].concat();
        shop.site.cluster.command(&args).unwrap();
    }
    for pass in [&pass, &pass.replace("~sale", "~vip")] {
        let status = || Some(get(&proxy, "/vip", pass).status).filter(|&it| it != 500);
        assert_eq!(wait_for("the room exists", status), 429);
    }
    assert_eq!(get(&proxy, "/buy", &pass).status, 200);
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_keeps_the_sites_own_directives_working() {
    let site = "add_header Strict-Transport-Security max-age=1;
        error_page 502 503 504 /static/error;
        location /pretty { try_files /missing /index.php; }
        location /admin { auth_basic admin; auth_basic_user_file /dev/null; }
        location / {";
    let shop = EchoShop::start();
    let proxy = shop.proxy(Nginx, &[("location / {", site)]);
    let first = visitor(&enter(&proxy, "")).unwrap();
    let redirected = get(&proxy, "/pretty", "");
    assert_eq!(visitor(&redirected), Some(first + 1));
    assert_eq!(headers(&redirected, "strict-transport-security").len(), 1);
    assert_eq!(
        visitor(&get(&proxy, "/", &cookie(&redirected))),
        Some(first + 1)
    );
    for path in ["/", "/static/a"] {
        assert_eq!(get(&proxy, path, "Ticketing-Visitor: 1\r\n").status, 400);
        visitor(&get(
            &proxy,
            path,
            "Ticketing-Visitor:\r\nTicketing-Visitor: forged\r\n",
        ));
    }
    let admin = get(&proxy, "/admin", "");
    assert_eq!(
        (admin.status, headers(&admin, "www-authenticate").len()),
        (401, 1)
    );
}

/// As under HTTP/3, where the host is in `:authority`.
#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_forwards_the_host_of_a_request_without_a_host_header() {
    let shop = EchoShop::start();
    let proxy = shop.proxy(Nginx, &[]);
    assert!(enter(&proxy, "").body.contains("\nHost: 127.0.0.1\n"));
    let host = format!("shop.test:{}", proxy.address.port());
    let post_from = |page: &str| {
        let mut stream = raw::open(proxy.address).unwrap();
        let head = format!("POST http://{host}/buy HTTP/1.0\r\nOrigin: http://{page}");
        write!(stream, "{head}\r\n\r\n").unwrap();
        parse(&io::read_to_string(stream).unwrap())
    };
    let own = post_from(&host);
    assert!(own.body.contains(&format!("\nHost: {host}\n")), "{own:?}");
    cookie(&own);
    // The gateway needs the host to recognize another site's form, which must get no cookie.
    assert_eq!(headers(&post_from("other.test"), "set-cookie"), ["shop=1"]);
}

#[test]
#[ignore = "needs nginx: make proxies"]
fn nginx_admits_few_of_500_copies_and_keeps_admitting_the_owner() {
    let shop = EchoShop::start();
    let proxy = shop.proxy(Nginx, &[TRUST_CLAIMED_ADDRESS]);
    let pass = cookie(&enter(&proxy, ""));
    let enters = |n: &u32| {
        let copy = format!("{pass}X-Forwarded-For: 2001:db8:{n:x}::1\r\n");
        get(&proxy, "/", &copy).status == 200
    };
    assert!((8..=16).contains(&(0..500).filter(enters).count()));
    assert!((0..10).all(|_| get(&proxy, "/", &pass).status == 200));
}

/// The headers that the proxy removes. nginx refuses the exact name instead.
fn forged_visitors(kind: ProxyKind) -> String {
    let separators = "-_.~!#$%&'*+^`|".chars().skip(usize::from(kind == Nginx));
    let spellings =
        |it| format!("Ticketing{it}Visitor: forged\r\nticketing{it}VISITOR: forged\r\n");
    separators.map(spellings).collect()
}

/// Polls until the shop responds.
pub(super) fn enter(proxy: &RoomProxy, cookie: &str) -> Response {
    wait_for("the visitor enters", || {
        let response = get(proxy, "/buy", cookie);
        assert!(matches!(response.status, 200 | 429 | 503), "{response:?}");
        (response.status == 200).then_some(response)
    })
}

pub(super) fn get(proxy: &RoomProxy, path: &str, headers: &str) -> Response {
    send(proxy, &format!("GET {path}"), headers, 0)
}

pub(super) fn send(proxy: &RoomProxy, request: &str, headers: &str, body_bytes: usize) -> Response {
    exchange(
        raw::open(proxy.address).unwrap(),
        request,
        headers,
        body_bytes,
    )
}

/// An HTTP library would normalize the forgeries. With HTTP/1.0, no response is chunked.
pub(super) fn exchange(
    mut stream: impl Read + Write,
    request: &str,
    headers: &str,
    body_bytes: usize,
) -> Response {
    let head = format!(
        "{request} HTTP/1.0\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {body_bytes}\r\n\r\n"
    );
    stream
        .write_all((head + &"x".repeat(body_bytes)).as_bytes())
        .unwrap();
    let response = io::read_to_string(stream).unwrap();
    assert!(!response.is_empty(), "no response to {request}");
    parse(&response)
}

fn parse(response: &str) -> Response {
    let (head, body) = response.split_once("\r\n\r\n").expect(response);
    Response {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        head: head.into(),
        body: body.into(),
    }
}

pub(super) fn headers<'a>(response: &'a Response, name: &str) -> Vec<&'a str> {
    let all = response.head.lines().filter_map(|it| it.split_once(": "));
    Vec::from_iter(
        all.filter(|it| it.0.eq_ignore_ascii_case(name))
            .map(|it| it.1),
    )
}

/// The request header that returns the room's cookie.
#[track_caller]
pub(super) fn cookie(response: &Response) -> String {
    let mut cookies = headers(response, "set-cookie");
    cookies.retain(|it| it.trim_start_matches("__Host-").starts_with("ticketing-"));
    assert_eq!(cookies.len(), 1, "{response:?}");
    format!("Cookie: {}\r\n", cookies[0].split(';').next().unwrap())
}

/// The number that the shop received.
#[track_caller]
pub(super) fn visitor(response: &Response) -> Option<u64> {
    assert!(!response.body.contains("forged"), "{response:?}");
    let mut lines = response.body.lines();
    lines.find_map(|it| Some(it.strip_prefix("Ticketing-Visitor: ")?.parse().unwrap()))
}
