//! Admin commands find the leader from any node, and fail with a reason if they cannot succeed.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use serde_json::Value;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{binary, clean_command, stdout_of, ticketing};
use ticketing_harness::{Cluster, Process, Result};
use ticketing_protocol::Reply;

/// Runs a command in the cluster's directory, without the admin token in its environment.
fn run(cluster: &Cluster, args: &str) -> Result<String> {
    let mut command = ticketing();
    command
        .env("ALL_PROXY", "http://127.0.0.1:1")
        .env_remove("NO_PROXY")
        .env_remove("no_proxy");
    stdout_of(command.args(args.split(' ')).current_dir(cluster.root()))
}

fn json(cluster: &Cluster, args: &str) -> Value {
    let output = run(cluster, &format!("{args} --json")).expect("run command");
    serde_json::from_str(&output).expect("valid JSON")
}

fn config(slot: usize) -> String {
    format!("--config slot-{}/ticketing.toml", slot % 3)
}

fn audit_logs(cluster: &Cluster) -> String {
    let files = (0..3).map(|slot| cluster.node_dir(slot).join("data/audit.jsonl"));
    files.flat_map(fs::read_to_string).collect()
}

#[test]
fn commands_work_through_any_node() -> Result {
    let mut cluster = Cluster::create()?.with_early_transfers()?;
    cluster.start_all()?;
    // Each lock takes over 200 bytes, so a relayed listing has several parts.
    const LOCKS: usize = ticketing_node::limits::ADMIN_RELAY_PART_BYTES / 200;
    let key = |number| format!("{number:é>60}");
    let count = |flag: &str| {
        let listing = run(&cluster, &format!("locks --top 10000 {flag}")).ok()?;
        Some(listing.lines().count() - 1)
    };
    cluster.wait_until("the locks are held", || {
        let mut client = cluster
            .leader()
            .and_then(|it| cluster.connect(it))
            .expect("connect");
        for number in 0..LOCKS {
            client.send_acquire(&key(number), 0, 250);
        }
        (0..LOCKS).all(|_| matches!(client.reply(), Reply::Acquired { .. } | Reply::Busy { .. }))
            && count("--dir .") == Some(LOCKS)
    })?;
    for (released, flag) in (0..3).map(config).chain(["--dir .".to_owned()]).enumerate() {
        cluster.wait_until("status has every member's indexes", || {
            let status = json(&cluster, &format!("status {flag}"));
            (0..3).all(|slot| status["members"][slot]["applied_index"].is_u64())
        })?;
        cluster.wait_until("all locks are listed", || {
            count(&flag) == Some(LOCKS - released)
        })?;
        let key = key(released);
        let token = &json(&cluster, &format!("locks --key {key} {flag}"))[0]["token"];
        let release = format!("force-release {key} --token {token} --reason test {flag}");
        let mut wrong = ticketing();
        wrong.args(release.split(' ')).current_dir(cluster.root());
        let refused = stdout_of(wrong.env("TICKETING_ADMIN_TOKEN", "not-the-admin-token"));
        assert!(refused.is_err_and(|it| it.contains("missing or wrong")));
        run(&cluster, &release)?;
    }
    assert!(audit_logs(&cluster).contains(r#""via":"#));
    let follower = (cluster.leader()? + 1) % 3;
    run(
        &cluster,
        &format!("transfer-leader --to {follower} {}", config(follower)),
    )
    .map(drop)
}

#[test]
fn hopeless_commands_give_the_reason_and_are_not_audited() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.bootstrap()?;
    (0..2).try_for_each(|slot| cluster.start_node(slot))?;
    cluster.leader()?;
    let absent = &json(&cluster, "status --dir .")["members"][2];
    assert!(
        absent["slot"] == 2 && absent["synced_index"].is_null(),
        "{absent}"
    );
    for (slot, reason) in [(1, "Connection refused"), (0, "no leader")] {
        let mut command = ticketing();
        command
            .args(["transfer-leader", "--to=2", "--dir"])
            .arg(cluster.root());
        let mut waiting = Process::spawn(command.stderr(Stdio::piped()));
        let mut lines = BufReader::new(waiting.0.stderr.take().expect("stderr")).lines();
        assert!(
            lines.any(|line| line.expect("read stderr").contains(reason)),
            "{reason}"
        );
        drop(waiting);
        cluster.kill(slot)?;
    }
    let error = run(&cluster, "transfer-leader --to 2 --dir .").expect_err("all are down");
    assert!(
        error.contains("cannot fetch") && !error.contains("waiting"),
        "{error}"
    );
    assert_eq!(audit_logs(&cluster), "");
    Ok(())
}

#[test]
fn wildcard_admin_address_works_and_another_cluster_is_refused() -> Result {
    let (mut cluster, other) = (Cluster::create()?, Cluster::create()?);
    cluster.bootstrap()?;
    cluster.add_settings("allow_cleartext = true")?;
    edit_config(
        &cluster.node_dir(0),
        &[("admin = \"127.0.0.1", "admin = \"0.0.0.0")],
    )?;
    cluster.spawn(0)?;
    cluster.start_node(1)?;
    let admin = cluster.admin(0).to_string();
    cluster.wait_until("status works", || {
        cluster.command(&["status", "--admin", &admin]).is_ok()
    })?;
    run(&cluster, &format!("status {}", config(0)))?;
    edit_config(
        &other.node_dir(2),
        &[(&other.admin(2).to_string(), &cluster.admin(1).to_string())],
    )?;
    // Only clusters that share a token get past the TLS handshake.
    fs::write(
        other.node_dir(2).join("admin.token"),
        cluster.token("admin"),
    )
    .expect("write token");
    let error = run(&other, "status --dir .").expect_err("no node is running");
    assert!(error.contains("is not a node of cluster"), "{error}");
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn commands_printed_by_add_node_replace_the_leader() -> Result {
    // The second cluster only reserves ports for the new node.
    let (mut cluster, spare) = (Cluster::create_with(&["--tls"])?, Cluster::create()?);
    cluster.start_all()?;
    let (slot, peer, admin) = (
        cluster.leader()?,
        spare.peer(0).port(),
        spare.admin(0).port(),
    );
    let flags = format!("--slot {slot} --host localhost --peer-port {peer} --admin-port {admin}");
    let printed = run(&cluster, &format!("cluster add-node --dir . {flags}"))?;
    let [created, _serve, add, replace] = Vec::from_iter(printed.lines())[..] else {
        panic!("{printed}");
    };
    let dir = cluster
        .root()
        .join(created.rsplit(' ').next().expect("a path"));
    let _new_node = cluster.spawn_in(&dir)?;
    for line in [add, replace] {
        let mut shell = clean_command("/bin/sh");
        shell
            .env("PATH", binary().with_file_name(""))
            .current_dir(cluster.root());
        stdout_of(shell.args(["-c", line]))?;
    }
    let members = json(&cluster, "member list --dir .");
    assert!(created.contains(members[slot]["node_id"].as_str().expect("node ID")));
    Ok(())
}
