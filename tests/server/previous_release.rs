//! Upgrades of a cluster that the previous release started. `PREVIOUS_BINARY` is that release.

use std::path::{Path, PathBuf};

use serde_json::Value;
use ticketing_harness::process::{binary, clean_command};
use ticketing_harness::{Cluster, Result};

const DRAW: [&str; 2] = ["--opens-at=2099-01-01T00:00:00Z", "--draw"];

/// Runs `ticketing room ACTION sale FLAGS` with the current build.
fn room(cluster: &Cluster, action: &str, flags: &[&str]) -> Result<String> {
    let dir = format!("--dir={}", cluster.root().display());
    cluster.command(&[&["room", action, "sale", &dir], flags].concat())
}

fn restart(cluster: &mut Cluster, slot: usize, with: &Path) -> Result {
    cluster.kill(slot)?;
    cluster.binary = with.to_owned();
    let started = cluster.start_node(slot);
    cluster.binary = binary().to_owned();
    started?;
    cluster.wait_caught_up(slot)
}

fn make_leader(cluster: &Cluster, slot: usize) -> Result {
    cluster.wait_until("the node leads", || {
        cluster.transfer(slot);
        cluster.is_leader(slot)
    })
}

fn has_format(cluster: &Cluster, slot: usize, format: u64) -> bool {
    cluster
        .status(slot)
        .is_some_and(|status| status["command_format"] == format)
}

#[test]
#[ignore = "needs the previous release: make previous-formats"]
fn a_cluster_whose_peer_token_has_crlf_upgrades_one_node_at_a_time() -> Result {
    let previous = PathBuf::from(std::env::var_os("PREVIOUS_BINARY").expect("PREVIOUS_BINARY"));
    let mut cluster = Cluster::create_by(&previous, &[])?;
    let token = format!("\u{feff}{}\r\n", cluster.token("peer"));
    for slot in 0..3 {
        std::fs::write(cluster.node_dir(slot).join("peer.token"), &token).unwrap();
    }
    cluster.start_all()?;
    for slot in 0..3 {
        restart(&mut cluster, slot, binary())?;
    }
    cluster.wait_healthy()
}

#[test]
#[ignore = "needs the previous release: make previous-formats"]
fn a_draw_waits_for_every_member_and_then_ends_rollbacks() -> Result {
    let previous = PathBuf::from(std::env::var_os("PREVIOUS_BINARY").expect("PREVIOUS_BINARY"));
    let mut cluster = Cluster::create_by(&previous, &[])?.with_early_transfers()?;
    cluster.start_all()?;
    cluster.binary = binary().to_owned();
    room(&cluster, "create", &["--rate=60/min", "--title=Tour"])?;
    let error = room(&cluster, "set", &DRAW).unwrap_err();
    assert!(
        error.contains("the leader runs an older release"),
        "{error}"
    );

    restart(&mut cluster, 0, binary())?;
    restart(&mut cluster, 1, binary())?;
    make_leader(&cluster, 0)?;
    let error = room(&cluster, "set", &DRAW).unwrap_err();
    assert!(
        error.contains("but slot 2 runs an older release"),
        "{error}"
    );
    room(&cluster, "close", &[])?;
    cluster.wait_caught_up(2)?;

    // An upgrade alone changes no format.
    restart(&mut cluster, 2, binary())?;
    restart(&mut cluster, 2, &previous)?;
    assert!(room(&cluster, "set", &DRAW).is_err());

    // This member is down during the change, and then catches up.
    restart(&mut cluster, 2, binary())?;
    cluster.kill(2)?;
    room(&cluster, "set", &DRAW)?;
    cluster.binary = previous.clone();
    cluster.spawn(2)?;
    cluster.binary = binary().to_owned();
    cluster.wait_reported(2, "incompatible", &[0, 1])?;
    restart(&mut cluster, 2, binary())?;
    cluster.wait_until("every node has the new format", || {
        (0..3).all(|slot| has_format(&cluster, slot, 2))
    })?;
    make_leader(&cluster, 2)?;
    let status: Value = room(&cluster, "status", &["--json"])?.parse().unwrap();
    assert!(
        status["title"] == "Tour"
            && status["closed_by"] == "operator"
            && status["draw"].is_object(),
        "{status}"
    );

    // `make rollback` relies on this check, while the node is running.
    let config = cluster.node_dir(1).join("ticketing.toml");
    let checked = clean_command(&previous)
        .arg("check-config")
        .arg(config)
        .output()
        .unwrap();
    assert_eq!(checked.status.code(), Some(12), "{checked:?}");
    cluster.kill(1)?;
    cluster.binary = previous;
    cluster.spawn(1)?;
    assert_eq!(cluster.wait_exit(1)?.code(), Some(12));
    cluster.binary = binary().to_owned();
    cluster.start_node(1)?;
    cluster.wait_caught_up(1)
}
