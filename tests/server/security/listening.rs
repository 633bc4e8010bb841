//! By default, nodes listen only on loopback.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::Stdio;

use procfs::net::TcpState;
use procfs::process::FDTarget;
use ticketing_harness::process::{stdout_of, temp_dir, ticketing};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Cluster, Memlock, Ports, Process, Result, wait_until};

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

/// Does not use the default port, on which the user may be running a server.
#[test]
fn single_server_defaults_to_one_loopback_port() -> Result {
    let help = stdout_of(ticketing().args(["serve", "-h"]))?;
    let listen = help.lines().find(|it| it.contains("--listen <ADDR>"));
    let is_default = |line: &str| line.ends_with("[default: 127.0.0.1:5225]");
    assert!(listen.is_some_and(is_default), "{help}");

    let (_memlock, dir, ports) = (Memlock::reserve(2), temp_dir(), Ports::reserve());
    let address = SocketAddr::from(([127, 0, 0, 1], ports.first));
    let mut command = ticketing();
    command.args(["serve", "--shards=1", &format!("--listen={address}")]);
    command.arg("--data-dir").arg(dir.path().join("data"));
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut node = inspectable(|| Process::spawn(&mut command));
    let stdout = BufReader::new(node.0.stdout.take().expect("piped"));
    assert!(stdout.lines().next().is_some(), "the server did not start");
    assert_eq!(listen_addresses(node.pid()), BTreeSet::from([address]));
    Ok(())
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
