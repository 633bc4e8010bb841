//! Peers that cannot decode each other back off, and both know why.

use super::*;
use crate::peers::incompatible::{PEER_INCOMPATIBLE_MS, PEER_INCOMPATIBLE_RETRY_MS};
use crate::peers::wire::{HEADER_BYTES, Keepalive, Versions};

/// Slot 1 has dialed slot 0.
struct Link {
    dialer: Peers,
    acceptor: Peers,
    accepted: ConnectionId,
}

impl Link {
    fn new() -> Self {
        let (mut dialer, mut acceptor) = (node(1, 1), node(0, 1));
        let accepted = authenticate(&mut dialer, &mut acceptor);
        exchange_decisions(&mut dialer, &mut acceptor, accepted);
        let mut link = Self {
            dialer,
            acceptor,
            accepted,
        };
        link.flush();
        link
    }

    fn flush(&mut self) {
        let (dialer, acceptor) = (&mut self.dialer, &mut self.acceptor);
        transfer((dialer, DIALED), (acceptor, self.accepted), usize::MAX);
        transfer((acceptor, self.accepted), (dialer, DIALED), usize::MAX);
    }
}

fn inject(peers: &mut Peers, id: ConnectionId, bytes: &[u8]) {
    peers.read_buffer(id).unwrap()[..bytes.len()].copy_from_slice(bytes);
    peers.received(peers.now_ms * 1_000, id, bytes.len());
}

/// A keepalive of another build, with a valid checksum.
fn altered_keepalive(alter: fn(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    let frame = Frame {
        term: Term(1),
        body: Body::Alive(Keepalive::default()),
    };
    frame.encode(&mut bytes);
    alter(&mut bytes);
    let body_bytes = (bytes.len() - HEADER_BYTES) as u32;
    bytes[..4].copy_from_slice(&body_bytes.to_le_bytes());
    bytes[16..20].fill(0);
    let crc = crc32c::crc32c(&bytes);
    bytes[16..20].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn longer_keepalive() -> Vec<u8> {
    altered_keepalive(|bytes| bytes.push(0))
}

#[test]
fn both_sides_name_a_frame_that_only_one_cannot_decode() {
    for (frame, cause) in [
        (longer_keepalive(), "invalid body for message kind 36"),
        (
            altered_keepalive(|bytes| bytes[4] = 200),
            "unknown message kind 200",
        ),
        (
            altered_keepalive(|bytes| bytes[5] = 1),
            "reserved header bytes",
        ),
    ] {
        let mut link = Link::new();
        inject(&mut link.acceptor, link.accepted, &frame);
        link.flush();
        let own = link.acceptor.incompatibility(NODES[1]).unwrap();
        assert!(own.contains(cause), "{own}");
        assert_eq!(
            link.dialer.last_error(NODES[0]).unwrap(),
            "10.0.0.0:6225: the peer cannot decode this node's messages"
        );
        assert!(!link.acceptor.is_connected(NODES[1]));
        assert!(!link.dialer.is_connected(NODES[0]));
        assert!(matches!(link.dialer.events.back(), Some(Event::Lost(_))));
    }
}

#[test]
fn a_damaged_frame_is_no_incompatibility() {
    let mut link = Link::new();
    let mut frame = altered_keepalive(|_| {});
    frame[HEADER_BYTES] ^= 1;
    inject(&mut link.dialer, DIALED, &frame);
    assert!(is_closed(&link.dialer, DIALED));
    assert_eq!(link.dialer.incompatibility(NODES[0]), None);
    assert!(matches!(link.dialer.actions.back(), Some(Action::Dial(..))));
}

#[test]
fn an_incompatible_peer_is_dialed_again_only_after_a_delay() {
    let mut peers = Link::new().dialer;
    inject(&mut peers, DIALED, &longer_keepalive());
    peers.closed(0, DIALED, ErrorKind::UnexpectedEof.into());
    peers.tick((PEER_INCOMPATIBLE_RETRY_MS - 1) * 1_000);
    assert_eq!(peers.last_id, DIALED);
    peers.tick(PEER_INCOMPATIBLE_RETRY_MS * 1_000);
    assert!(matches!(peers.actions.back(), Some(Action::Dial(..))));

    // The peer has stopped since, so it ends up merely unreachable.
    let refused = ErrorKind::ConnectionRefused.into();
    peers.closed(PEER_INCOMPATIBLE_MS * 1_000, peers.last_id, refused);
    assert_eq!(peers.incompatibility(NODES[0]), None);
    assert!(peers.last_error(NODES[0]).unwrap().contains("refused"));
}

#[test]
fn an_incompatible_process_has_to_wait_but_a_new_one_is_admitted_at_once() {
    let mut link = Link::new();
    inject(&mut link.acceptor, link.accepted, &longer_keepalive());
    let peers = &mut link.acceptor;
    let early = authenticate(&mut node(1, 1), peers);
    assert!(is_closed(peers, early));

    peers.tick(PEER_INCOMPATIBLE_RETRY_MS * 1_000);
    let mut same = node(1, 1);
    let retry = authenticate(&mut same, peers);
    exchange_decisions(&mut same, peers, retry);
    assert!(peers.is_connected(NODES[1]));
    assert!(!peers.has_working_link(NODES[1]), "nothing proves a repair");
    inject(peers, retry, &longer_keepalive());

    let mut restarted = node(1, 2);
    let id = authenticate(&mut restarted, peers);
    exchange_decisions(&mut restarted, peers, id);
    assert!(peers.has_working_link(NODES[1]));
}

#[test]
fn a_hello_of_another_build_makes_its_node_incompatible() {
    // The lowest version, and a reserved byte.
    for (offset, cause) in [
        (8, "supports protocol versions 200"),
        (13, "reserved bytes"),
    ] {
        let mut hello = node(0, 1).own_hello(DIALED).encode();
        hello[offset] = 200;
        let mut peers = node(1, 1);
        peers.connected(0, DIALED);
        inject(&mut peers, DIALED, &hello);
        assert!(peers.incompatibility(NODES[0]).unwrap().contains(cause));
        assert_eq!(
            peers.dialer.next_deadline_ms(),
            Some(PEER_INCOMPATIBLE_RETRY_MS)
        );
    }
}

#[test]
fn an_older_release_is_admitted_only_until_a_newer_format_is_in_use() {
    let mut hello = node(0, 1).own_hello(DIALED);
    hello.versions = Versions { oldest: 1, more: 0 };
    for (format, is_refused) in [(CommandFormat::V1, false), (CommandFormat::V2, true)] {
        let mut peers = node(1, 1);
        peers.raft.command_format = format;
        peers.connected(0, DIALED);
        inject(&mut peers, DIALED, &hello.encode());
        let cause = peers.incompatibility(NODES[0]);
        assert_eq!(
            cause.is_some_and(|cause| cause.contains("upgrade the peer")),
            is_refused
        );
        let offered = peers.own_hello(DIALED).versions;
        assert_eq!(offered.agree(hello.versions).is_none(), is_refused);
    }
}
