//! `make cluster-up` and `make cluster-down`: three nodes on the default ports, which outlive this
//! process.

use std::error::Error;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;

use rustix::process::{Pid, kill_process};
use ticketing_harness::{Cluster, Signal, try_wait_for};

fn main() -> ExitCode {
    let result = match &Vec::from_iter(std::env::args().skip(1))[..] {
        [command, link, binary] if command == "up" => up(link.as_ref(), binary.as_ref()),
        [command, link] if command == "down" => down(link.as_ref()),
        _ => Err("usage: local-cluster up LINK BINARY | down LINK".into()),
    };
    let result = result.inspect_err(|error| eprintln!("error: {error}"));
    ExitCode::from(u8::from(result.is_err()))
}

/// Starts a cluster in a temporary directory, to which `link` then points.
fn up(link: &Path, binary: &Path) -> Result<(), Box<dyn Error>> {
    if link.is_symlink() {
        return Err(format!(
            "{} exists; run make cluster-down first, which deletes that cluster's data",
            link.display()
        )
        .into());
    }
    let mut cluster = Cluster::init(binary, 3, &[])?;
    // A node waits for a client port that is in use, and the other server would pass for it.
    for address in cluster.client_addresses() {
        TcpListener::bind(&address).map_err(|error| {
            format!("cannot listen on {address}: {error}; stop the server that uses this port")
        })?;
    }
    cluster.start_all()?;
    // So that `make cluster-status` needs neither BINARY nor a build.
    fs::copy(binary, cluster.root().join("ticketing"))?;
    std::os::unix::fs::symlink(cluster.root(), link)
        .map_err(|error| format!("cannot create {}: {error}", link.display()))?;
    println!(
        "client addresses     {}",
        cluster.client_addresses().join(",")
    );
    println!("client token         {}", cluster.token("client"));
    println!("identity fingerprint {}", cluster.fingerprint_hex());
    println!("client config        {}/client/client.toml", link.display());
    println!("dashboard            http://{}/", cluster.admin(0));
    // Dropping it would kill the nodes.
    std::mem::forget(cluster);
    Ok(())
}

fn down(link: &Path) -> Result<(), Box<dyn Error>> {
    let root = fs::read_link(link)
        .map_err(|_| format!("there is no local cluster in {}", link.display()))?;
    // Unlike a recorded PID, the command line cannot come to name another process.
    let is_node = |process: &procfs::process::Process| {
        matches!(&process.cmdline().unwrap_or_default()[..],
            [_, command, _, config] if command == "serve" && Path::new(config).starts_with(&root))
    };
    for node in procfs::process::all_processes()?.flatten().filter(is_node) {
        kill_process(Pid::from_raw(node.pid).ok_or("invalid PID")?, Signal::TERM)?;
        try_wait_for("the node exits", || (!node.is_alive()).then_some(()))?;
    }
    fs::remove_file(link)?;
    fs::remove_dir_all(&root)?;
    Ok(root.parent().map_or(Ok(()), fs::remove_dir)?)
}
