//! Where a node listens that was told nothing about it, by what the kernel says.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::support::cluster::Cluster;
use crate::support::sandbox::inspectable;
use crate::support::server::{BINARY, EXIT_LISTEN, KillOnDrop};
use crate::support::{PATIENCE, wait_until};

const LISTENS: &str = "0A";

/// Every internet address on which a process listens or takes datagrams.
fn listened_on(pid: u32) -> BTreeSet<SocketAddr> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    let sockets: BTreeSet<String> = files
        .filter_map(|file| fs::read_link(file.ok()?.path()).ok())
        .filter_map(|target| {
            let inode = target.to_str()?.strip_prefix("socket:[")?;
            Some(inode.strip_suffix(']')?.to_owned())
        })
        .collect();
    let mut found = BTreeSet::new();
    for table in ["tcp", "tcp6", "udp", "udp6"] {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let counts = fields[3] == LISTENS || table.starts_with("udp");
            if counts && sockets.contains(fields[9]) {
                found.insert(address(fields[1]));
            }
        }
    }
    found
}

/// An address as the kernel prints it: words of 32 bits in the machine's order, and the port.
fn address(text: &str) -> SocketAddr {
    let (ip, port) = text.split_once(':').expect("an address and a port");
    let word = |at: usize| u32::from_str_radix(&ip[at..at + 8], 16).expect("hex");
    let bytes: Vec<u8> = (0..ip.len())
        .step_by(8)
        .flat_map(|at| word(at).to_ne_bytes())
        .collect();
    let ip = match <[u8; 16]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::V6(Ipv6Addr::from(bytes)),
        Err(_) => IpAddr::V4(Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3])),
    };
    SocketAddr::new(ip, u16::from_str_radix(port, 16).expect("hex"))
}

#[test]
fn a_single_node_without_flags_listens_on_one_loopback_port() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let began = Instant::now();
    let found = loop {
        let mut command = Command::new(BINARY);
        command
            .args(["serve", "--data-dir"])
            .arg(&data)
            .env_remove("TICKETING_CLIENT_TOKEN")
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = KillOnDrop(inspectable(|| command.spawn()).expect("it starts"));
        let (mut ended, mut found) = (None, BTreeSet::new());
        wait_until("it listens", || {
            ended = child.0.try_wait().expect("its status");
            if ended.is_none() {
                found = listened_on(child.0.id());
            }
            ended.is_some() || !found.is_empty()
        });
        let Some(ended) = ended else {
            break found;
        };
        // Somebody else uses the default port for a moment, as other tests do.
        assert_eq!(ended.code(), Some(EXIT_LISTEN));
        assert!(began.elapsed() < PATIENCE, "port 5225 is taken");
    };
    assert_eq!(found, BTreeSet::from([([127, 0, 0, 1], 5225).into()]));
}

#[test]
fn a_cluster_made_without_hosts_listens_on_loopback_alone() {
    let mut cluster = Cluster::make(25_600);
    for slot in 0..3 {
        inspectable(|| cluster.start(slot));
    }
    for slot in 0..3 {
        let all = BTreeSet::from([
            cluster.client(slot),
            cluster.peer(slot),
            cluster.admin(slot),
        ]);
        let mut found = BTreeSet::new();
        wait_until("it listens on all three ports", || {
            found = listened_on(cluster.pid(slot));
            found.len() >= all.len()
        });
        assert_eq!(found, all);
    }
}
