//! Tests of peer admission and the peer registry.

use super::*;
use crate::limits::{MAX_REMEMBERED_NODES, MAX_REMOVED_NODES};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const NODE: NodeId = node(1);

const fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn numbered(n: u16) -> NodeId {
    let mut id = [0xee; 16];
    id[..2].copy_from_slice(&n.to_le_bytes());
    NodeId(id)
}

fn config(voters: [u8; 3], learners: &[u8]) -> Config {
    let learners: Vec<NodeId> = learners.iter().map(|n| node(*n)).collect();
    Config::new(&voters.map(node), &learners).unwrap()
}

fn claim(incarnation: u8, starts: u64, process: u8, term: u64, last_index: u64) -> PeerIdentity {
    PeerIdentity {
        cluster_id: CLUSTER,
        node_id: NODE,
        incarnation: Incarnation([incarnation; 16]),
        starts,
        process: ProcessId([process; 16]),
        // The process of start 3 has the id 30.
        start_history: StartHistory(std::array::from_fn(|ago| {
            [(starts.saturating_sub(ago as u64) * 10) as u8; 4]
        })),
        term: Term(term),
        last_index: LogIndex(last_index),
        tail_uncertain: false,
    }
}

/// A peer with data directory id 1, 3 process starts and process id 30. It acknowledged index 50 in
/// term 4, and index 40 is committed.
fn history() -> PeerHistory {
    let mut history = PeerHistory::first(&claim(1, 3, 30, 4, 20));
    history.record_ack(Term(4), LogIndex(50));
    history.record_commit(Term(4), LogIndex(40));
    history
}

fn checked(
    registry: &PeerRegistry,
    live: Option<&LiveConnection>,
    claim: &PeerIdentity,
) -> Result<PeerHistory, AdmissionError> {
    let admission = Admission {
        cluster_id: CLUSTER,
        config: &config([1, 2, 3], &[]),
        leads: true,
        is_unused: false,
        registry,
    };
    admission.check(live, claim)
}

fn sample_registry() -> PeerRegistry {
    let mut registry = PeerRegistry::default();
    registry.remember(&config([1, 2, 3], &[]), NODE, history());
    registry
}

fn verdict(claim: &PeerIdentity) -> Result<(), AdmissionError> {
    checked(&sample_registry(), None, claim).map(|_| ())
}

#[test]
fn admits_new_peer() {
    let first = claim(1, 1, 10, 0, 0);
    let mut registry = PeerRegistry::default();
    let history = checked(&registry, None, &first).unwrap();
    assert_eq!(history, PeerHistory::first(&first));
    registry.remember(&config([1, 2, 3], &[]), NODE, history);
    assert_eq!(
        checked(&registry, None, &first),
        Ok(history),
        "the same process should be admitted when it reconnects"
    );
}

#[test]
fn admits_restarted_peer() {
    assert_eq!(verdict(&claim(1, 4, 40, 4, 50)), Ok(()));
    assert_eq!(
        verdict(&claim(1, 3, 30, 4, 50)),
        Ok(()),
        "the same process should be admitted when it reconnects"
    );
    let next = checked(&sample_registry(), None, &claim(1, 9, 90, 5, 40)).unwrap();
    assert_eq!((next.starts, next.process), (9, ProcessId([90; 16])));
    assert_eq!(next.committed, LogIndex(40));
}

#[test]
fn refuses_wiped_data_dir() {
    let wiped = claim(2, 1, 40, 0, 0);
    assert_eq!(
        verdict(&wiped),
        Err(AdmissionError::IncarnationMismatch(NODE))
    );
}

#[test]
fn refuses_copied_or_restored_data_dir() {
    let stale_counter = |claimed| AdmissionError::StaleStartCounter {
        node: NODE,
        claimed,
        seen: 3,
    };
    assert_eq!(
        verdict(&claim(1, 3, 40, 4, 50)),
        Err(stale_counter(3)),
        "a restarted peer should be refused if its count of process starts did not increase"
    );
    assert_eq!(verdict(&claim(1, 2, 20, 4, 50)), Err(stale_counter(2)));
    assert_eq!(
        verdict(&claim(1, 4, 30, 4, 50)),
        Err(stale_counter(4)),
        "the same process with a different start counter should be refused"
    );
}

#[test]
fn restarts_do_not_make_a_restored_backup_look_current() {
    // The backup was taken before start 3, so all its processes have other ids than 30.
    let mut restored = claim(1, 2, 20, 4, 50);
    for starts in 3..=3 + REMEMBERED_STARTS as u64 {
        (restored.starts, restored.process) = (starts, ProcessId([100 + starts as u8; 16]));
        restored.start_history.push(restored.process);
        let is_remembered = starts - 3 < REMEMBERED_STARTS as u64;
        assert_eq!(verdict(&restored).is_err(), is_remembered, "start {starts}");
    }
}

#[test]
fn unused_node_admits_a_peer_that_was_provisioned_again() {
    let admission = Admission {
        cluster_id: CLUSTER,
        config: &config([1, 2, 3], &[]),
        leads: false,
        is_unused: true,
        registry: &sample_registry(),
    };
    let wiped = claim(2, 1, 40, 0, 0);
    assert_eq!(
        admission.check(None, &wiped),
        Ok(PeerHistory::first(&wiped))
    );
}

#[test]
fn refuses_log_that_lacks_reported_commits() {
    let mut history = PeerHistory::first(&claim(1, 3, 30, 4, 20));
    for index in [40, 30].map(LogIndex) {
        history.record_durable_commit(crate::raft::EntryId {
            term: Term(4),
            index,
        });
    }
    assert!(history.check(None, &claim(1, 4, 40, 3, 40)).is_err());
    assert!(history.check(None, &claim(1, 4, 40, 4, 39)).is_err());
    assert!(history.check(None, &claim(1, 4, 40, 4, 40)).is_ok());
}

#[test]
fn admits_an_uncertain_tail_that_lacks_at_most_one_batch() {
    let uncertain = |term, last_index| PeerIdentity {
        tail_uncertain: true,
        ..claim(1, 4, 40, term, last_index)
    };
    let mut history = history();
    history.record_ack(Term(4), LogIndex(30 + u64::from(MAX_RECORDS_PER_BATCH)));
    assert!(history.check(None, &uncertain(4, 29)).is_err());
    assert!(
        history.check(None, &uncertain(3, 30)).is_err(),
        "it lost a term"
    );
    // The operator may accept the loss, and restart the node before its log has grown.
    let history = history.check(None, &uncertain(4, 30)).unwrap();
    assert!(history.check(None, &claim(1, 5, 50, 4, 30)).is_ok());
}

#[test]
fn refuses_duplicate_of_live_process() {
    let registry = sample_registry();
    let live = |silent_ms| LiveConnection {
        process: ProcessId([30; 16]),
        silent_ms,
    };
    for silent_ms in [0, PEER_SILENT_MS - 1] {
        // A copied data directory may have any start counter, even one that looks like a restart.
        for starts in [2, 3, 4, 400] {
            let second = claim(1, starts, 40, 4, 50);
            assert_eq!(
                checked(&registry, Some(&live(silent_ms)), &second),
                Err(AdmissionError::DuplicateProcess(NODE)),
                "a second process with start counter {starts} should be refused"
            );
        }
        let same = claim(1, 3, 30, 4, 50);
        assert!(
            checked(&registry, Some(&live(silent_ms)), &same).is_ok(),
            "the same process should be admitted when it reconnects"
        );
    }
}

#[test]
fn silent_process_is_displaced() {
    let mut registry = sample_registry();
    let silent = LiveConnection {
        process: ProcessId([30; 16]),
        silent_ms: PEER_SILENT_MS,
    };
    let stale = claim(1, 3, 40, 4, 50);
    assert!(
        matches!(
            checked(&registry, Some(&silent), &stale),
            Err(AdmissionError::StaleStartCounter { .. })
        ),
        "a peer whose count of starts did not increase should be refused, even if its previous \
         process has stopped responding"
    );
    let newcomer = claim(1, 4, 40, 4, 50);
    let next = checked(&registry, Some(&silent), &newcomer).unwrap();
    registry.remember(&config([1, 2, 3], &[]), NODE, next);
    let earlier = claim(1, 3, 30, 4, 50);
    let stale_counter = AdmissionError::StaleStartCounter {
        node: NODE,
        claimed: 3,
        seen: 4,
    };
    assert_eq!(checked(&registry, None, &earlier), Err(stale_counter));
    let live = LiveConnection {
        process: ProcessId([40; 16]),
        silent_ms: 0,
    };
    assert_eq!(
        checked(&registry, Some(&live), &earlier),
        Err(AdmissionError::DuplicateProcess(NODE)),
        "a node's old process should be refused as a duplicate while its new process is alive"
    );
}

#[test]
fn silent_connection_times_out() {
    let live = |silent_ms| LiveConnection {
        process: ProcessId([30; 16]),
        silent_ms,
    };
    assert!(live(PEER_SILENT_MS - 1).is_alive() && !live(PEER_SILENT_MS).is_alive());
}

#[test]
fn refuses_log_missing_acknowledged_entries() {
    let lost = |has, needs| {
        Err(AdmissionError::LogLost {
            node: NODE,
            has: LogIndex(has),
            needs: LogIndex(needs),
        })
    };
    assert_eq!(
        verdict(&claim(1, 4, 40, 4, 49)),
        lost(49, 50),
        "the peer should be refused: it lost an entry acknowledged in its current term"
    );
    assert_eq!(
        verdict(&claim(1, 4, 40, 5, 39)),
        lost(39, 40),
        "the peer should be refused: it lost a committed entry"
    );
    assert_eq!(
        verdict(&claim(1, 4, 40, 5, 40)),
        Ok(()),
        "the peer should be admitted: a later leader may have truncated its entries"
    );
    assert_eq!(
        verdict(&claim(1, 4, 40, 3, 60)),
        lost(60, 40),
        "the peer should be refused: its term decreased"
    );
}

#[test]
fn admits_outdated_claim_from_same_process() {
    // Each handshake reports less progress than the peer has already acknowledged. That is allowed
    // for the same process, which may have advanced on another connection meanwhile.
    for (term, last_index) in [(4, 45), (4, 0), (3, 60)] {
        let claim = claim(1, 3, 30, term, last_index);
        let checked = checked(&sample_registry(), None, &claim);
        assert_eq!(checked, Ok(history()), "the history must be unchanged");
    }
}

#[test]
fn history_is_monotonic() {
    let mut history = history();
    let before = history;
    history.record_ack(Term(3), LogIndex(90));
    history.record_ack(Term(4), LogIndex(45));
    history.record_commit(Term(3), LogIndex(90));
    history.record_commit(Term(4), LogIndex(30));
    assert_eq!(history, before);
    history.record_ack(Term(6), LogIndex(42));
    history.record_commit(Term(6), LogIndex(60));
    assert_eq!(
        (history.acknowledged.1, history.committed),
        (LogIndex(42), LogIndex(42))
    );
}

#[test]
fn checks_cluster_id_first() {
    let foreign = PeerIdentity {
        cluster_id: ClusterId([8; 16]),
        ..claim(2, 1, 40, 0, 0)
    };
    assert_eq!(verdict(&foreign), Err(AdmissionError::OtherCluster(NODE)));
}

#[test]
fn refuses_removed_and_unknown_nodes() {
    let (before, now) = (config([1, 2, 3], &[5]), config([4, 2, 3], &[]));
    let mut registry = sample_registry();
    assert!(registry.committed(&before, &now));
    assert!(
        !registry.committed(&now, &now),
        "an unchanged configuration should report no removed members"
    );
    assert_eq!(
        registry.of(NODE),
        None,
        "a removed node's history should be dropped"
    );
    let admit = |config: &Config, leads, node_id| {
        let admission = Admission {
            cluster_id: CLUSTER,
            config,
            leads,
            is_unused: false,
            registry: &registry,
        };
        let claim = PeerIdentity {
            node_id,
            ..claim(1, 4, 40, 4, 50)
        };
        admission.check(None, &claim).map(|_| ())
    };
    for leads in [false, true] {
        for removed in [1, 5] {
            let result = admit(&now, leads, node(removed));
            assert_eq!(result, Err(AdmissionError::Replaced(node(removed))));
        }
        assert_eq!(admit(&now, leads, node(4)), Ok(()));
        let unknown = Config::unknown();
        assert_eq!(
            admit(&unknown, false, node(6)),
            Ok(()),
            "a node without a configuration should admit unknown peers"
        );
    }
    let non_member = node(6);
    assert_eq!(
        admit(&now, true, non_member),
        Err(AdmissionError::NotAMember(non_member))
    );
    assert_eq!(
        admit(&now, false, non_member),
        Ok(()),
        "a follower should admit unknown peers, which may be new members"
    );
    assert_eq!(
        admit(&before, true, NODE),
        Ok(()),
        "a current member should be admitted even if it is recorded as removed"
    );
}

#[test]
fn every_refusal_has_a_consequence() {
    let expect = [
        (AdmissionError::OtherCluster(NODE), Consequence::Retry),
        (AdmissionError::NotAMember(NODE), Consequence::Retry),
        (
            AdmissionError::DuplicateProcess(NODE),
            Consequence::RetryForAWhile,
        ),
        (AdmissionError::Replaced(NODE), Consequence::Exit),
        (AdmissionError::IncarnationMismatch(NODE), Consequence::Exit),
        (
            AdmissionError::StaleStartCounter {
                node: NODE,
                claimed: 1,
                seen: 2,
            },
            Consequence::Exit,
        ),
        (
            AdmissionError::LogLost {
                node: NODE,
                has: LogIndex(1),
                needs: LogIndex(2),
            },
            Consequence::Exit,
        ),
    ];
    for (refusal, consequence) in expect {
        assert_eq!(refusal.reason().consequence(), consequence, "{refusal}");
    }
}

#[test]
fn evicts_non_members_first() {
    let (members, history) = (config([1, 2, 3], &[]), history());
    let mut registry = PeerRegistry::default();
    registry.remember(&members, NODE, history);
    for n in 1..MAX_REMEMBERED_NODES as u16 {
        registry.remember(&members, numbered(n), history);
    }
    assert_eq!(registry.counts().0, MAX_REMEMBERED_NODES);
    registry.remember(&members, numbered(2), history);
    assert!(
        registry.of(numbered(1)).is_some(),
        "updating a known peer should not evict another"
    );
    registry.remember(&members, numbered(900), history);
    assert_eq!(registry.counts().0, MAX_REMEMBERED_NODES);
    assert!(registry.of(numbered(1)).is_none() && registry.of(numbered(2)).is_some());
    assert!(registry.of(NODE).is_some());
}

#[test]
fn keeps_most_recently_removed_nodes() {
    let mut registry = PeerRegistry::default();
    let with = |n| Config::new(&[1, 2, 3].map(node), &[numbered(n)]).unwrap();
    let without = config([1, 2, 3], &[]);
    for n in 0..MAX_REMOVED_NODES as u16 {
        assert!(registry.committed(&with(n), &without));
    }
    assert!(registry.was_removed(numbered(0)));
    assert!(registry.committed(&with(900), &without));
    assert_eq!(registry.counts().1, MAX_REMOVED_NODES);
    assert!(!registry.was_removed(numbered(0)) && registry.was_removed(numbered(1)));
    assert!(registry.committed(&with(1), &without));
    assert_eq!(
        registry.counts().1,
        MAX_REMOVED_NODES,
        "a node that is removed twice should be listed once"
    );
    assert!(registry.committed(&with(901), &without));
    assert!(registry.was_removed(numbered(1)) && !registry.was_removed(numbered(2)));
}

#[test]
fn registry_round_trips_and_rejects_invalid_bytes() {
    let members = config([1, 2, 3], &[]);
    let mut registry = sample_registry();
    registry.remember(&members, node(2), PeerHistory::first(&claim(5, 1, 2, 3, 4)));
    registry.committed(&config([1, 2, 3], &[8, 9]), &members);
    let bytes = registry.encode();
    let (nodes, removed) = registry.counts();
    assert_eq!((nodes, removed), (2, 2));
    assert_eq!(
        PeerRegistry::decode(nodes, removed, &bytes),
        Some(registry.clone())
    );
    for length in 0..bytes.len() {
        assert_eq!(PeerRegistry::decode(nodes, removed, &bytes[..length]), None);
    }
    let longer = [&bytes[..], &[0]].concat();
    assert_eq!(PeerRegistry::decode(nodes, removed, &longer), None);
    let twice = bytes[..80].repeat(2);
    assert_eq!(
        PeerRegistry::decode(2, 0, &twice),
        None,
        "a duplicate peer record should be rejected"
    );
    assert_eq!(
        PeerRegistry::decode(0, 2, &[1; 32]),
        None,
        "a duplicate in the list of removed nodes should be rejected"
    );

    let mut full = PeerRegistry::default();
    for n in 0..MAX_REMEMBERED_NODES as u16 {
        full.remember(&members, numbered(n), history());
    }
    for n in 0..MAX_REMOVED_NODES as u16 {
        let with = Config::new(&[1, 2, 3].map(node), &[numbered(1_000 + n)]).unwrap();
        full.committed(&with, &members);
    }
    let (nodes, removed) = full.counts();
    assert_eq!((nodes, removed), (MAX_REMEMBERED_NODES, MAX_REMOVED_NODES));
    let bytes = full.encode();
    assert_eq!(PeerRegistry::decode(nodes, removed, &bytes), Some(full));
    let one_more = [&bytes[..80], &bytes[..]].concat();
    assert_eq!(PeerRegistry::decode(nodes + 1, removed, &one_more), None);
    let one_more = [&bytes[..], &[1; 16]].concat();
    assert_eq!(PeerRegistry::decode(nodes, removed + 1, &one_more), None);
}
