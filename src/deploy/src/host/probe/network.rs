//! Decides whether a service could listen on its addresses, from the reply of `probe_network`.

use std::net::{IpAddr, Ipv4Addr};

use ticketing_core::address::{Address, Host};

use crate::host::frames::Reply;
use crate::inventory::Listener;

pub(super) struct Network {
    /// The host's own IPv4 addresses.
    local_ips: Vec<IpAddr>,
    /// For each listener in turn, the addresses to which the host resolves its name.
    resolved: Vec<Vec<IpAddr>>,
    /// The listening sockets of users other than the service's.
    other_sockets: Vec<Socket>,
}

/// A listening socket's local address, as `/proc/net/tcp` and `/proc/net/tcp6` print it.
struct Socket {
    hex_ip: String,
    port: u16,
}

impl Network {
    pub fn parse(reply: &Reply) -> Self {
        let own_uid = reply.text("uid");
        let mut other_sockets = Vec::new();
        for table in reply.all("sockets") {
            let lines = table.lines();
            other_sockets.extend(lines.filter_map(|line| Socket::of_other_user(line, &own_uid)));
        }
        Self {
            local_ips: ips_in(&reply.text("local_addresses")),
            resolved: reply.all("resolved").map(|text| ips_in(&text)).collect(),
            other_sockets,
        }
    }

    /// Returns the listeners' addresses that are not the host's, and those that another program uses.
    pub fn unusable(&self, listeners: &[Listener<'_>]) -> (Vec<Address>, Vec<Address>) {
        let mut foreign = Vec::new();
        let mut taken = Vec::new();
        for (index, &Listener { address, .. }) in listeners.iter().enumerate() {
            match self.bound_ip(index, &address.host) {
                None => foreign.push(address.clone()),
                Some(ip) if self.is_taken(ip, address.port) => taken.push(address.clone()),
                Some(_) => {}
            }
        }
        (foreign, taken)
    }

    /// The address that the listener at `index` would bind, which prefers IPv4. `None` if it has none on this host.
    fn bound_ip(&self, index: usize, host: &Host) -> Option<IpAddr> {
        let candidates = match host {
            Host::Ip(ip) => std::slice::from_ref(ip),
            Host::Name(_) => self.resolved.get(index)?,
        };
        candidates
            .iter()
            .copied()
            .filter(|ip| self.is_local(ip))
            .min()
    }

    /// IPv6 addresses are not checked.
    fn is_local(&self, ip: &IpAddr) -> bool {
        self.local_ips.contains(ip) || ip.is_ipv6() || ip.is_loopback() || ip.is_unspecified()
    }

    fn is_taken(&self, ip: IpAddr, port: u16) -> bool {
        let mut sockets = self.other_sockets.iter();
        sockets.any(|socket| socket.port == port && socket.overlaps(ip))
    }
}

impl Socket {
    /// Parses a line of `/proc/net/tcp`, unless the socket belongs to the user `own_uid`.
    fn of_other_user(line: &str, own_uid: &str) -> Option<Self> {
        const LOCAL_ADDRESS: usize = 1;
        const UID: usize = 7;
        let columns = Vec::from_iter(line.split_whitespace());
        if *columns.get(UID)? == own_uid {
            return None;
        }
        let (hex_ip, hex_port) = columns[LOCAL_ADDRESS].split_once(':')?;
        Some(Self {
            hex_ip: hex_ip.to_owned(),
            port: u16::from_str_radix(hex_port, 16).ok()?,
        })
    }

    /// Whether a listener on `ip` with the same port would conflict. Only two specific IPv4 addresses may not.
    fn overlaps(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) if ip != Ipv4Addr::UNSPECIFIED => {
                let is_wildcard = self.hex_ip.bytes().all(|digit| digit == b'0');
                let wanted = format!("{:08X}", u32::from_le_bytes(ip.octets()));
                is_wildcard || self.hex_ip.ends_with(&wanted)
            }
            _ => true,
        }
    }
}

/// The words of `text` that are IP addresses.
fn ips_in(text: &str) -> Vec<IpAddr> {
    let words = text.split_whitespace();
    words.filter_map(|word| word.parse().ok()).collect()
}
