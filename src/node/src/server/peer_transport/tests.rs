use std::task::{Context, Waker};

use ticketing_core::peers::fixture::node;
use ticketing_harness::{Certificate, wait_until};

use super::*;
use crate::limits::PEER_UNAUTHENTICATED_MAX;
use crate::runtime::Completion;

#[test]
fn a_burst_is_accepted_in_batches_and_its_tls_handshakes_take_several_turns() {
    let own = Certificate::loopback();
    let tls = || PeerTls::from_files(&own.file, &own.key_file, &own.file, false).unwrap();
    // No other test uses this address.
    let probe = TcpListener::bind("127.0.0.62:0").unwrap();
    let listen = probe.local_addr().unwrap();
    drop(probe);
    let setup = TransportSetup {
        listen,
        tls: Some(Shared::new(tls())),
        allow_cleartext: false,
        admin: None,
    };
    let (mut peers, mut ring, doorbell) = (node(0, 1), Ring::new(None).unwrap(), Doorbell::new());
    let mut transport = PeerTransport::start(setup, &doorbell, Clock::start());
    let mut callers = [(); PEER_UNAUTHENTICATED_MAX].map(|()| TcpStream::connect(listen).unwrap());
    wait_until("callers are waiting", || transport.accepted.is_full());
    transport.poll(&mut peers, &mut ring);
    assert_eq!(transport.streams.len(), PEER_ACCEPTS_PER_TURN);
    wait_until("all callers are accepted", || {
        transport.poll(&mut peers, &mut ring);
        transport.start_actions(&mut peers, &mut ring);
        transport.streams.len() == callers.len() && transport.handshakes.is_empty()
    });

    let mut hello = Vec::new();
    let mut session = TlsSession::connect(&tls(), &Host::LOOPBACK).unwrap();
    session.write(&mut hello, &[]).unwrap();
    for caller in &mut callers {
        caller.write_all(&hello).unwrap();
        caller.set_nonblocking(true).unwrap();
    }
    let mut ready = 0;
    while ready < callers.len() {
        ring.wait(&doorbell, None).unwrap();
        while let Some(Completion::Ready(token)) = ring.next_completion() {
            transport.socket_ready(ConnectionId(token), &mut peers, &mut ring);
            ready += 1;
        }
    }
    let has_reply = |caller: &TcpStream| caller.peek(&mut [0]).is_ok();
    assert!(!callers.iter().any(has_reply));

    // No machine makes this many handshakes in one slice.
    doorbell.clear();
    transport.poll(&mut peers, &mut ring);
    assert!(!callers.iter().all(has_reply));
    while doorbell
        .poll_rung(&mut Context::from_waker(Waker::noop()))
        .is_ready()
    {
        transport.poll(&mut peers, &mut ring);
    }
    wait_until("all callers have a reply", || callers.iter().all(has_reply));
}
