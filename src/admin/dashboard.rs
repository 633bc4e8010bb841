//! The page that shows a node in a browser: one file, which asks nobody but this address.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};

const PAGE: &str = include_str!("dashboard.html");
/// Stands in the page for the number that its own script and style show.
const NONCE: &str = "{NONCE}";

/// The page. It has no data of its own: the browser asks for that, with the admin token where one is needed.
pub(super) async fn page() -> Response {
    let mut random = [0; 16];
    if let Err(error) = getrandom::fill(&mut random) {
        let why = format!("the kernel gives no random bytes: {error}\n");
        return (StatusCode::INTERNAL_SERVER_ERROR, why).into_response();
    }
    let nonce = format!("{:032x}", u128::from_ne_bytes(random));
    // Keys come from outside. Nothing of theirs could run, or be made into HTML, or be sent anywhere, even if the
    // page had a mistake.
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
    (headers, Html(PAGE.replace(NONCE, &nonce))).into_response()
}

/// Refuses requests that name this machine by any name but its own: a web page from elsewhere whose name was made
/// to point here ("DNS rebinding") would otherwise read what is for this machine's users only.
pub(super) async fn only_local_names(request: Request, next: Next) -> Response {
    if is_local_name(request.headers()) {
        return next.run(request).await;
    }
    let why = "this address is asked for by an IP address or as localhost, by no other name\n";
    (StatusCode::FORBIDDEN, why).into_response()
}

/// Whether each Host header is an IP address or `localhost`. Browsers always send one; a program may leave it out.
fn is_local_name(headers: &HeaderMap) -> bool {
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
    fn the_page_asks_nobody_else_and_makes_no_html() {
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
            assert!(!PAGE.contains(forbidden), "{forbidden}");
        }
        assert_eq!(PAGE.matches(NONCE).count(), 2);
        assert_eq!(PAGE.matches("<script").count(), 1);
        assert_eq!(PAGE.matches("<style").count(), 1);
    }
}
