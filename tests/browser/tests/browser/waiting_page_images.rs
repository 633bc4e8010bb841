//! A page with 100 protected images loads completely, although each proxy bounds a visitor's open requests.

use serde_json::json;
use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::room_proxy::{OPEN_REQUESTS_MAX, ProxyKind};
use ticketing_harness::wait_until;

use crate::browser::Browser;

const LOADED: &str = "return [...document.images].filter(image => image.naturalWidth).length";
const PROTOCOLS: &str = "return [...new Set(performance.getEntriesByType('resource')
    .filter(entry => entry.name.endsWith('.svg')).map(entry => entry.nextHopProtocol))]";

#[test]
fn nginx() {
    let http2 = ("listen 443 ssl", "listen 443 ssl http2");
    load_gallery(ProxyKind::Nginx, &[http2]);
}

#[test]
fn caddy() {
    load_gallery(ProxyKind::Caddy, &[]);
}

#[test]
fn traefik() {
    load_gallery(ProxyKind::Traefik, &[]);
}

fn load_gallery(kind: ProxyKind, edits: &[(&str, &str)]) {
    let shop = EchoShop::start();
    let proxy = shop.proxy(kind, edits);
    let browser = Browser::start();
    for (protocol, url) in [
        ("http/1.1", format!("http://{}/gallery", proxy.address)),
        ("h2", format!("https://{}/gallery", proxy.tls_address)),
    ] {
        browser.open(&url);
        wait_until("the gallery has loaded", || {
            browser.run("return document.readyState == 'complete' && document.images.length") == 100
        });
        assert_eq!(browser.run(LOADED), 100, "{protocol}");
        assert_eq!(browser.run(PROTOCOLS), json!([protocol]));
        let duration = "return performance.getEntriesByType('navigation')[0].domComplete";
        println!("{kind:?}, {protocol}: {} ms", browser.run(duration));
    }
    assert!(shop.slow_requests_peak() <= OPEN_REQUESTS_MAX);
}
