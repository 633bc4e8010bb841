//! A visitor's way through the waiting room, on a phone's screen and behind each real proxy.

use std::io::BufReader;
use std::thread::sleep;
use std::time::Instant;

use serde_json::json;
use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::gateway::Caller;
use ticketing_harness::room_proxy::{ProxyKind, RoomProxy, TRUST_CLAIMED_ADDRESS};
use ticketing_harness::{Signal, millis, raw, secs, wait_until};

use crate::browser::Browser;

const WIDTH: u32 = 360;
const TARGET: &str = "/event/7?seat=A%2F12&next=//example.com";

struct Visit {
    browser: Browser,
    proxy: RoomProxy,
    shop: EchoShop,
}

macro_rules! through_each_proxy {
    ($($test:ident),*) => {$(
        mod $test {
            through_each_proxy!($test: nginx Nginx, caddy Caddy, traefik Traefik);
        }
    )*};
    ($test:ident: $($name:ident $kind:ident),*) => {$(
        #[test]
        fn $name() {
            super::$test(super::ProxyKind::$kind);
        }
    )*};
}

through_each_proxy!(
    wait_in_two_tabs,
    buy_for_three_sessions_and_then_idle,
    follow_invitations,
    call_an_api_on_another_host
);

fn wait_in_two_tabs(kind: ProxyKind) {
    let mut visit = Visit::start(kind, &[]);
    let number = visit.join();
    visit.browser.reload();
    assert_eq!(visit.number(), number);
    visit.browser.select_tab(1);
    visit.browser.emulate(WIDTH, 640, "dark");
    assert_eq!(visit.join(), number);
    let cookie = &visit.browser.devtools("Network.getCookies", json!({}))["cookies"][0];
    assert_eq!(
        json!([cookie["secure"], cookie["httpOnly"], cookie["sameSite"]]),
        json!([true, true, "Lax"])
    );

    // The first tab keeps polling through the outage, and the second one shows the proxy's page.
    visit.shop.site.gateways.clear();
    visit.browser.reload();
    visit.shows_as("down", &format!("down-{kind:?}"));
    visit.shop.site.start_gateways().unwrap();
    visit.enter(&number);
    visit.browser.select_tab(0);
    visit.arrives(&number);
    // Only the script can keep the fragment.
    assert_eq!(visit.browser.run("return location.href"), visit.url());
    let mut log = visit.shop.access_log();
    log.retain(|it| it != "GET /favicon.ico");
    assert_eq!(log, vec![format!("GET {TARGET}"); 2]);
}

fn buy_for_three_sessions_and_then_idle(kind: ProxyKind) {
    let (visit, session) = (Visit::start(kind, &[]), secs(5));
    visit.room(&format!("set --session {session:?}"));
    visit.room("resume");
    let (browser, began) = (&visit.browser, Instant::now());
    let pay = || {
        browser.run("document.body.innerHTML = '<form method=post action=/pay><input name=a>'; document.forms[0].submit()")
    };
    browser.open(&visit.url());
    visit.room("pause");
    while began.elapsed() < 3 * session {
        sleep(millis(500));
        assert_eq!(
            browser.run("return fetch('/cart').then(it => it.status)"),
            200
        );
    }
    pay();
    visit.sees("POST /pay");
    visit.sees("Ticketing-Visitor: 1\n");

    browser.devtools("Network.clearBrowserCookies", json!({}));
    visit.room("resume");
    browser.open(&visit.url());
    visit.arrives("2");
    visit.room("pause");
    sleep(session + secs(3));
    pay();
    assert_eq!(visit.number(), "3");
    browser.open(&visit.url());
    visit.sees("Your session in the shop has ended");
    visit.shows_as("paused", "expired");
}

fn follow_invitations(kind: ProxyKind) {
    let visit = Visit::start(kind, &[]);
    visit.room("set --opens-at 2090-01-01T00:00:00Z");
    visit.room("resume");
    let invite = |validity| {
        visit
            .shop
            .site
            .room(&format!("invite {} --valid-for {validity}", visit.url()))
            .unwrap()
    };
    let (expired, valid) = (invite("1s"), invite("1h"));
    let click = |link: &str| {
        visit.browser.open(&format!(
            "https://mail.test:{}/static/",
            visit.proxy.tls_address.port()
        ));
        visit.browser.run(&format!(
            "Object.assign(document.createElement('a'), {{href: '{}'}}).click()",
            link.trim()
        ));
    };
    sleep(secs(2));
    for (link, reason) in [
        (expired, "has expired"),
        (valid.replace("invite=0", "invite=1"), "is incomplete"),
    ] {
        click(&link);
        visit.sees(reason);
        assert_eq!(visit.number(), "1");
    }
    for _ in 0..2 {
        click(&valid);
        visit.arrives("1000000000000002");
        assert_eq!(visit.browser.run("return location.href"), visit.url());
        assert!(!(visit.browser.text() + &*visit.shop.access_log().concat()).contains("invite"));
    }
}

fn call_an_api_on_another_host(kind: ProxyKind) {
    let visit = Visit::start(kind, &[]);
    let origin = format!("https://www.shop.test:{}", visit.proxy.tls_address.port());
    let allow = match kind {
        ProxyKind::Nginx => ("#   set $ticketing_allowed", "set $ticketing_allowed"),
        ProxyKind::Caddy => ("#   import", "import"),
        ProxyKind::Traefik => (", room-sale", ", allow-origin, room-sale"),
    };
    let api = visit
        .shop
        .proxy(kind, &[allow, ("https://www.example.com", &origin)]);
    let order = || {
        let text = visit.browser.run(&format!(
            "const json = 'application/json', headers = {{'Content-Type': json, Accept: json}};
             return fetch('https://api.shop.test:{}/order', {{method: 'PUT', credentials: 'include', headers}})
               .then(it => it.text(), () => 'blocked')",
            api.tls_address.port()
        ));
        text.as_str().unwrap().to_owned()
    };
    visit.browser.open(&format!("{origin}/static/"));
    assert!(
        order().contains("paused"),
        "the page must be able to read a 429"
    );
    wait_until("a gateway names the missing setting", || {
        visit
            .shop
            .site
            .gateways
            .iter()
            .any(|it| it.log().contains("--cookie-domain"))
    });

    visit.room("set --cookie-domain shop.test");
    visit
        .browser
        .devtools("Network.clearBrowserCookies", json!({}));
    visit.browser.open(&origin);
    visit.room("resume");
    visit.sees("Ticketing-Visitor: 2\n");
    visit.room("pause");
    assert!(order().contains("Ticketing-Visitor: 2\n"));
    visit.browser.open(&origin.replace("www", "blog"));
    assert_eq!(order(), "blocked");
    let mut log = visit.shop.access_log();
    log.retain(|it| it.ends_with("/order"));
    assert_eq!(log, ["PUT /order"]);
}

#[test]
fn counts_down_and_explains_a_failing_shop() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    visit.join();
    let shop = format!("--health-url http://{}", visit.proxy.address);
    visit.room(&format!(
        "set {shop}/status/500 --opens-at 2090-01-01T00:00:00Z"
    ));
    visit.room("resume");
    visit.shows_as("scheduled", "countdown");
    let mut shown = std::collections::BTreeSet::new();
    wait_until("the countdown runs, and the room is suspended", || {
        shown.insert(
            visit
                .browser
                .run("return document.querySelector('time').innerText")
                .to_string(),
        );
        shown.len() > 3 && visit.shop.site.status().unwrap()["suspension"] == "error"
    });
    for (settings, text, name) in [
        ("--opens-at now", "shop is unavailable", "error"),
        (
            &format!("{shop}/ --health-expect Buy"),
            "No tickets",
            "text_missing",
        ),
        (
            &format!("{shop}/hang --health-timeout 200ms"),
            "very busy",
            "timeout",
        ),
    ] {
        visit.room(&format!("set {settings}"));
        visit.sees(text);
        visit.shows_as("suspended", name);
    }
    visit.room("delete");
    visit.shows_as("unavailable", "misconfigured");
    visit.room("create --rate 10/s");
    visit.arrives("1");
}

#[test]
fn a_hurried_purchase_on_changing_networks_meets_no_limit() {
    let visit = Visit::start(ProxyKind::Nginx, &[TRUST_CLAIMED_ADDRESS]);
    visit.enter(&visit.join());
    let browser = &visit.browser;
    browser.devtools("Network.enable", json!({}));
    browser.open(&format!("https://{}/page", visit.proxy.tls_address));
    let mut images = 0;
    for page in 1..=7 {
        if page > 1 {
            let headers = json!({"headers": {"X-Forwarded-For": format!("10.0.{page}.1")}});
            browser.devtools("Network.setExtraHTTPHeaders", headers);
            browser.run("document.forms[0].submit()");
        }
        wait_until("every image has reached the shop", || {
            let log = visit.shop.access_log();
            images += log.iter().filter(|it| it.contains("/image")).count();
            images == 100 * page
        });
    }
    assert_eq!(visit.shop.site.status().unwrap()["issued"], 1);

    visit.room("set --pass-limit 1/min");
    wait_until("the pass is limited", || {
        browser.open(&format!("https://{}/", visit.proxy.tls_address));
        browser.text().contains("Too many requests")
    });
    visit.shows("pass_limited");
    visit.room("set --pass-limit off");
    visit.sees("Ticketing-Visitor: 1\n");
}

#[test]
fn warns_while_the_page_is_out_of_date() {
    let mut visit = Visit::start(ProxyKind::Nginx, &[]);
    let number = visit.join();
    let warns = |expected| {
        wait_until("the warning changes", || {
            visit.browser.text().contains("out of date") == expected
        });
    };
    visit.browser.devtools("Network.enable", json!({}));
    for is_offline in [true, false] {
        let network = json!({"offline": is_offline, "latency": 0, "downloadThroughput": -1, "uploadThroughput": -1});
        visit
            .browser
            .devtools("Network.emulateNetworkConditions", network);
        warns(is_offline);
    }
    for signal in [Signal::STOP, Signal::CONT] {
        visit.proxy.process.signal(signal);
        warns(signal == Signal::STOP);
    }
    visit.shop.site.gateways.clear();
    warns(true);
    visit.shows_as("paused", "offline");
    visit
        .browser
        .run("offline.parentNode.dataset.offline = 'Veraltet'; offline.remove()");
    visit.sees("Veraltet");
    visit.shop.site.start_gateways().unwrap();
    visit.enter(&number);
}

#[test]
fn without_javascript() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    visit.browser.devtools(
        "Emulation.setScriptExecutionDisabled",
        json!({"value": true}),
    );
    visit.enter(&visit.join());
}

#[test]
fn explains_a_draw_without_javascript() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    visit.room("set --opens-at 2090-01-01T00:00:00Z --draw");
    visit.room("resume");
    let draw = || visit.shop.site.status().unwrap()["draw"].clone();
    assert_eq!(visit.join(), "1");
    visit.shows_as("scheduled", "draw");
    visit.browser.devtools(
        "Emulation.setScriptExecutionDisabled",
        json!({"value": true}),
    );
    visit.browser.reload();
    visit.sees("coming earlier gains nothing");
    visit.sees(draw()["seed_sha256"].as_str().unwrap());
    assert!(!visit.browser.text().contains("ahead of you"));

    visit.room("pause");
    visit.room("set --opens-at now");
    visit.sees(draw()["seed"].as_str().unwrap());
    visit.sees("visitors ahead of you");
    visit.shows_as("paused", "drawn");
    visit.enter("1");
}

#[test]
fn with_a_strict_content_security_policy() {
    let policy = "import ticketing_site\nheader Content-Security-Policy \"default-src 'self'\"";
    let visit = Visit::start(ProxyKind::Caddy, &[("import ticketing_site", policy)]);
    visit.enter(&visit.join());
}

#[test]
fn another_sites_form_keeps_the_number_and_is_not_repeated() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    let number = visit.join();
    visit
        .browser
        .run("document.cookie = 'ticketing_session=1; SameSite=None; Secure; Path=/'");
    visit
        .browser
        .open("data:text/html,<form method=post></form>");
    let url = visit.url();
    visit.browser.run(&format!(
        "document.forms[0].action = '{url}'; document.forms[0].submit()"
    ));
    // The POST lacks the cookie, but the first poll has it.
    wait_until("the number is back", || visit.number() == number);
    visit.enter(&number);
}

#[test]
fn another_sites_frames_and_scripts_take_no_number() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    let (port, url) = (visit.proxy.tls_address.port(), visit.url());
    visit
        .browser
        .open(&format!("https://other.test:{port}/static/"));
    visit.browser.run(&format!(
        "const load = tag => new Promise(done => document.body.append(Object.assign(
           document.createElement(tag), {{src: '{url}', onload: done, onerror: done}})));
         return Promise.allSettled([...['iframe', 'img', 'script'].map(load),
           ...['include', 'omit'].map(credentials => fetch('{url}', {{credentials}}))]).then(() => null)"
    ));
    assert_eq!(visit.join(), "1");
}

#[test]
fn without_cookies() {
    let subrequest = "location ^~ /.ticketing/ {";
    let no_cookies = format!("{subrequest} proxy_set_header Cookie '';");
    let visit = Visit::start(ProxyKind::Nginx, &[(subrequest, &no_cookies)]);
    visit.browser.open(&visit.url());
    visit.shows("no_cookies");
}

#[test]
fn follows_the_state_of_the_room() {
    let mut visit = Visit::start(ProxyKind::Nginx, &[]);
    visit.room("set --rate 1/min --message <b>Doors&nbsp;öffnen</b>");
    // These stay ahead, because a second poll makes each present for longer than the test needs.
    for _ in 0..4 {
        visit
            .browser
            .devtools("Network.clearBrowserCookies", json!({}));
        visit.browser.open("about:blank");
        visit.join();
        visit.browser.reload();
    }
    visit.sees("<b>Doors&nbsp;öffnen</b>");
    visit.shows("paused");
    for (command, state) in [
        ("resume", "waiting"),
        ("set --opens-at 2090-01-01T00:00:00Z", "scheduled"),
        ("set --opens-at now", "waiting"),
        ("close --message Sold-out", "closed"),
    ] {
        visit.room(command);
        visit.shows(state);
    }
    visit.room("resume");
    visit.shows("waiting");
    for slot in 0..visit.shop.site.cluster.slots() {
        visit.shop.site.cluster.kill(slot).unwrap();
    }
    visit.shows("unavailable");
    assert_eq!(visit.shop.access_log(), [""; 0]);
}

/// Also takes the README's picture, for `make screenshot`.
#[test]
fn shows_the_position_behind_a_crowd() {
    let visit = Visit::start(ProxyKind::Nginx, &[]);
    visit.browser.emulate(WIDTH, 520, "light");
    visit.room("set --rate 120/min");
    let crowd = || Caller(BufReader::new(raw::open(visit.proxy.address).unwrap()));
    for _ in 0..811 {
        // A second request keeps the number present for longer than the test needs.
        let head = "GET / HTTP/1.1\r\nhost: shop\r\n";
        let joined = crowd().call(&format!("{head}\r\n"));
        let cookie = joined.header("set-cookie").unwrap();
        crowd().call(&format!("{head}cookie: {cookie}\r\n\r\n"));
    }
    assert_eq!(visit.join(), "812");
    visit.room("resume");
    visit.browser.reload();
    visit.sees("You are in the queue");
    visit.sees("visitors ahead of you");
    visit.browser.screenshot("waiting-page", false);
}

impl Visit {
    /// The room is paused.
    fn start(kind: ProxyKind, edits: &[(&str, &str)]) -> Self {
        let shop = EchoShop::start();
        let visit = Self {
            browser: Browser::start(),
            proxy: shop.proxy(kind, edits),
            shop,
        };
        visit.browser.emulate(WIDTH, 640, "light");
        visit.room("pause");
        visit.room("set --title Summer\u{a0}Tour");
        visit
    }

    fn room(&self, command: &str) {
        self.shop.site.room(command).unwrap();
    }

    fn url(&self) -> String {
        format!("https://{}{TARGET}#map", self.proxy.tls_address)
    }

    fn join(&self) -> String {
        self.browser.open(&self.url());
        self.number()
    }

    fn number(&self) -> String {
        ticketing_harness::wait_for("the page shows a number", || {
            let number = self
                .browser
                .run("return document.querySelector('#number')?.innerText");
            number.as_str().map(String::from)
        })
    }

    fn enter(&self, number: &str) {
        assert_eq!(self.shop.access_log(), [""; 0]);
        self.room("resume");
        self.arrives(number);
    }

    fn arrives(&self, number: &str) {
        self.sees(&format!("Ticketing-Visitor: {number}\n"));
        self.sees(&format!("GET {TARGET} "));
    }

    fn sees(&self, text: &str) {
        wait_until(text, || self.browser.text().contains(text));
    }

    fn shows(&self, state: &str) {
        self.shows_as(state, state);
    }

    fn shows_as(&self, state: &str, screenshot: &str) {
        let script = "return document.querySelector('main')?.dataset.state";
        wait_until(state, || self.browser.run(script) == state);
        assert_eq!(
            self.browser
                .run("return document.documentElement.scrollWidth"),
            WIDTH
        );
        self.browser
            .screenshot(&format!("waiting-page-{screenshot}"), false);
    }
}
