//! The URLs that operators give for health checks and invitations.

use http::Uri;
use ticketing_protocol::redact::REDACTED;

/// Parses an absolute HTTP or HTTPS URL, and drops its fragment.
///
/// # Errors
/// The rule that the URL breaks, such as "must not have a user name or a password". The caller puts the URL's
/// name before it.
pub fn parse_url(text: &str) -> Result<Uri, &'static str> {
    const FORM: &str = "must have a scheme and a host, like https://shop.example.com/tickets";
    if !text.bytes().all(|it| it.is_ascii_graphic()) {
        return Err(
            "must be ASCII without spaces; percent-encode its path, and write its host in Punycode",
        );
    }
    let url: Uri = text.parse().map_err(|_| FORM)?;
    let (Some("http" | "https"), Some(authority)) = (url.scheme_str(), url.authority()) else {
        return Err(FORM);
    };
    if authority.as_str().contains('@') {
        Err("must not have a user name or a password")
    } else if authority.host().is_empty() {
        Err(FORM)
    } else if authority.as_str() != authority.host() && url.port_u16().unwrap_or(0) == 0 {
        Err("must have no port, or one from 1 to 65535")
    } else {
        Ok(url)
    }
}

/// A health check's URL for the status and the logs, without its query, which may have a key.
#[must_use]
pub fn redact_url(url: &str) -> String {
    match url.split_once('?') {
        Some((page, _)) => format!("{page}?{REDACTED}"),
        None => url.to_owned(),
    }
}
