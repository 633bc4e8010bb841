//! Where a node listens that was told nothing about it, by what the kernel says.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Instant;

use procfs::net::TcpState;
use procfs::process::FDTarget;
use ticketing_harness::process::{EXIT_LISTEN, ticketing};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Cluster, Process, Result, TIMEOUT, wait_until};

use crate::sandbox::inspectable;

/// Every internet address on which a process listens or takes datagrams.
fn listened_on(pid: u32) -> BTreeSet<SocketAddr> {
    let process = inspect(pid);
    let descriptors: Vec<_> = process.fd().into_iter().flatten().flatten().collect();
    let is_own = |inode| {
        descriptors
            .iter()
            .any(|fd| matches!(fd.target, FDTarget::Socket(own) if own == inode))
    };
    let tcp = [process.tcp(), process.tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    let udp = [process.udp(), process.udp6()]
        .into_iter()
        .flatten()
        .flatten();
    tcp.filter(|socket| socket.state == TcpState::Listen)
        .map(|socket| (socket.inode, socket.local_address))
        .chain(udp.map(|socket| (socket.inode, socket.local_address)))
        .filter_map(|(inode, address)| is_own(inode).then_some(address))
        .collect()
}

#[test]
fn a_single_node_without_flags_listens_on_one_loopback_port() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let began = Instant::now();
    let found = loop {
        let mut command = ticketing();
        command
            .args(["serve", "--data-dir"])
            .arg(&data)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = Process(inspectable(|| command.spawn()).expect("it starts"));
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
        assert!(began.elapsed() < TIMEOUT, "port 5225 is taken");
    };
    assert_eq!(found, BTreeSet::from([([127, 0, 0, 1], 5225).into()]));
}

#[test]
fn a_cluster_made_without_hosts_listens_on_loopback_alone() -> Result {
    let mut cluster = Cluster::create()?;
    inspectable(|| cluster.start_all())?;
    for slot in 0..3 {
        let all = BTreeSet::from([
            cluster.client_address(slot),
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
    Ok(())
}
