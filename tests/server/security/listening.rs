//! By default, nodes listen only on loopback.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Instant;

use procfs::net::TcpState;
use procfs::process::FDTarget;
use ticketing_harness::process::{EXIT_LISTEN, ticketing};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Cluster, Memlock, Process, Result, TIMEOUT, wait_until};

use crate::sandbox::inspectable;

/// The addresses of a process's listening TCP sockets and all its UDP sockets.
fn listen_addresses(pid: u32) -> BTreeSet<SocketAddr> {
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
fn single_server_defaults_to_one_loopback_port() {
    let _memlock = Memlock::reserve(2);
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let started = Instant::now();
    let found = loop {
        let mut command = ticketing();
        command
            .args(["serve", "--shards=1", "--data-dir"])
            .arg(&data)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = Process(inspectable(|| command.spawn()).expect("spawn"));
        let (mut exited, mut found) = (None, BTreeSet::new());
        wait_until("the server listens or exits", || {
            exited = child.0.try_wait().expect("poll child process");
            if exited.is_none() {
                found = listen_addresses(child.0.id());
            }
            exited.is_some() || !found.is_empty()
        });
        let Some(exited) = exited else {
            break found;
        };
        // Another test may be using the default port; retry.
        assert_eq!(exited.code(), Some(EXIT_LISTEN));
        assert!(started.elapsed() < TIMEOUT, "port 5225 is taken");
    };
    assert_eq!(found, BTreeSet::from([([127, 0, 0, 1], 5225).into()]));
}

#[test]
fn cluster_defaults_to_loopback() -> Result {
    let mut cluster = Cluster::create()?;
    inspectable(|| cluster.start_all())?;
    for slot in 0..3 {
        let all = BTreeSet::from([
            cluster.client_address(slot),
            cluster.peer(slot),
            cluster.admin(slot),
        ]);
        let mut found = BTreeSet::new();
        wait_until("the node listens on all three ports", || {
            found = listen_addresses(cluster.pid(slot));
            found.len() >= all.len()
        });
        assert_eq!(found, all);
    }
    Ok(())
}
