//! The dashboard: a single HTML page that makes requests only to this admin server.

use std::sync::Arc;

use axum::Extension;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};

use super::access::AdminAuth;

const PAGE: &str = include_str!("dashboard.html");
const ROOMS_SCRIPT: &str = include_str!("dashboard-rooms.js");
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
pub(super) async fn page(Extension(access): Extension<Arc<AdminAuth>>) -> Response {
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
        .replace("{HAS_TLS}", &access.listen.tls.is_some().to_string())
        .replace("{ROOMS_SCRIPT}", ROOMS_SCRIPT)
        .replace("{UPLOT_STYLE}", UPLOT_STYLE)
        .replace("{UPLOT_SCRIPT}", UPLOT_SCRIPT);
    (headers, Html(page)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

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
            for text in [PAGE, ROOMS_SCRIPT, UPLOT_SCRIPT, UPLOT_STYLE] {
                assert!(!text.contains(forbidden), "{forbidden}");
            }
        }
        assert_eq!(PAGE.matches(NONCE).count(), 4);
        assert_eq!(PAGE.matches("<script").count(), 2);
        assert_eq!(PAGE.matches("<style").count(), 2);
    }
}
