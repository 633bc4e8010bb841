mod incompatible;

use std::io::ErrorKind;

use ticketing_raftlog::admission::{PeerIdentity, Reason};
use ticketing_raftlog::limits::{PEER_SILENT_MS, PEERS_SAVE_MS};

use super::fixture::{CLUSTER, NODES, node};
use super::*;
use crate::limits::{PEER_ACCEPT_TIMEOUT, PEER_IDENTITY_CHECKS_MAX, PEER_UNAUTHENTICATED_MAX};

/// The first connection that a node dials.
const DIALED: ConnectionId = ConnectionId(1);
const FRAME: Body<'_> = Body::Release {
    number: 1,
    token: 1,
    key: &[b'k'; 100],
};

/// Moves as many bytes as `to` will read, `step` at a time.
fn transfer(from: (&mut Peers, ConnectionId), to: (&mut Peers, ConnectionId), step: usize) {
    while let (bytes @ [_, ..], Some(buffer)) = (from.0.output(from.1), to.0.read_buffer(to.1)) {
        let count = step.min(bytes.len()).min(buffer.len());
        buffer[..count].copy_from_slice(&bytes[..count]);
        from.0.written(from.1, count);
        to.0.received(to.0.now_ms * 1_000, to.1, count);
    }
}

/// Runs a handshake until the acceptor has the proof. Returns the acceptor's connection.
fn authenticate(dialer: &mut Peers, acceptor: &mut Peers) -> ConnectionId {
    let id = acceptor.accepted(acceptor.now_ms * 1_000, source(1));
    dialer.connected(0, DIALED);
    transfer((acceptor, id), (dialer, DIALED), 1);
    transfer((dialer, DIALED), (acceptor, id), 1);
    id
}

fn source(host: u8) -> std::net::SocketAddr {
    ([10, 0, 0, host], 40_000).into()
}

fn save(peers: &mut Peers) {
    while let Some(op) = peers.poll_disk_op() {
        peers.disk_done(peers.now_ms * 1_000, op.run()).unwrap();
    }
}

/// Completes a handshake that [`authenticate`] began.
fn exchange_decisions(dialer: &mut Peers, acceptor: &mut Peers, id: ConnectionId) {
    save(acceptor);
    transfer((acceptor, id), (dialer, DIALED), 1);
    save(dialer);
    transfer((dialer, DIALED), (acceptor, id), 1);
}

fn decision(peers: &Peers, id: ConnectionId) -> Option<Result<(), Reason>> {
    peers.admission(id).map(|(_, decision)| decision)
}

fn is_closed(peers: &Peers, id: ConnectionId) -> bool {
    peers.actions.contains(&Action::Close(id))
}

#[test]
fn evicts_the_oldest_unauthenticated_connection() {
    let mut peers = node(0, 1);
    let authenticated = authenticate(&mut node(1, 1), &mut peers);
    let idle = [(); PEER_UNAUTHENTICATED_MAX + 1].map(|()| peers.accepted(0, source(1)));
    assert!(is_closed(&peers, idle[0]));
    assert!(!is_closed(&peers, idle[1]) && !is_closed(&peers, authenticated));
    assert_ne!(peers.output(idle[1]), peers.output(idle[2]), "nonce reused");
    peers.tick(PEER_ACCEPT_TIMEOUT.as_micros() as u64);
    assert!(peers.connections.is_empty());
}

#[test]
fn a_flood_from_many_addresses_spares_a_configured_peer() {
    let mut peers = node(1, 1);
    let ids = Vec::from_iter((0..=u8::MAX).map(|host| peers.accepted(0, source(host))));
    assert!(!is_closed(&peers, ids[0]) && is_closed(&peers, ids[1]));
}

#[test]
fn limits_each_nodes_handshakes_that_wait_for_the_disk() {
    let mut peers = node(0, 1);
    let [waiting @ .., excess] =
        [(); PEER_IDENTITY_CHECKS_MAX + 1].map(|()| authenticate(&mut node(1, 1), &mut peers));
    let other = authenticate(&mut node(2, 1), &mut peers);
    assert!(is_closed(&peers, excess) && !peers.is_connected(NODES[1]));
    save(&mut peers);
    let is_accepted = |id| matches!(peers.connections[id].state, State::Accepted(_));
    assert!(waiting.iter().chain([&other]).all(is_accepted));
}

#[test]
fn concurrent_handshakes_admit_one_process() {
    let mut peers = node(0, 1);
    let mut original = node(1, 1);
    let first = authenticate(&mut original, &mut peers);
    let copy = authenticate(&mut node(1, 2), &mut peers);
    exchange_decisions(&mut original, &mut peers, first);
    assert_eq!(decision(&peers, first), Some(Ok(())));
    assert_eq!(decision(&peers, copy), Some(Err(Reason::DuplicateProcess)));

    peers.tick(PEER_SILENT_MS * 1_000);
    let restarted = authenticate(&mut node(1, 2), &mut peers);
    assert!(is_closed(&peers, first));
    peers.closed(
        PEER_SILENT_MS * 1_000,
        restarted,
        ErrorKind::UnexpectedEof.into(),
    );
    let stale = authenticate(&mut node(1, 1), &mut peers);
    assert_eq!(
        decision(&peers, stale),
        Some(Err(Reason::StaleStartCounter))
    );

    let mut own = node(1, 1);
    let twin = authenticate(&mut node(1, 2), &mut own);
    assert_eq!(decision(&own, twin), Some(Err(Reason::DuplicateProcess)));
}

#[test]
fn a_starting_node_waits_for_each_reachable_peer() {
    let (mut peer, mut first, mut second) = (node(0, 1), node(1, 1), node(1, 2));
    let id = authenticate(&mut first, &mut peer);
    assert_eq!(first.quarantine(), Some(Quarantine::Starting));
    exchange_decisions(&mut first, &mut peer, id);
    assert_eq!(first.quarantine(), None);

    // The peer cannot judge a second process while the first is alive.
    let id = authenticate(&mut second, &mut peer);
    exchange_decisions(&mut second, &mut peer, id);
    assert_eq!(second.quarantine(), Some(Quarantine::Starting));
    second.tick(crate::limits::PEER_REDIAL_MAX_MS * 1_000);
    second.closed(
        second.now_ms * 1_000,
        second.last_id,
        ErrorKind::ConnectionRefused.into(),
    );
    assert_eq!(second.quarantine(), None);
}

#[test]
fn a_dialer_refuses_too() {
    let mut dialer = node(1, 1);
    let seen = PeerIdentity {
        tail_uncertain: false,
        cluster_id: CLUSTER,
        node_id: NODES[0],
        incarnation: Incarnation([9; 16]),
        starts: 1,
        process: ProcessId([9; 16]),
        start_history: StartHistory::default(),
        term: Term(1),
        last_index: LogIndex(1),
    };
    dialer.register(&seen).unwrap();
    let mut wiped = node(0, 1);
    let id = authenticate(&mut dialer, &mut wiped);
    exchange_decisions(&mut dialer, &mut wiped, id);
    let refused = Quarantine::Refused(NODES[1], Reason::IncarnationMismatch);
    assert_eq!(wiped.quarantine(), Some(refused));
    assert!(!wiped.is_connected(NODES[1]));
}

#[test]
fn dial_timeouts_double_and_start_over() {
    let mut peers = node(1, 1);
    for timeout_ms in [500, 1_000, 2_000, 4_000, 500] {
        let Some(Action::Dial(_, _, timeout)) = peers.actions.pop_back() else {
            panic!("no dial");
        };
        assert_eq!(timeout.as_millis(), timeout_ms);
        // The attempt times out, and the next one starts after the backoff.
        for _ in 0..2 {
            peers.tick(peers.next_deadline_ms().unwrap() * 1_000);
        }
    }
}

#[test]
fn send_timeout_doubles_only_if_the_peer_was_still_sending() {
    for (silent_ms, timeout_s) in [(0, 2), (PEER_SILENT_MS, 1)] {
        let (mut dialer, mut peers) = (node(1, 1), node(0, 1));
        let id = authenticate(&mut dialer, &mut peers);
        exchange_decisions(&mut dialer, &mut peers, id);
        peers.closed(silent_ms * 1_000, id, ErrorKind::TimedOut.into());
        assert_eq!(peers.send_timeout().as_secs(), timeout_s);
        peers.tick(crate::limits::PEER_SEND_BACKOFF_MS * 1_000);
        assert_eq!(peers.send_timeout().as_secs(), 1);
    }
}

#[test]
fn a_failed_save_admits_no_peer() {
    let mut peers = node(0, 1);
    for (error, is_fatal) in [(ErrorKind::StorageFull, false), (ErrorKind::Other, true)] {
        let id = authenticate(&mut node(1, 1), &mut peers);
        assert!(peers.poll_disk_op().is_some());
        let result = peers.disk_done(0, DiskDone::Registry(Err(error.into())));
        assert_eq!((result.is_err(), decision(&peers, id)), (is_fatal, None));
    }
}

#[test]
fn a_refusal_is_saved_at_once_and_retried_on_a_full_disk() {
    let mut peers = node(0, 1);
    peers.save_again();
    let running = peers.poll_disk_op().unwrap();
    peers.refusals.refused(NODES[1], Reason::LogLost, true, 0);
    peers.store.record_refusals(&peers.refusals, 0);
    peers.disk_done(0, running.run()).unwrap();
    let Some(DiskOp::SaveRegistry(.., reserve)) = peers.poll_disk_op() else {
        panic!("the running save did not include the refusal");
    };
    assert!(reserve.is_some());
    let full = DiskDone::Registry(Err(ErrorKind::StorageFull.into()));
    peers.disk_done(0, full).unwrap();
    peers.tick(PEERS_SAVE_MS * 1_000);
    save(&mut peers);
    let restarted = RefusalTracker::new(NODES[0], peers.saved_file().unwrap().registry());
    assert!(restarted.is_refused_by(NODES[1]));
}

#[test]
fn saves_new_acknowledgments_after_a_delay() {
    let mut peers = node(0, 1);
    authenticate(&mut node(1, 1), &mut peers);
    save(&mut peers);
    for (now_ms, is_new) in [(0, true), (PEERS_SAVE_MS, false)] {
        peers.acknowledged(NODES[1], Term(1), LogIndex(9), LogIndex(9));
        peers.tick((now_ms + PEERS_SAVE_MS - 1) * 1_000);
        assert!(peers.poll_disk_op().is_none());
        peers.tick((now_ms + PEERS_SAVE_MS) * 1_000);
        let saved = peers
            .poll_disk_op()
            .map(|op| peers.disk_done(peers.now_ms * 1_000, op.run()));
        assert_eq!(saved, is_new.then_some(Ok(())));
    }
}

#[test]
fn saves_progress_less_often_on_a_slow_disk() {
    for (save_ms, delay_ms) in [(500, 5_000), (60_000, crate::limits::PEERS_SAVE_MAX_MS)] {
        let mut peers = node(0, 1);
        authenticate(&mut node(1, 1), &mut peers);
        let done = peers.poll_disk_op().unwrap().run();
        peers.disk_done(save_ms * 1_000, done).unwrap();
        peers.acknowledged(NODES[1], Term(1), LogIndex(9), LogIndex(9));
        assert_eq!(peers.store.due_ms(), Some(save_ms + delay_ms));
    }
}

#[test]
fn bounds_output_and_input() {
    let (mut sender, mut receiver) = (node(0, 1), node(1, 1));
    let id = authenticate(&mut receiver, &mut sender);
    exchange_decisions(&mut receiver, &mut sender, id);
    while receiver.event_bytes < PEER_INPUT_BYTES {
        (0..PEER_OUTPUT_BYTES / 100).for_each(|_| sender.send(NODES[1], Term(1), FRAME));
        assert!(sender.output(id).len().abs_diff(PEER_OUTPUT_BYTES) < 200);
        transfer((&mut sender, id), (&mut receiver, DIALED), 1_000);
        assert!(receiver.is_connected(NODES[0]));
    }
    assert!(receiver.read_buffer(DIALED).is_none());
    receiver.actions.clear();
    while receiver.next_event().is_some() {}
    assert_eq!(receiver.actions, [Action::Read(DIALED)]);
    assert!(receiver.read_buffer(DIALED).is_some());
}

#[test]
fn redials_with_bounded_backoff() {
    let (mut peers, mut now_ms) = (node(1, 1), 0);
    for backoff_ms in [10, 20, 40, 80, 160, 320, 500, 500] {
        let Some(Action::Dial(id, ..)) = peers.actions.pop_back() else {
            panic!("no dial at {now_ms} ms");
        };
        peers.closed(now_ms * 1_000, id, ErrorKind::ConnectionRefused.into());
        now_ms += backoff_ms;
        assert_eq!(peers.next_deadline_ms(), Some(now_ms));
        peers.tick(now_ms * 1_000);
    }
}
