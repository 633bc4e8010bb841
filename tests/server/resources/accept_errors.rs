//! Every listener logs that it cannot accept connections.

use std::fs;
use std::net::{SocketAddr, TcpStream};

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use ticketing_harness::{Cluster, Gateway, Options, Result, Server, wait_until};

/// Leaves the process no file descriptor to open, and then connects to each address.
fn connect_without_descriptors(pid: u32, addresses: &[SocketAddr]) -> Vec<TcpStream> {
    let limit = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    prlimit(Pid::from_raw(pid.cast_signed()), Resource::Nofile, limit).expect("lower the limit");
    // An accept that is already waiting may have reserved its descriptor.
    let twice = addresses.iter().chain(addresses);
    Vec::from_iter(twice.map(|address| TcpStream::connect(address).expect("connect")))
}

#[test]
fn a_node_logs_them_for_peers_and_admins() -> Result {
    let cluster = Cluster::start()?;
    let pid = cluster.pid(0);
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let mut names =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    assert!(names.any(|name| name == "peer-accept\n"));

    let _callers = connect_without_descriptors(pid, &[cluster.peer(0), cluster.admin(0)]);
    for caller in ["a peer", "an admin"] {
        let line = format!("cannot accept {caller} connection: Too many open files");
        cluster.wait_until(&line, || cluster.log(0).contains(&line))?;
    }
    Ok(())
}

#[test]
fn a_gateway_logs_them() {
    let server = Server::start(Options::shards(1));
    let gateway = Gateway::start(server.address, &[]);
    let _callers = connect_without_descriptors(gateway.process.pid(), &[gateway.address]);
    let line = "cannot accept a connection: Too many open files";
    wait_until(line, || gateway.log().contains(line));
}
