//! Every loss of redundancy shows in the log, `status`, the probes and the metrics. The `disk-full`
//! cluster scenario covers hung disks, which need root.

use std::fs;

use rustix::process::Signal;
use ticketing_harness::admin::{metric, readyz};
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::run;
use ticketing_harness::{Certificate, Cluster, Result, TIMEOUT};

fn others(slot: usize) -> [usize; 2] {
    [(slot + 1) % 3, (slot + 2) % 3]
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reports_a_frozen_or_dead_voter_in_an_idle_cluster() -> Result {
    let mut cluster = Cluster::create()?.with_early_transfers()?;
    cluster.start_all()?;
    cluster.wait_healthy()?;
    let sick = others(cluster.leader()?)[0];
    cluster.signal(sick, Signal::STOP)?;
    let reported = cluster.wait_reported(sick, "silent", &others(sick));
    cluster.signal(sick, Signal::CONT)?;
    reported?;
    cluster.wait_healthy()?;
    let log = || cluster.log(others(sick)[0]);
    cluster.wait_until("the recovery is logged", || {
        log().contains(&format!("slot {sick} is healthy again"))
    })?;

    cluster.kill(sick)?;
    cluster.wait_reported(sick, "unreachable", &others(sick))?;
    // The next leader never hears from the dead voter, and must still report its lag.
    let next = 3 - sick - cluster.leader()?;
    cluster.wait_until("leadership moves", || {
        let (to, admins) = (next.to_string(), cluster.admin(next).to_string());
        let _ = cluster.command(&["transfer-leader", "--to", &to, "--admin", &admins]);
        cluster.is_leader(next)
    })?;
    let lag = format!("member_lag{{slot=\"{sick}\"}}");
    assert!(metric(cluster.admin(next), &lag) > 0);
    cluster.start_node(sick)?;
    cluster.wait_healthy()
}

#[test]
fn a_follower_is_not_ready_until_it_has_caught_up() -> Result {
    let mut cluster = Cluster::start()?;
    let leader = cluster.leader()?;
    let late = others(leader)[0];
    cluster.kill(late)?;
    let keys = Vec::from_iter((0..20_000).map(|it| format!("seat/{it}")));
    let mut client = cluster.connect(leader)?;
    keys.chunks(1_000)
        .for_each(|keys| _ = client.hold_all(keys, 250));
    cluster.spawn(late)?;
    let began = std::time::Instant::now();
    while readyz(cluster.admin(late)).is_none_or(|it| it.0 != 200) {
        assert!(began.elapsed() < TIMEOUT, "the follower never became ready");
    }
    assert_eq!(metric(cluster.admin(late), "locks_held"), 20_000);
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn status_fails_without_a_leader() -> Result {
    let mut cluster = Cluster::start()?;
    cluster.leader()?;
    others(0)
        .into_iter()
        .try_for_each(|slot| cluster.kill(slot))?;
    cluster.wait_reported(0, "no_leader", &[0])?;
    let admin = cluster.admin(0).to_string();
    for admins in [admin.clone(), format!("{admin},{admin}")] {
        for format in [&[][..], &["--json"]] {
            let output = run(&[&["status", "--admin", &admins], format].concat());
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stdout).contains("leaderless"));
            assert!(String::from_utf8_lossy(&output.stderr).contains("no leader is known"));
        }
    }
    Ok(())
}

#[test]
fn reports_a_token_file_that_the_next_start_would_miss() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.check_files_often();
    cluster.start_all()?;
    let token = cluster.node_dir(1).join("peer.token");
    let aside = token.with_extension("aside");
    fs::rename(&token, &aside).unwrap();
    cluster.wait_reported(1, "config_invalid", &[0, 1, 2])?;
    assert!(cluster.log(1).contains("peer.token"));
    fs::rename(&aside, &token).unwrap();
    cluster.wait_healthy()
}

#[test]
#[ignore = "slow: make slow-tests"]
fn an_expired_certificate_fails_readiness_until_it_is_replaced() -> Result {
    let (mut cluster, certificate) = (Cluster::create()?, Certificate::loopback());
    extend_config(&cluster.node_dir(1), &certificate.client_section())?;
    cluster.check_files_often();
    cluster.start_all()?;
    certificate.expire_in_use(|| cluster.log(1).contains("loaded a renewed"));
    cluster.wait_reported(1, "certificate_expired", &[0, 1, 2])?;
    certificate.replace_with(&Certificate::loopback());
    cluster.wait_healthy()
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reports_a_moved_data_directory_and_never_writes_to_its_successor() -> Result {
    let mut cluster = Cluster::start()?;
    let slot = cluster.leader()?;
    let data = cluster.node_dir(slot).join("data");
    let moved = data.with_extension("moved");
    fs::rename(&data, &moved).unwrap();
    fs::create_dir(&data).unwrap();
    fs::remove_file(moved.join("identity")).unwrap();
    let token = cluster.connect(cluster.leader()?)?.hold("seat", 250);
    cluster.wait_reported(slot, "data_dir_moved", &[0, 1, 2])?;
    cluster.wait_until("the repair is made", || moved.join("identity").exists())?;
    fs::remove_dir(&data).expect("the directory should still be empty");
    fs::rename(&moved, &data).unwrap();
    cluster.wait_healthy()?;
    cluster.kill(slot)?;
    cluster.start_node(slot)?;
    cluster.wait_healthy()?;
    cluster
        .connect(cluster.leader()?)?
        .release_held("seat", token);
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reports_damage_that_only_the_operator_can_repair() -> Result {
    let cluster = Cluster::start()?;
    for name in ["retired", "log/7fffffff.seg"] {
        let stray = cluster.node_dir(2).join("data").join(name);
        fs::write(&stray, "").unwrap();
        cluster.wait_reported(2, "storage_damaged", &[0, 1, 2])?;
        cluster.wait_until("the file is named", || cluster.log(2).contains(name))?;
        fs::remove_file(&stray).unwrap();
        cluster.wait_healthy()?;
    }
    Ok(())
}
