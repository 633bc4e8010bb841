//! Members report different settings, and a leader hands over to one that agrees and is near.
//! Slot 0 is the bad choice, because it would win a tie.

use std::fs;

use ticketing_harness::admin::{http_get, readyz};
use ticketing_harness::cluster::edit_config;
use ticketing_harness::{Cluster, FaultProxy, NetworkFault, Result, Signal, millis};

fn lead(cluster: &Cluster, slot: usize) -> Result {
    cluster.wait_until("leadership moves", || {
        cluster.transfer(slot);
        cluster.is_leader(slot)
    })
}

fn wait_successor(cluster: &Cluster, leader: usize, slot: usize) -> Result {
    cluster.wait_until(&format!("slot {leader} chooses slot {slot}"), || {
        let status = cluster.status(leader);
        status.is_some_and(|it| it["cluster"]["successor_slot"] == slot)
    })
}

/// Stops leader 1, which slot 2 must succeed. Then drains slot 2 while the restarted slot 1 is not
/// yet fit to lead, as a rolling restart does.
fn check_slot_0_is_the_last_resort(cluster: &mut Cluster) -> Result {
    let drain = |cluster: &Cluster, slot| {
        cluster.command(&["drain", "--admin", &cluster.admin(slot).to_string()])
    };
    lead(cluster, 1)?;
    wait_successor(cluster, 1, 2)?;
    cluster.signal(1, Signal::TERM)?;
    cluster.wait_exit(1)?;
    assert_eq!(cluster.leader()?, 2);
    // The leader ranks its peers periodically, and may still rank slot 1 as before its shutdown.
    wait_successor(cluster, 2, 0)?;
    cluster.start_node(1)?;
    wait_successor(cluster, 2, 1)?;
    drain(cluster, 2)?;
    assert_eq!(cluster.leader()?, 1);
    drain(cluster, 1)?;
    cluster.wait_until("slot 0 leads", || cluster.is_leader(0))
}

#[test]
#[ignore = "slow: make slow-tests"]
fn different_settings_are_reported_and_avoided() -> Result {
    const TOKEN: &str = "a token that was revoked";
    let mut cluster = Cluster::create()?;
    let dir = format!("--dir={}", cluster.root().display());
    for name in ["shop", "bank"] {
        cluster.command(&["credential", "add", name, "--prefix=a/", &dir])?;
    }
    cluster.add_settings("raft.settings_grace_ms = 0")?;
    let patient = [("grace_ms = 0", "grace_ms = 3600000")];
    edit_config(&cluster.node_dir(2), &patient)?;
    let timeout = [("disk_timeout_ms = 30000", "disk_timeout_ms = 29000")];
    edit_config(&cluster.node_dir(0), &timeout)?;
    cluster.start_all()?;

    let file = |slot, name| cluster.node_dir(slot).join(name);
    let credentials =
        "[shop]\ntoken_file = 'credential-shop.token'\nprefixes = ['b/']\nacquires = 7";
    let changes = [("client.token", TOKEN), ("credentials.toml", credentials)];
    let install = |slot| {
        for (name, text) in changes {
            fs::write(file(slot, name), text).unwrap();
        }
        cluster.signal(slot, Signal::HUP)
    };
    install(0)?;
    let differences = [
        "client_token is not as on slot 1, slot 2",
        "credentials.bank is absent, but present on slot 1, slot 2",
        "credentials.shop.acquires is 7, but 65536 on slot 1, slot 2",
        "credentials.shop.prefixes is not as on slot 1, slot 2",
        "raft.disk_timeout_ms is 29000, but 30000 on slot 1, slot 2",
    ];
    let wait_reported = |differences: &[&str]| {
        let all = differences.join("; ");
        let message = format!("slot 0 differs from other members: settings_differ: {all}.");
        (0..2).try_for_each(|slot| {
            let admin = cluster.admin(slot);
            cluster.wait_until(&message, || {
                let (code, body) = readyz(admin).unwrap();
                let outputs = [body, cluster.status_text(admin), cluster.log(slot)];
                code == 200 && outputs.iter().all(|it| it.contains(&message))
            })
        })
    };
    wait_reported(&differences)?;
    let admin = format!("--admin={}", cluster.admin(1));
    let verdicts = cluster.command(&["status", "--verdicts", &admin])?;
    assert!(
        verdicts.starts_with("self 1 ") && verdicts.contains("\ndiffers 0 slot 0 "),
        "{verdicts}"
    );
    let metrics = |slot| http_get(cluster.admin(slot), "/metrics").unwrap();
    assert!(metrics(1).contains(r#"member_differs{slot="0",setting="client_token"} 1"#));
    assert!(
        !metrics(2).contains("member_differs{"),
        "within its grace period"
    );
    (1..3).try_for_each(install)?;
    wait_reported(&differences[4..])?;
    assert!(cluster.logs().all(|(_, log)| !log.contains(TOKEN)));

    let member = &cluster.status(1).unwrap()["members"][0];
    assert_eq!(member["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(member["address"], cluster.client_address(0).to_string());
    check_slot_0_is_the_last_resort(&mut cluster)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_distant_member_is_avoided() -> Result {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut cluster = Cluster::create()?;
    let direct = [0, 1, 2].map(|slot| cluster.peer(slot));
    let mut targets = direct;
    // A node also dials from its listen address.
    targets[0].set_ip([127, 0, 0, 2].into());
    let proxies = targets.map(|target| runtime.block_on(FaultProxy::to(target)));
    let list = |addresses: [String; 3]| format!("addresses = {addresses:?}");
    // A node advertises its listed address only if that is a name.
    let proxied = list(
        proxies
            .each_ref()
            .map(|it| format!("localhost:{}", it.address.port())),
    );
    let listed = list(direct.map(|it| it.to_string()));
    for slot in 0..3 {
        proxies[slot].set(NetworkFault::Distant(targets[0].ip(), millis(40)));
        let (old, new) = (direct[slot].to_string(), targets[slot].to_string());
        edit_config(
            &cluster.node_dir(slot),
            &[(&listed, &proxied), (&old, &new)],
        )?;
    }
    cluster.start_all()?;
    // In a new cluster, slot 2 can be the successor merely because slot 0 has not replied yet, and one slow
    // write can outweigh the distance. So let every node show that it can lead, and time several writes.
    for slot in [0, 2, 1] {
        lead(&cluster, slot)?;
    }
    cluster.wait_until("the leader has heard from slot 0", || {
        cluster.status_field(0, "commit_index") == cluster.status_field(1, "commit_index")
    })?;
    check_slot_0_is_the_last_resort(&mut cluster)
}
