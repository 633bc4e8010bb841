//! A private network namespace, and partitions within it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::process::stdout_of;

const INSIDE: &str = "TICKETING_TEST_NETWORK";

/// Re-executes this binary in new network and mount namespaces. If already inside them, sets up the
/// network and returns.
pub fn enter() -> Result<(), String> {
    if std::env::var_os(INSIDE).is_none() {
        if !rustix::process::geteuid().is_root() {
            return Err("run as root: the scenarios create a network namespace".to_owned());
        }
        for tool in ["unshare", "ip", "ss", "nft"] {
            if !in_path(tool) {
                return Err(format!(
                    "{tool} is not installed (Debian packages util-linux, iproute2, nftables)"
                ));
            }
        }
        let own = std::env::current_exe().map_err(|error| error.to_string())?;
        let error = Command::new("unshare")
            .args(["--net", "--mount", "--"])
            .arg(own)
            .args(std::env::args_os().skip(1))
            .env(INSIDE, "1")
            .exec();
        return Err(format!("unshare: {error}"));
    }
    run("ip", &["link", "set", "lo", "up"])?;
    run("nft", &["add", "table", "inet", "partitions"])?;
    let chain = "{ type filter hook input priority 0; policy accept; }";
    run(
        "nft",
        &["add", "chain", "inet", "partitions", "input", chain],
    )
}

/// The IP address of a slot's node.
pub fn host(slot: usize) -> String {
    format!("127.0.1.{}", slot + 1)
}

/// Drops every packet that node `from` sends to node `to`.
pub fn drop_packets(from: usize, to: usize) -> Result<(), String> {
    drop_matching([between(from, to)])
}

/// Partitions a node from all its peers. Clients can still reach it.
pub fn isolate(slot: usize, slots: usize) -> Result<(), String> {
    let others = (0..slots).filter(|&other| other != slot);
    drop_matching(others.flat_map(|other| [between(slot, other), between(other, slot)]))
}

/// Drops every packet to or from a node.
pub fn blackhole(slot: usize) -> Result<(), String> {
    drop_matching(["saddr", "daddr"].map(|field| format!("ip {field} {}", host(slot))))
}

/// The client ports of all established connections to `server`.
pub fn client_ports(server: SocketAddr) -> Result<BTreeSet<u16>, String> {
    let filter = ["-Htn", "state", "established", "dst", &server.to_string()];
    let table = stdout_of(Command::new("ss").args(filter))?;
    let addresses = table
        .split_whitespace()
        .filter_map(|it| it.parse::<SocketAddr>().ok());
    Ok(addresses
        .filter(|it| *it != server)
        .map(|it| it.port())
        .collect())
}

/// Drops every packet of the connection from client `port` to `server`.
pub fn drop_flow(port: u16, server: SocketAddr) -> Result<(), String> {
    // Keep new connections from reusing the port.
    const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
    std::fs::read_to_string(RESERVED)
        .and_then(|ports| {
            std::fs::write(
                RESERVED,
                format!("{port},{ports}").trim_end_matches([',', '\n']),
            )
        })
        .map_err(|error| format!("{RESERVED}: {error}"))?;
    let (ip, server_port) = (server.ip(), server.port());
    drop_matching([
        format!("tcp sport {port} ip daddr {ip} tcp dport {server_port}"),
        format!("tcp dport {port} ip saddr {ip} tcp sport {server_port}"),
    ])
}

/// Removes all partitions.
pub fn heal() -> Result<(), String> {
    run("nft", &["flush", "chain", "inet", "partitions", "input"])
}

fn between(from: usize, to: usize) -> String {
    format!("ip saddr {} ip daddr {}", host(from), host(to))
}

/// Adds all the rules atomically.
fn drop_matching(filters: impl IntoIterator<Item = String>) -> Result<(), String> {
    let rule = |filter| format!("add rule inet partitions input {filter} drop;");
    run("nft", &[&String::from_iter(filters.into_iter().map(rule))])
}

fn in_path(tool: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([Path::new("/usr/sbin").into(), Path::new("/sbin").into()])
        .any(|dir| dir.join(tool).exists())
}

fn run(tool: &str, arguments: &[&str]) -> Result<(), String> {
    stdout_of(Command::new(tool).args(arguments)).map(drop)
}
