//! Tokens keep rising through rollbacks that no node can detect, and through wrong clocks.

use std::fs;
use std::path::Path;

use ticketing_harness::process::{copy_dir, temp_dir};
use ticketing_harness::{Cluster, Options, RawClient, Server, wait_until};

use super::{Machine, hold_new, kill_all};

const IMPLAUSIBLE: &str = "the clock is not between 2025 and 2099";
const AHEAD: &str = "fencing tokens are ahead of the clock";

/// Starts the stopped server, issues 200 tokens that must exceed `highest`, and kills it.
#[track_caller]
fn issue(server: &mut Server, highest: &mut u64) {
    server.restart();
    let mut client = RawClient::connect(server.address);
    let keys: Vec<String> = (0..200)
        .map(|number| format!("{highest}-{number}"))
        .collect();
    let mut tokens = client.hold_all(&keys, 250);
    client.release_held(&keys[0], tokens[0]);
    tokens.sort_unstable();
    assert!(
        tokens[0] > *highest,
        "token {} follows {highest}",
        tokens[0]
    );
    *highest = tokens[199];
    assert!(*highest < 1 << 52);
    server.kill();
}

fn restore(backup: &Path, data_dir: &Path) {
    fs::remove_dir_all(data_dir).unwrap();
    copy_dir(backup, data_dir).unwrap();
}

#[test]
fn rise_when_a_single_node_is_restored() {
    let (mut server, mut highest, dir) = (Server::new(Options::shards(2)), 0, temp_dir());
    let backup = dir.path().join("backup");
    issue(&mut server, &mut highest);
    copy_dir(&server.data_dir(), &backup).unwrap();
    for _ in 0..4 {
        restore(&backup, &server.data_dir());
        issue(&mut server, &mut highest);
    }
}

#[test]
fn survive_wrong_clocks_on_a_single_node() {
    let machine = Machine::new();
    // Snapshots replace the no-ops, so they too must carry the offset.
    let log = "[log]\nsegment_bytes = 65536\nsnapshot_log_entries = 16\n";
    let (mut server, mut highest) = (Server::new(machine.options().sections(log)), 0);
    for (year, warning) in [
        (Some(9999), Some(IMPLAUSIBLE)),
        (Some(1960), Some(IMPLAUSIBLE)),
        (None, None),
        (Some(1970), Some(IMPLAUSIBLE)),
        (Some(2300), Some(IMPLAUSIBLE)),
        // The implausible clocks have left the tokens where they were.
        (None, None),
        (Some(2099), None),
        (None, Some(AHEAD)),
    ] {
        machine.set_year(year);
        issue(&mut server, &mut highest);
        server.restart();
        if let Some(warning) = warning {
            wait_until(warning, || server.stderr().contains(warning));
            wait_until("it is unhealthy", || {
                server.stderr().contains("tokens_ahead")
            });
        }
        server.terminate();
        let (status, stderr) = server.wait_exit();
        assert!(status.success(), "{year:?}: {stderr}");
        assert_eq!(
            stderr.contains("go backwards"),
            warning.is_some(),
            "{year:?}: {stderr}"
        );
    }
}

#[test]
fn survive_a_lost_log_with_a_wrong_clock() {
    let machine = Machine::new();
    let options = machine.options().limits("dropped_write_lease_ms = 0");
    let (mut server, mut highest) = (Server::new(options.durability("memory")), 0);
    issue(&mut server, &mut highest);
    machine.set_year(Some(1970));
    for _ in 0..2 {
        machine.reboot();
        issue(&mut server, &mut highest);
        let log = server.dump_log(&[]);
        let grants = log.iter().filter(|line| line["command"] == "grant");
        assert_eq!(grants.count(), 200, "the log should have been lost");
    }
}

#[test]
fn a_lost_log_is_not_blamed_on_the_clock() {
    let machine = Machine::new();
    let mut server = Server::start(machine.options().durability("memory"));
    server.kill();
    machine.reboot();
    // The second start no longer sees the loss, but its tokens are still ahead.
    for _ in 0..2 {
        server.restart();
        wait_until("it is unhealthy", || {
            server.stderr().contains("tokens_ahead")
        });
        let stderr = server.stderr();
        assert!(
            stderr.contains("a crash lost the log") && !stderr.contains("check the"),
            "{stderr}"
        );
        server.kill();
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn survive_wrong_clocks_in_a_cluster() {
    let machine = Machine::new();
    machine.set_year(Some(9999));
    let mut cluster = Cluster::create_by(&machine.binary(), &[]).unwrap();
    let mut highest = 0;
    // Linux cannot set its clock to before 1970, which the admin server relies on.
    for year in [Some(1970), None, Some(2300), Some(1970)] {
        machine.set_year(year);
        cluster.start_all().unwrap();
        let (_, token) = hold_new(&cluster, 250);
        assert!(
            (highest + 1..1 << 52).contains(&token),
            "token {token} follows {highest}"
        );
        highest = token;
        kill_all(&mut cluster);
    }
    assert!(cluster.logs().any(|(_, log)| log.contains(IMPLAUSIBLE)));
}
