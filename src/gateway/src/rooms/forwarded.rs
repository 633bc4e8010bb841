//! Finds the visitor's address in `X-Forwarded-For`.
//!
//! Each proxy on the way appends the address of its own client, and the visitor can forge any entries before
//! those. So the list is read from its end, and an entry counts only if a trusted proxy has appended it.

use std::net::{IpAddr, SocketAddr};

use axum::http::HeaderMap;
use ipnet::IpNet;
use ticketing_core::rooms::parse_cidr;
use ticketing_protocol::extension::RoomReply;

use super::limits::FORWARDED_ADDRESSES_MAX;

/// Accompanies every suggestion of `--trusted-proxy`.
pub const WHOM_TO_TRUST: &str = "Add a load balancer or CDN to --trusted-proxy only if it appends its client's address \
    to X-Forwarded-For; otherwise visitors can forge their addresses. Your reverse proxy must also refuse a CDN's \
    other customers. If a balancer forwards only TCP, use the PROXY protocol instead";

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source {
    pub address: IpAddr,
    doubt: Option<Doubt>,
}

/// A sign that an address belongs to a CDN or a load balancer, and not to the visitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doubt {
    /// It has forwarded another address, but is not trusted.
    Untrusted,
    /// It is trusted, but has forwarded no valid address.
    NoVisitor,
}

impl Source {
    /// Takes the last address that is not `trusted`, or else the earliest trusted one. Returns `None` if the header
    /// does not end with an address.
    pub fn find(headers: &HeaderMap, trusted: &[IpNet]) -> Option<Self> {
        let lines = headers.get_all("x-forwarded-for").iter().rev();
        let entries = lines.flat_map(|it| it.as_bytes().rsplit(|&byte| byte == b','));
        let mut addresses = entries
            .take(FORWARDED_ADDRESSES_MAX)
            .map_while(parse_address);
        let mut address = addresses.next()?;
        let doubt = loop {
            match (
                trusted.iter().any(|it| it.contains(&address)),
                addresses.next(),
            ) {
                (true, Some(earlier)) => address = earlier,
                (true, None) => break Some(Doubt::NoVisitor),
                (false, earlier) => {
                    break earlier
                        .filter(|&it| it != address)
                        .map(|_| Doubt::Untrusted);
                }
            }
        };
        Some(Self { address, doubt })
    }

    /// Call this with the reply to a join. `room status` cannot detect a CDN with many addresses.
    pub fn warn_if_proxy(self, reply: &RoomReply) {
        let address = self.address;
        match self.doubt {
            Some(Doubt::Untrusted) if *reply == RoomReply::Limited => tracing::warn!(
                "{address} was refused a number, and claims to be a proxy, as any script can. {WHOM_TO_TRUST}"
            ),
            Some(Doubt::NoVisitor) => tracing::warn!(
                "no visitor's address precedes the trusted proxy {address} in X-Forwarded-For. If it forwards only \
                 TCP, visitors can forge their addresses: remove it from --trusted-proxy, and use the PROXY protocol. \
                 Otherwise make it append to that header, and make the shop's proxy keep it (Traefik: trustedIPs)"
            ),
            _ => {}
        }
    }
}

/// Parses one value of `--trusted-proxy`.
pub(super) fn trusted_proxy(text: &str) -> Result<IpNet, String> {
    let network = parse_cidr(text)?;
    if network.prefix_len() == 0 {
        return Err(format!(
            "that would trust every visitor; name only the networks of your own proxies. {WHOM_TO_TRUST}"
        ));
    }
    Ok(network)
}

/// Parses an IP address, ignoring the brackets, the port or the IPv6 zone that some proxies add.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry.trim_ascii()).ok()?;
    let plain = text.split('%').next()?.trim_matches(['[', ']']).parse();
    let address = plain.or_else(|_| text.parse().map(|it: SocketAddr| it.ip()));
    Some(address.ok()?.to_canonical())
}

#[test]
fn only_trusted_proxies_can_name_the_visitor() {
    use Doubt::{NoVisitor, Untrusted};
    let trusted = ["10.0.0.0/8", "fd00::/8"].map(|it| trusted_proxy(it).unwrap());
    let chain = |proxies| "192.0.2.1".to_owned() + &", 10.0.0.1".repeat(proxies);
    for (lines, address, doubt) in [
        ("192.0.2.1", "192.0.2.1", None),
        ("192.0.2.1, 192.0.2.1", "192.0.2.1", None),
        (
            "é, 192.0.2.1:80,[fd00::1]\n::ffff:10.0.0.1",
            "192.0.2.1",
            None,
        ),
        ("[2001:db8::1]:80, fd00::1%eth0", "2001:db8::1", None),
        (
            "192.0.2.9, 10.0.0.2\n192.0.2.1, 10.0.0.1",
            "192.0.2.1",
            Some(Untrusted),
        ),
        ("192.0.2.9, unknown, 10.0.0.1", "10.0.0.1", Some(NoVisitor)),
        ("10.0.0.2, 10.0.0.1", "10.0.0.2", Some(NoVisitor)),
        (&chain(FORWARDED_ADDRESSES_MAX - 1), "192.0.2.1", None),
        (&chain(FORWARDED_ADDRESSES_MAX), "10.0.0.1", Some(NoVisitor)),
    ] {
        let (mut headers, address) = (HeaderMap::new(), address.parse().unwrap());
        for line in lines.lines() {
            headers.append("x-forwarded-for", line.parse().unwrap());
        }
        assert_eq!(
            Source::find(&headers, &trusted),
            Some(Source { address, doubt }),
            "{lines}"
        );
    }
}
