//! Every accepted form of address works, and unreachable peers are explained.

use std::fs;

use ticketing_harness::cluster::{edit_config, extend_config};
use ticketing_harness::{Certificate, Cluster, Result, skips_without};

#[test]
fn peers_are_verified_and_remembered_by_name() -> Result {
    if skips_without("localhost") || skips_without("::ffff:127.0.0.1") {
        return Ok(());
    }
    let certificate = Certificate::new("localhost");
    let mut cluster = Cluster::create()?;
    cluster.add_settings("allow_cleartext = true")?;
    for (slot, listen) in ["LocalHost", "[::ffff:127.0.0.1]", "0.0.0.0"]
        .iter()
        .enumerate()
    {
        let (dir, listen) = (cluster.node_dir(slot), format!("listen = \"{listen}"));
        edit_config(
            &dir,
            &[
                ("127.0.0.1", "localhost"),
                ("listen = \"localhost", &listen),
            ],
        )?;
        extend_config(&dir, &certificate.peer_section(true))?;
    }
    cluster.start_all()?;
    cluster.leader()?;
    for slot in 0..3 {
        let file = cluster.node_dir(slot).join("data/peer-addresses.json");
        cluster.wait_until("the peers' names are saved", || {
            fs::read_to_string(&file).is_ok_and(|text| text.matches("localhost:").count() == 2)
        })?;
        assert!(!cluster.log(slot).contains("dialed itself"));
    }
    Ok(())
}

#[test]
fn unreachable_peer_shows_its_last_error() -> Result {
    if skips_without("localhost") {
        return Ok(());
    }
    let certificate = Certificate::loopback();
    let mut cluster = Cluster::create()?;
    let (ip, name) = (
        cluster.peer(1).to_string(),
        format!("localhost:{}", cluster.peer(1).port()),
    );
    edit_config(&cluster.node_dir(0), &[(&ip, &name)])?;
    // Keep slot 1 from dialing in.
    edit_config(
        &cluster.node_dir(1),
        &[(&cluster.peer(0).to_string(), "127.0.0.1:1")],
    )?;
    for slot in [1, 0] {
        extend_config(&cluster.node_dir(slot), &certificate.peer_section(false))?;
        cluster.start_node(slot)?;
    }
    let admin = format!("localhost:{}", cluster.admin(0).port());
    for (slot, cause) in [(1, "not valid for name"), (2, "Connection refused")] {
        let prefix = format!("slot {slot} is unreachable at ");
        cluster.wait_until(&format!("status and log say: {cause}"), || {
            let status = cluster.status_text(&admin);
            status
                .lines()
                .any(|line| line.starts_with(&prefix) && line.contains(cause))
                && cluster.log(0).contains(cause)
        })?;
    }
    assert_eq!(cluster.log(0).matches("Connection refused").count(), 1);
    Ok(())
}
