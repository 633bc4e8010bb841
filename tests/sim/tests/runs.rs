//! Checks that sample simulation runs pass, are deterministic, and reach rare situations.

use ticketing_core::replica::DiskOpKind;
use ticketing_sim::{Focus, Keep, run};

#[test]
fn runs_are_deterministic() {
    let hashes = || [3, 8, 21].map(|seed| run(seed, Focus::Any, Keep::Nothing).hash);
    let first = hashes();
    assert_eq!(first, hashes());
    assert_ne!(first[0], first[1]);
}

/// Runs seeds, which must all pass, until each of the `situations` has occurred.
fn reaches(focus: Focus, situations: &[&str]) {
    let mut missing = situations.to_vec();
    for seed in 1..=200 {
        let outcome = run(seed, focus, Keep::Nothing);
        assert_eq!(outcome.failure, None, "seed {seed} with focus {focus:?}");
        missing.retain(|situation| !outcome.coverage.contains_key(situation));
        if missing.is_empty() {
            return;
        }
    }
    panic!("focus {focus:?} never reached {missing:?}");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reaches_rare_storage_states() {
    reaches(Focus::BitRot, &["repairs", "reads of the log for peers"]);
    reaches(
        Focus::DamagedTails,
        &["committed tails damaged", "votes with an exclusion"],
    );
    reaches(
        Focus::DroppedWrites,
        &[
            "acknowledged writes dropped",
            "logs lost with the page cache",
            "waits for dropped leases ended",
        ],
    );
    reaches(
        Focus::FullDisks,
        &["starts with a full segment and no reserve"],
    );
    reaches(
        Focus::Crashes,
        &[
            "crashes between installing a snapshot and dropping the log",
            "exits on an I/O error",
            "exits on corruption",
        ],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn loses_majorities_and_stays_slow() {
    reaches(
        Focus::LostMajority,
        &["wiped majorities", "restored majorities"],
    );
    reaches(
        Focus::Slowness,
        &[
            "grants under lasting slowness",
            "election timeouts raised",
            "election timeouts lowered",
        ],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn hangs_each_kind_of_disk_operation() {
    // The simulator has no admin server.
    let kinds = DiskOpKind::ALL
        .iter()
        .filter(|it| **it != DiskOpKind::WriteAuditLog);
    reaches(
        Focus::StuckLeader,
        &Vec::from_iter(kinds.map(|it| it.description())),
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn judging_slow_disks_makes_no_outage_worse() {
    reaches(
        Focus::SlowDisks,
        &[
            "long outages because of slow disks",
            "hung state files with a broken link",
        ],
    );
}

#[test]
fn floods_stay_within_the_memory_budget() {
    reaches(
        Focus::Floods,
        &[
            "floods with stalled consensus",
            "floods with a stalled shard",
        ],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn completes_every_scenario() {
    reaches(
        Focus::Scenarios,
        &[
            "scenarios: figure 8",
            "scenarios: truncated, then committed",
            "scenarios: stale leader",
        ],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn exercises_operations_and_key_sets() {
    reaches(Focus::Maintenance, &["graceful shutdowns"]);
    reaches(
        Focus::Membership,
        &["exits after replacement", "elections of a replaced voter"],
    );
    reaches(Focus::WrongDirs, &["exits on a wrong data directory"]);
    reaches(
        Focus::KeySets,
        &["key sets expired", "replies: GroupMismatch"],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn rolls_back_single_nodes_and_clusters() {
    reaches(
        Focus::Rollbacks,
        &[
            "rollbacks: a single node is wiped",
            "rollbacks: a single node is restored",
            "rollbacks: a cluster is restored",
        ],
    );
}

#[test]
fn retries_named_acquires_through_gateways() {
    reaches(
        Focus::NamedAcquires,
        &[
            "grants to callers",
            "position updates",
            "lasting dismissals",
            "replies: Held",
        ],
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn shares_keys_and_dismisses_waiters() {
    reaches(
        Focus::Sharing,
        &[
            "keys with three holders",
            "key sets dismissed at a later key",
        ],
    );
}

#[test]
fn serves_waiting_rooms() {
    reaches(
        Focus::Rooms,
        &[
            "rooms: entries delayed",
            "rooms: sessions ended",
            "rooms: newcomers refused",
            "rooms: networks limited",
            "rooms: filled",
            "rooms: numbers in a draw",
            "rooms: drawn places called",
            "rooms: calls suspended",
        ],
    );
}
