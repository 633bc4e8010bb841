//! A private network namespace, and partitions within it.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::nodes::host;

const INSIDE: &str = "TICKETING_TEST_NETWORK";

/// Re-executes this binary in new network and mount namespaces. If already inside them, sets up the
/// network and returns.
pub fn enter() -> Result<(), String> {
    if std::env::var_os(INSIDE).is_none() {
        if !rustix::process::geteuid().is_root() {
            return Err("run as root: the scenarios create a network namespace".to_owned());
        }
        for tool in ["unshare", "ip", "nft"] {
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

/// Drops every packet that node `from` sends to node `to`.
pub fn drop_packets(from: usize, to: usize) -> Result<(), String> {
    let (from, to) = (host(from), host(to));
    run(
        "nft",
        &[
            "add",
            "rule",
            "inet",
            "partitions",
            "input",
            "ip",
            "saddr",
            &from,
            "ip",
            "daddr",
            &to,
            "drop",
        ],
    )
}

/// Partitions a node from all its peers. Clients can still reach it.
pub fn isolate(slot: usize, slots: usize) -> Result<(), String> {
    for other in (0..slots).filter(|&other| other != slot) {
        drop_packets(slot, other)?;
        drop_packets(other, slot)?;
    }
    Ok(())
}

/// Removes all partitions.
pub fn heal() -> Result<(), String> {
    run("nft", &["flush", "chain", "inet", "partitions", "input"])
}

fn in_path(tool: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([Path::new("/usr/sbin").into(), Path::new("/sbin").into()])
        .any(|dir| dir.join(tool).exists())
}

fn run(tool: &str, arguments: &[&str]) -> Result<(), String> {
    ticketing_harness::process::stdout_of(Command::new(tool).args(arguments)).map(drop)
}
