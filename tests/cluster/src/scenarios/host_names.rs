//! A cluster that is configured with host names survives new IP addresses and a failing resolver.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use ticketing_harness::Result;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::stdout_of;

use crate::nodes::{Cluster, host};

pub fn run(binary: &Path) -> Result {
    // A name server that never replies.
    let _dns = UdpSocket::bind("127.0.0.1:53").map_err(|error| error.to_string())?;
    let mut cluster = create(binary)?;
    for subnet in [7, 8] {
        set_hosts(&cluster, &[(0, subnet), (1, subnet), (2, subnet)])?;
        cluster.start_all()?;
        wait_connected(&cluster)?;
        (0..3).try_for_each(|slot| cluster.kill(slot))?;
    }
    println!("host-names: the cluster re-formed on new IP addresses");

    // Slot 2 is down, and lookups of its name hang for longer than the stall watchdog allows.
    set_hosts(&cluster, &[(0, 8), (1, 8)])?;
    (0..2).try_for_each(|slot| cluster.spawn(slot))?;
    cluster.wait_listening(cluster.leader()?)?;
    cluster.connect_leader()?.hold("while-a-lookup-hangs", 10);
    wait_error(&cluster, "node-2.test:6225: the host name lookup timed out")?;
    for subnet in [9, 10] {
        set_hosts(&cluster, &[(0, 8), (1, 8), (2, subnet)])?;
        wait_error(&cluster, &format!("127.0.{subnet}.3: Connection refused"))?;
    }
    cluster.spawn(2)?;
    cluster.wait_listening(2)?;
    wait_connected(&cluster)?;
    println!("host-names: running nodes followed a peer's name to new IP addresses");

    // With all lookups hanging, followers must still find the leader's port closed.
    cluster.make_leader(2)?;
    set_hosts(&cluster, &[])?;
    let began = Instant::now();
    cluster.kill(2)?;
    cluster.leader()?;
    println!(
        "host-names: failover without DNS took {} ms",
        began.elapsed().as_millis()
    );
    wait_error(&cluster, "127.0.10.3: Connection refused")
}

/// Creates a cluster whose peer addresses are names, and takes over this namespace's resolver.
fn create(binary: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::create(binary, 3)?;
    cluster.add_settings("allow_cleartext = true")?;
    for peer in 0..3 {
        let (ip, name) = (
            format!("{}:6225", host(peer)),
            format!("node-{peer}.test:6225"),
        );
        (0..3).try_for_each(|slot| edit_config(&cluster.node_dir(slot), &[(&ip, &name)]))?;
    }
    for (name, text) in [
        ("hosts", ""),
        ("nsswitch.conf", "hosts: files dns\n"),
        (
            "resolv.conf",
            "nameserver 127.0.0.1\noptions timeout:3 attempts:1\n",
        ),
    ] {
        let file = cluster.root().join(name);
        fs::write(&file, text).map_err(|error| error.to_string())?;
        stdout_of(
            Command::new("mount")
                .arg("--bind")
                .arg(file)
                .arg(format!("/etc/{name}")),
        )?;
    }
    Ok(cluster)
}

/// Lists each `(slot, subnet)` in /etc/hosts, with an extra address on which no node listens.
fn set_hosts(cluster: &Cluster, hosts: &[(u8, u8)]) -> Result {
    let lines = hosts.iter().map(|(slot, subnet)| {
        format!(
            "127.0.{subnet}.{} node-{slot}.test\n::1 node-{slot}.test\n",
            slot + 1
        )
    });
    fs::write(cluster.root().join("hosts"), String::from_iter(lines))
        .map_err(|error| error.to_string())
}

fn wait_connected(cluster: &Cluster) -> Result {
    cluster.wait_until("all nodes are connected", || {
        (0..3).all(|slot| cluster.is_connected(slot, (slot + 1) % 3))
    })?;
    cluster.leader().map(drop)
}

fn wait_error(cluster: &Cluster, error: &str) -> Result {
    cluster.wait_until(&format!("slot 0 reports: {error}"), || {
        let status = cluster.status(0).unwrap_or_default();
        status["members"][2]["last_error"]
            .to_string()
            .contains(error)
    })
}
