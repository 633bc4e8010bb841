//! The dashboard: a single HTML page that makes requests only to this admin server.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};

const PAGE: &str = include_str!("dashboard.html");
/// The chart library, with the notice that its license requires in every copy.
const UPLOT_SCRIPT: &str = concat!(
    "/*\n",
    include_str!("uplot/LICENSE"),
    "*/\n",
    include_str!("uplot/uPlot.iife.min.js")
);
const UPLOT_STYLE: &str = include_str!("uplot/uPlot.min.css");
/// Placeholder for the Content-Security-Policy nonce.
const NONCE: &str = "{NONCE}";

/// Serves the static page. It needs no token because the browser fetches all data separately.
pub(super) async fn page() -> Response {
    let mut random = [0; 16];
    if let Err(error) = getrandom::fill(&mut random) {
        let reason = format!("cannot get random bytes from the kernel: {error}\n");
        return (StatusCode::INTERNAL_SERVER_ERROR, reason).into_response();
    }
    let nonce = format!("{:032x}", u128::from_ne_bytes(random));
    // Keys are untrusted input. This policy stops script injection and data exfiltration even if
    // the page has a bug.
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'"
    );
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let page = PAGE
        .replace(NONCE, &nonce)
        .replace("{UPLOT_STYLE}", UPLOT_STYLE)
        .replace("{UPLOT_SCRIPT}", UPLOT_SCRIPT);
    (headers, Html(page)).into_response()
}

/// Whether every Host header is an IP address or `localhost`. A request with no Host header is
/// allowed: it is not from a browser, so it cannot be a DNS rebinding attack.
pub(super) fn is_local_name(headers: &HeaderMap) -> bool {
    headers.get_all(header::HOST).iter().all(is_local_host)
}

fn is_local_host(host: &HeaderValue) -> bool {
    let Ok(host) = host.to_str() else {
        return false;
    };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = name
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    match bare {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_localhost_are_local_names() {
        for host in [
            "127.0.0.1:7225",
            "127.0.0.1",
            "localhost",
            "LocalHost:7225",
            "[::1]:7225",
            "[::1]",
        ] {
            assert!(is_local_host(&HeaderValue::from_static(host)), "{host}");
        }
        for host in [
            "",
            "evil.example",
            "evil.example:7225",
            "localhost.evil.example",
            "127.0.0.1.evil.example:7225",
            "127.0.0.1@evil.example",
            "[evil.example]",
            "localhost:7225.evil.example",
        ] {
            assert!(!is_local_host(&HeaderValue::from_static(host)), "{host}");
        }
    }

    #[test]
    fn page_has_no_external_requests_or_html_injection() {
        for forbidden in [
            "http:",
            "//cdn",
            "innerHTML",
            "outerHTML",
            "insertAdjacent",
            "document.write",
            "eval(",
            "localStorage",
            " style=",
            " onclick",
        ] {
            for text in [PAGE, UPLOT_SCRIPT, UPLOT_STYLE] {
                assert!(!text.contains(forbidden), "{forbidden}");
            }
        }
        assert_eq!(PAGE.matches(NONCE).count(), 4);
        assert_eq!(PAGE.matches("<script").count(), 2);
        assert_eq!(PAGE.matches("<style").count(), 2);
    }
}
