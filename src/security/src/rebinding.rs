//! Keeps web pages from reaching a loopback HTTP port through DNS rebinding.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue, header};

/// Whether every Host header is an IP address or `localhost`. A request with no Host header is
/// allowed: it is not from a browser, so it cannot be a DNS rebinding attack.
pub fn is_local_name(headers: &HeaderMap) -> bool {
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
}
