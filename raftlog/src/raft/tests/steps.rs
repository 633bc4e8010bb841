//! Step-by-step tests of one core: flow control, backtracking, ReadIndex, votes and fast failover.

use super::network::{Net, node_id};
use crate::limits::{
    MAX_PENDING_READS, MAX_PROPOSAL_BYTES, MAX_RECORDS_PER_BATCH, WINDOW_BYTES, WINDOW_ENTRIES,
};
use crate::raft::{
    Ballot, Body, Config, ConfigEntry, Core, EntryId, Epoch, Extent, ExtentKind, Input, Message,
    Output, PeerProgress, Role, Snapshot, Start, StartError, Timing,
};
use crate::types::{HardState, LogIndex, NodeId, Term};

pub(super) fn entry_id(term: u64, index: u64) -> EntryId {
    EntryId {
        term: Term(term),
        index: LogIndex(index),
    }
}

pub(super) fn step(core: &mut Core, input: Input) -> Vec<Output> {
    let mut outputs = Vec::new();
    core.step(input, &mut outputs);
    outputs
}

pub(super) fn message_from(from: NodeId, term: u64, body: Body) -> Input {
    let term = Term(term);
    let message = Message { term, body };
    Input::Received { from, message }
}

/// Node 1 of three, with an empty log.
pub(super) fn start() -> Start {
    let ids: Vec<NodeId> = (1..=3).map(node_id).collect();
    Start {
        uncertain_term: None,
        known_commit: LogIndex(0),
        ceiling: LogIndex(0),
        exclusion: None,
        node_id: node_id(1),
        hard_state: HardState::default(),
        base: EntryId::default(),
        extents: Vec::new(),
        snapshot: None,
        configs: vec![ConfigEntry {
            index: LogIndex(0),
            config: Config::new(&ids, &[]).unwrap(),
        }],
        timing: Timing::default(),
        seed: 1,
    }
}

/// Like [`start`], after the first election.
fn in_term_1() -> Start {
    let mut start = start();
    (start.hard_state.term, start.base) = (Term(1), entry_id(1, 1));
    start
}

#[test]
fn node_without_config_stays_idle() {
    let mut configs = start().configs;
    configs[0].config = Config::unknown();
    let mut core = Core::new(Start { configs, ..start() }).unwrap();
    assert!(!core.quorum_has_space());
    let outputs = step(&mut core, Input::DiskSpace { has_space: true });
    assert!(!core.quorum_has_space() && outputs.is_empty());
    assert_eq!(core.next_deadline_ms(), 0);
    step(&mut core, Input::Tick { now_ms: 10_000 });
    assert_eq!(
        (core.role(), core.next_deadline_ms()),
        (Role::Follower, u64::MAX)
    );
}

/// Node 1 as leader of term 1, with its no-op replicated to node 2 and committed.
pub(super) fn leader() -> Core {
    let mut core = Core::new(start()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    step(&mut core, Input::Tick { now_ms: 1_000 });
    let ballot = Ballot::Granted;
    for peer in [2, 3].map(node_id) {
        step(
            &mut core,
            message_from(peer, 1, Body::PreVoteReply { ballot }),
        );
    }
    let vote = HardState {
        term: Term(1),
        voted_for: Some(node_id(1)),
    };
    step(&mut core, Input::HardStatePersisted(vote));
    for peer in [2, 3].map(node_id) {
        step(&mut core, message_from(peer, 1, Body::VoteReply { ballot }));
    }
    assert_eq!(core.role(), Role::Leader);
    persisted(&mut core, 1);
    matched(&mut core, node_id(2), 1);
    assert_eq!(core.commit(), LogIndex(1));
    let first_round = Body::HeartbeatReply {
        round: 1,
        received: LogIndex(1),
        report: core_report(),
    };
    step(&mut core, message_from(node_id(2), 1, first_round));
    core
}

pub(super) fn persisted(core: &mut Core, up_to: u64) -> Vec<Output> {
    let (epoch, up_to) = (Epoch(0), LogIndex(up_to));
    step(core, Input::Persisted { epoch, up_to })
}

pub(super) fn matched(core: &mut Core, from: NodeId, up_to: u64) -> Vec<Output> {
    let up_to = LogIndex(up_to);
    step(core, message_from(from, 1, Body::Matched { up_to }))
}

/// The entry count of each append sent to a node.
fn sent(outputs: &[Output], wanted: NodeId) -> Vec<u32> {
    let of = |output: &Output| match output {
        Output::Send {
            to,
            message:
                Message {
                    body: Body::Append { run, .. },
                    ..
                },
        } if *to == wanted => Some(run.count),
        _ => None,
    };
    outputs.iter().filter_map(of).collect()
}

fn rounds(outputs: &[Output]) -> Vec<u64> {
    let of = |output: &Output| match output {
        Output::Send {
            to,
            message:
                Message {
                    body: Body::Heartbeat { round, .. },
                    ..
                },
        } if *to == node_id(2) => Some(*round),
        _ => None,
    };
    outputs.iter().filter_map(of).collect()
}

#[test]
fn leader_reports_peer_progress() {
    let mut core = leader();
    step(&mut core, Input::Tick { now_ms: 1_020 });
    matched(&mut core, node_id(2), 1);
    let peer = |node, matched, heard_ms| PeerProgress {
        node: node_id(node),
        matched: LogIndex(matched),
        heard_ms,
        snapshot_offset: 0,
        keeps_up: true,
    };
    let peers: Vec<PeerProgress> = core.peers().collect();
    assert_eq!(peers[0], peer(2, 1, 1_020));
    assert_eq!((peers[1].node, peers[1].matched), (node_id(3), LogIndex(0)));
    assert_eq!(peers.len(), 2);
}

#[test]
fn pipelines_up_to_entry_window() {
    let mut core = leader();
    let batch_size = u64::from(MAX_RECORDS_PER_BATCH);
    let propose = |core: &mut Core| {
        let count = MAX_RECORDS_PER_BATCH;
        step(core, Input::Propose { count, bytes: 0 })
    };
    for _ in 0..WINDOW_ENTRIES / batch_size {
        let outputs = propose(&mut core);
        assert_eq!(sent(&outputs, node_id(2)), [MAX_RECORDS_PER_BATCH]);
        assert_eq!(
            sent(&outputs, node_id(3)),
            [0_u32; 0],
            "node 3 should get no entries until it replies to the first append"
        );
    }
    assert_eq!(
        sent(&propose(&mut core), node_id(2)),
        [0_u32; 0],
        "no entries should be sent while the flow control window is full"
    );
    assert_eq!(sent(&matched(&mut core, node_id(2), 1), node_id(2)), [0; 0]);
    let outputs = matched(&mut core, node_id(2), 2);
    assert_eq!(sent(&outputs, node_id(2)), [MAX_RECORDS_PER_BATCH]);
}

#[test]
fn pipelines_up_to_byte_window() {
    let mut core = leader();
    let (count, bytes) = (2, MAX_PROPOSAL_BYTES);
    for _ in 0..WINDOW_BYTES / MAX_PROPOSAL_BYTES {
        let outputs = step(&mut core, Input::Propose { count, bytes });
        assert_eq!(sent(&outputs, node_id(2)), [2]);
    }
    let outputs = step(&mut core, Input::Propose { count, bytes });
    assert_eq!(sent(&outputs, node_id(2)), [0_u32; 0]);
    assert_eq!(sent(&matched(&mut core, node_id(2), 3), node_id(2)), [2]);
}

#[test]
fn heartbeat_detects_lost_append() {
    let mut core = leader();
    let one = Input::Propose { count: 1, bytes: 1 };
    step(&mut core, one);
    step(&mut core, one);
    let outputs = step(&mut core, Input::Tick { now_ms: 1_050 });
    let round = rounds(&outputs)[0];
    let reply = |received| Body::HeartbeatReply {
        round,
        received: LogIndex(received),
        report: core_report(),
    };
    let outputs = step(&mut core, message_from(node_id(2), 1, reply(3)));
    assert_eq!(
        sent(&outputs, node_id(2)),
        [0_u32; 0],
        "nothing should be resent when no entry was lost"
    );
    let outputs = step(&mut core, message_from(node_id(2), 1, reply(2)));
    assert_eq!(
        sent(&outputs, node_id(2)),
        [1],
        "the lost entry must be resent"
    );
    let conflict = |refused| Body::Conflict {
        refused: LogIndex(refused),
        hint: entry_id(0, 0),
    };
    // The resent append has previous index 2, so rejections of other indexes must be ignored.
    for stale in [0, 1, 3, 9] {
        let outputs = step(&mut core, message_from(node_id(2), 1, conflict(stale)));
        assert_eq!(sent(&outputs, node_id(2)), [0_u32; 0], "{stale}");
    }
    let outputs = step(&mut core, message_from(node_id(2), 1, conflict(2)));
    assert_eq!(sent(&outputs, node_id(2)), [2]);
}

fn core_report() -> crate::raft::Report {
    crate::raft::Report {
        has_space: true,
        fit_to_lead: true,
        tail_uncertain: false,
    }
}

#[test]
fn backtracks_one_term_per_probe() {
    let mut net = Net::new(3, 0);
    let long: Vec<u64> = (1..=400).map(|index| 1 + index / 100).collect();
    let other: Vec<u64> = (1..=400)
        .map(|index| if index < 50 { 1 } else { 6 })
        .collect();
    net.write_log(node_id(1), &long, 7);
    net.write_log(node_id(2), &long[..120], 7);
    net.write_log(node_id(3), &other, 6);
    for n in 1..=3 {
        net.start(node_id(n));
    }
    // Stop node 3 during the election: its last entry has the highest term, so it could win.
    net.crash(node_id(3));
    net.elect(node_id(1));
    net.start(node_id(3));
    net.node_mut(node_id(1)).outputs.clear();
    net.run(60);
    assert_eq!(net.core(node_id(3)).last_index(), LogIndex(401));
    let appends = sent(&net.node(node_id(1)).outputs, node_id(3));
    assert!(appends.len() <= 8, "{appends:?}");
}

#[test]
fn concurrent_reads_share_a_round() {
    let mut core = leader();
    let outputs = step(&mut core, Input::ReadIndex { request: 1 });
    let first = rounds(&outputs)[0];
    for request in 2..5 {
        assert_eq!(step(&mut core, Input::ReadIndex { request }), []);
    }
    let reply = |round| Body::HeartbeatReply {
        round,
        received: LogIndex(1),
        report: core_report(),
    };
    let stale = step(&mut core, message_from(node_id(2), 1, reply(first - 1)));
    assert_eq!(
        stale,
        [],
        "a reply to an earlier heartbeat must not complete the read"
    );
    let outputs = step(&mut core, message_from(node_id(2), 1, reply(first)));
    let index = LogIndex(1);
    assert_eq!(outputs[0], Output::ReadIndexReady { request: 1, index });
    assert_eq!(
        rounds(&outputs),
        [first + 1],
        "a new heartbeat round should start for the remaining reads"
    );
    let outputs = step(&mut core, message_from(node_id(3), 1, reply(first + 1)));
    let ready: Vec<u64> = outputs.iter().filter_map(ready_request).collect();
    assert_eq!(ready, [2, 3, 4]);
}

fn ready_request(output: &Output) -> Option<u64> {
    match output {
        Output::ReadIndexReady { request, .. } => Some(*request),
        _ => None,
    }
}

#[test]
fn pending_reads_are_bounded() {
    let mut core = leader();
    for request in 0..MAX_PENDING_READS as u64 {
        let outputs = step(&mut core, Input::ReadIndex { request });
        assert!(!outputs.contains(&Output::ReadIndexFailed { request }));
    }
    let request = MAX_PENDING_READS as u64;
    let outputs = step(&mut core, Input::ReadIndex { request });
    assert_eq!(outputs, [Output::ReadIndexFailed { request }]);
    let outputs = step(&mut core, message_from(node_id(3), 2, Body::StaleTerm));
    let is_failure = |output: &&Output| matches!(output, Output::ReadIndexFailed { .. });
    assert_eq!(outputs.iter().filter(is_failure).count(), MAX_PENDING_READS);
}

#[test]
fn ignores_writes_from_stale_epoch() {
    let mut net = Net::new(3, 0);
    net.write_log(node_id(2), &[1, 1, 1], 1);
    net.start(node_id(2));
    net.elect(node_id(2));
    // Node 3 starts writing entries that a new leader then truncates.
    net.node_mut(node_id(3)).disk_stalled = true;
    net.isolate(node_id(2));
    let append = Body::Append {
        previous: entry_id(2, 4),
        run: crate::raft::Run {
            term: Term(2),
            count: 2,
            bytes: 1,
            kind: crate::raft::AppendKind::Commands,
        },
        commit: LogIndex(0),
    };
    let core = net.node_mut(node_id(3)).core.as_mut().unwrap();
    step(core, message_from(node_id(2), 2, append));
    assert_eq!((core.last_index(), core.epoch()), (LogIndex(6), Epoch(0)));
    let next = Body::Append {
        previous: entry_id(2, 4),
        run: crate::raft::Run {
            term: Term(3),
            count: 1,
            bytes: 1,
            kind: crate::raft::AppendKind::Noop,
        },
        commit: LogIndex(0),
    };
    let outputs = step(core, message_from(node_id(1), 3, next));
    let truncate = Output::Truncate {
        from: LogIndex(5),
        previous_term: Term(2),
        epoch: Epoch(1),
    };
    assert!(outputs.contains(&truncate), "{outputs:?}");
    let report = |epoch, up_to| Input::Persisted {
        epoch: Epoch(epoch),
        up_to: LogIndex(up_to),
    };
    let hard = HardState {
        term: Term(3),
        voted_for: None,
    };
    step(core, Input::HardStatePersisted(hard));
    assert_eq!(step(core, report(0, 6)), []);
    assert_eq!(core.persisted(), LogIndex(4));
    let outputs = step(core, report(1, 5));
    let up_to = LogIndex(5);
    let body = Body::Matched { up_to };
    let to = node_id(1);
    let message = Message {
        term: Term(3),
        body,
    };
    assert_eq!(outputs, [Output::Send { to, message }]);
}

#[test]
fn fast_failover_is_staggered_by_rank() {
    let mut firsts = [0; 2];
    for seed in 0..20 {
        let mut waits = Vec::new();
        for rank in 0..2 {
            let mut core = Core::new(Start {
                seed,
                ..in_term_1()
            })
            .unwrap();
            step(&mut core, Input::Tick { now_ms: 0 });
            let heartbeat = Body::Heartbeat {
                round: 1,
                commit: LogIndex(0),
                rank,
            };
            let peer = node_id(2);
            step(&mut core, message_from(peer, 1, heartbeat));
            assert!(core.next_deadline_ms() >= 500);
            step(&mut core, Input::PeerRefused { peer });
            assert_eq!(
                core.leader(),
                Some(peer),
                "a follower should keep its leader after a refused connection attempt, unless \
                 its existing connection to the leader was also lost"
            );
            step(&mut core, Input::PeerLost { peer });
            assert_eq!(
                core.leader(),
                Some(peer),
                "a lost connection alone should not make the follower forget its leader"
            );
            step(&mut core, Input::PeerRefused { peer });
            assert_eq!(core.leader(), None);
            waits.push(core.next_deadline_ms());
        }
        assert!(waits[0] < 5 && (5..10).contains(&waits[1]), "{waits:?}");
        firsts[usize::from(waits[1] < waits[0])] += 1;
    }
    assert_eq!(firsts, [20, 0]);
}

#[test]
fn fast_failover_lasts_one_election_timeout() {
    let mut core = Core::new(start()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    let heartbeat = Body::Heartbeat {
        round: 1,
        commit: LogIndex(0),
        rank: 0,
    };
    let peer = node_id(2);
    step(&mut core, message_from(peer, 1, heartbeat));
    step(&mut core, Input::PeerLost { peer });
    step(&mut core, message_from(peer, 1, Body::NotLeading));
    let mut pre_vote_times = Vec::new();
    for now_ms in 1..1_000 {
        let outputs = step(&mut core, Input::Tick { now_ms });
        let is_pre_vote = |output: &Output| {
            matches!(output, Output::Send { message, .. }
                if matches!(message.body, Body::PreVote { .. }))
        };
        if outputs.iter().any(is_pre_vote) {
            pre_vote_times.push(now_ms);
        }
    }
    let gap = |pair: &[u64]| (pair[0], pair[1] - pair[0]);
    for (at, gap) in pre_vote_times.windows(2).map(gap) {
        match at < 500 {
            true => assert!((5..=10).contains(&gap), "{gap} ms at {at}"),
            false => assert!((50..=100).contains(&gap), "{gap} ms at {at}"),
        }
    }
    assert_eq!(
        core.term(),
        Term(1),
        "a pre-vote must not increase the term"
    );
}

#[test]
fn refuses_vote_for_stale_log() {
    let voter = || {
        let extents = [(2, 1), (5, 3)].map(|(last_index, term)| Extent {
            last_index: LogIndex(last_index),
            term: Term(term),
            bytes: 1,
            kind: ExtentKind::Commands,
        });
        let hard_state = HardState {
            term: Term(3),
            voted_for: None,
        };
        let start = Start {
            extents: extents.to_vec(),
            hard_state,
            ..start()
        };
        let mut core = Core::new(start).unwrap();
        step(&mut core, Input::Tick { now_ms: 0 });
        core
    };
    let reply = |outputs: &[Output]| {
        outputs.iter().find_map(|output| match output {
            Output::Send { message, .. } => match message.body {
                Body::VoteReply { ballot } | Body::PreVoteReply { ballot } => {
                    Some(ballot == Ballot::Granted)
                }
                _ => None,
            },
            _ => None,
        })
    };
    for (term, index, granted) in [
        (3, 5, true),
        (3, 6, true),
        (4, 1, true),
        (3, 4, false),
        (2, 9, false),
    ] {
        let last = entry_id(term, index);
        let mut core = voter();
        let outputs = step(
            &mut core,
            message_from(node_id(2), 4, Body::PreVote { last }),
        );
        assert_eq!(reply(&outputs), Some(granted), "{last:?}");
        assert_eq!(
            core.term(),
            Term(3),
            "a pre-vote must not increase the term"
        );
        let transfer = false;
        let request = message_from(node_id(2), 4, Body::Vote { last, transfer });
        let mut outputs = step(&mut core, request);
        let voted_for = granted.then_some(node_id(2));
        let term = Term(4);
        let hard = HardState { term, voted_for };
        assert!(outputs.contains(&Output::PersistHardState(hard)));
        outputs.extend(step(&mut core, Input::HardStatePersisted(hard)));
        assert_eq!(reply(&outputs), Some(granted), "{last:?}");
    }
}

#[test]
fn refuses_vote_from_stale_term() {
    let mut core = leader();
    let later = message_from(node_id(3), 7, Body::StaleTerm);
    assert!(!step(&mut core, later).is_empty());
    assert_eq!((core.role(), core.term()), (Role::Follower, Term(7)));
    let (last, transfer) = (entry_id(6, 1_000), true);
    let outputs = step(
        &mut core,
        message_from(node_id(2), 6, Body::Vote { last, transfer }),
    );
    let refused = Message {
        term: Term(7),
        body: Body::VoteReply {
            ballot: Ballot::Refused,
        },
    };
    let replies = outputs.iter().filter_map(|output| match output {
        Output::Send { to, message } => Some((*to, *message)),
        _ => None,
    });
    assert_eq!(replies.collect::<Vec<_>>(), [(node_id(2), refused)]);
    assert_eq!(core.term(), Term(7));
}

#[test]
fn reports_an_append_that_contradicts_a_commit() {
    let mut core = leader();
    let run = crate::raft::Run {
        term: Term(2),
        count: 1,
        bytes: 0,
        kind: crate::raft::AppendKind::Noop,
    };
    let (previous, commit) = (entry_id(0, 0), LogIndex(0));
    let append = Body::Append {
        previous,
        run,
        commit,
    };
    let outputs = step(&mut core, message_from(node_id(3), 2, append));
    assert!(outputs.contains(&Output::CommitConflict { index: LogIndex(1) }));
}

#[test]
fn steps_down_on_higher_term() {
    let mut candidate = Core::new(start()).unwrap();
    step(&mut candidate, Input::Tick { now_ms: 0 });
    step(&mut candidate, Input::Tick { now_ms: 10_000 });
    let granted = Body::PreVoteReply {
        ballot: Ballot::Granted,
    };
    step(&mut candidate, message_from(node_id(2), 1, granted));
    step(&mut candidate, message_from(node_id(3), 1, granted));
    for (mut core, role, term) in [(candidate, Role::Candidate, 1), (leader(), Role::Leader, 1)] {
        assert_eq!((core.role(), core.term()), (role, Term(term)));
        step(&mut core, message_from(node_id(3), term, Body::StaleTerm));
        assert_eq!(
            core.role(),
            role,
            "a `StaleTerm` message with the node's current term must not make it step down"
        );
        let outputs = step(&mut core, message_from(node_id(3), 9, Body::StaleTerm));
        assert_eq!((core.role(), core.term()), (Role::Follower, Term(9)));
        let hard = HardState {
            term: Term(9),
            voted_for: None,
        };
        assert!(outputs.contains(&Output::PersistHardState(hard)));
    }
}

#[test]
fn commits_only_verified_log_prefix() {
    let extents = [(2, 1), (5, 2)].map(|(last_index, term)| Extent {
        last_index: LogIndex(last_index),
        term: Term(term),
        bytes: 1,
        kind: ExtentKind::Commands,
    });
    let hard_state = HardState {
        term: Term(3),
        voted_for: None,
    };
    let start = Start {
        extents: extents.to_vec(),
        hard_state,
        ..start()
    };
    let mut core = Core::new(start).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    let commit = LogIndex(9);
    let heartbeat = Body::Heartbeat {
        round: 1,
        commit,
        rank: 0,
    };
    step(&mut core, message_from(node_id(2), 3, heartbeat));
    assert_eq!(
        core.commit(),
        LogIndex(0),
        "nothing should commit until an entry is known to match the leader's log"
    );
    let append = |previous, count| Body::Append {
        previous,
        run: crate::raft::Run {
            term: Term(1),
            count,
            bytes: 1,
            kind: crate::raft::AppendKind::Commands,
        },
        commit,
    };
    // Commit only index 1: entries 2-5 may be left over from an old leader.
    step(
        &mut core,
        message_from(node_id(2), 3, append(entry_id(1, 1), 0)),
    );
    assert_eq!(core.commit(), LogIndex(1));
    step(
        &mut core,
        message_from(node_id(2), 3, append(entry_id(1, 1), 1)),
    );
    assert_eq!(core.commit(), LogIndex(2));
    assert_eq!(
        core.last_index(),
        LogIndex(5),
        "the log must not be truncated without a conflict"
    );
}

#[test]
fn ignores_votes_while_leader_is_alive() {
    let mut core = Core::new(start()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    let heartbeat = Body::Heartbeat {
        round: 1,
        commit: LogIndex(0),
        rank: 0,
    };
    let election_ms = Timing::default().election_ms;
    let vote = |transfer| {
        let last = entry_id(9, 9);
        message_from(node_id(3), 5, Body::Vote { last, transfer })
    };
    step(&mut core, message_from(node_id(2), 1, heartbeat));
    let now_ms = election_ms - 1;
    step(&mut core, Input::Tick { now_ms });
    assert_eq!(step(&mut core, vote(false)), []);
    assert_eq!(core.leader(), Some(node_id(2)));
    step(&mut core, vote(true));
    assert_eq!(core.term(), Term(5));
    let mut core = Core::new(start()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    step(&mut core, message_from(node_id(2), 1, heartbeat));
    let now_ms = election_ms;
    step(&mut core, Input::Tick { now_ms });
    step(&mut core, vote(false));
    assert_eq!(
        core.term(),
        Term(5),
        "a vote request should raise the term after the election timeout"
    );
}

#[test]
fn fast_failover_retries_split_vote_early() {
    let mut core = Core::new(in_term_1()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    let heartbeat = Body::Heartbeat {
        round: 1,
        commit: LogIndex(0),
        rank: 0,
    };
    step(&mut core, message_from(node_id(2), 1, heartbeat));
    step(&mut core, message_from(node_id(2), 1, Body::NotLeading));
    step(&mut core, Input::Tick { now_ms: 5 });
    let ballot = Ballot::Granted;
    let yes = message_from(node_id(3), 2, Body::PreVoteReply { ballot });
    step(&mut core, yes);
    assert_eq!(core.role(), Role::Candidate);
    let vote = HardState {
        term: Term(2),
        voted_for: Some(node_id(1)),
    };
    step(&mut core, Input::HardStatePersisted(vote));
    assert!(
        core.next_deadline_ms() >= 505,
        "the candidate should wait a full election timeout for votes"
    );
    let ballot = Ballot::Refused;
    step(
        &mut core,
        message_from(node_id(3), 2, Body::VoteReply { ballot }),
    );
    assert!((15..=35).contains(&core.next_deadline_ms()));
}

#[test]
fn granting_pre_vote_defers_election() {
    let mut core = Core::new(start()).unwrap();
    step(&mut core, Input::Tick { now_ms: 0 });
    let now_ms = core.next_deadline_ms() - 1;
    step(&mut core, Input::Tick { now_ms });
    let last = entry_id(0, 0);
    step(
        &mut core,
        message_from(node_id(2), 1, Body::PreVote { last }),
    );
    let wait_ms = core.next_deadline_ms() - now_ms;
    assert!((10..=30).contains(&wait_ms), "{wait_ms}");
}

#[test]
fn rejects_inconsistent_start_state() {
    let error = |start| Core::new(start).map(|core| core.last_index()).unwrap_err();
    let extent = |last_index, term, kind| Extent {
        last_index: LogIndex(last_index),
        term: Term(term),
        bytes: 1,
        kind,
    };
    let commands = ExtentKind::Commands;
    let ahead = Start {
        extents: vec![extent(3, 1, commands)],
        ..start()
    };
    let (log, state) = (Term(1), Term(0));
    assert_eq!(error(ahead), StartError::LogAheadOfTerm { log, state });
    let voted = HardState {
        term: Term(0),
        voted_for: Some(node_id(2)),
    };
    let vote = Start {
        hard_state: voted,
        ..start()
    };
    assert_eq!(error(vote), StartError::VoteInTermZero);
    let last = entry_id(0, 7);
    let snapshot = Some(Snapshot {
        last,
        bytes: 1,
        id: 1,
    });
    let elsewhere = Start {
        snapshot,
        ..start()
    };
    assert_eq!(error(elsewhere), StartError::SnapshotNotInLog(LogIndex(7)));
    let no_config = Start {
        configs: Vec::new(),
        ..start()
    };
    assert_eq!(error(no_config), StartError::NoConfig);
    let mut configs = start().configs;
    configs[0].index = LogIndex(1);
    let beyond = Start { configs, ..start() };
    assert_eq!(error(beyond), StartError::ConfigNotInLog(LogIndex(1)));
    let mut configs = start().configs;
    configs.push(ConfigEntry {
        index: LogIndex(1),
        config: configs[0].config,
    });
    let stray = Start {
        extents: vec![extent(1, 0, commands)],
        configs,
        ..start()
    };
    assert_eq!(error(stray), StartError::ConfigNotInLog(LogIndex(1)));
    let backwards = Start {
        extents: vec![extent(2, 0, commands), extent(1, 0, commands)],
        ..start()
    };
    assert_eq!(error(backwards), StartError::LogOutOfOrder(LogIndex(1)));
    let unknown = Start {
        extents: vec![extent(1, 0, ExtentKind::Config)],
        ..start()
    };
    assert_eq!(error(unknown), StartError::ConfigNotInLog(LogIndex(1)));
    for timing in [
        Timing {
            heartbeat_ms: 0,
            ..Timing::default()
        },
        Timing {
            election_ms: 99,
            ..Timing::default()
        },
        Timing {
            disk_hung_ms: 0,
            ..Timing::default()
        },
    ] {
        assert_eq!(error(Start { timing, ..start() }), StartError::Timing);
    }
}
