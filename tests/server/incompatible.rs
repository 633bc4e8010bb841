//! Nodes whose builds cannot decode each other name that as the cause. The unit tests of the peers have the rules.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use ticketing_core::peers::wire::hello::HELLO_LEN;
use ticketing_core::peers::wire::{Body, Decision, Frame, Hello, Keepalive, Versions};
use ticketing_harness::{Cluster, Result, raw};
use ticketing_raftlog::{LogIndex, Term};

use crate::security::peer_port::{self, handshake};

/// Repeats `action` in the background while `body` runs.
fn while_repeating<T>(mut action: impl FnMut() + Send, body: impl FnOnce() -> T) -> T {
    let (running, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout)
            {
                action();
            }
        });
        let _running = running;
        body()
    })
}

fn hello_at(address: SocketAddr) -> Hello {
    let mut bytes = [0; HELLO_LEN];
    raw::open(address).unwrap().read_exact(&mut bytes).unwrap();
    Hello::parse(&bytes).unwrap()
}

#[test]
fn every_status_names_a_peer_whose_frames_cannot_be_decoded() -> Result {
    let mut cluster = Cluster::start()?;
    let leader = cluster.leader()?;
    let (odd, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut hello = hello_at(cluster.peer(odd));
    cluster.kill(odd)?;
    // The node may have acknowledged entries since its hello.
    hello.last.index = LogIndex(hello.last.index.0 + 1_000);
    hello.last.term = Term(hello.last.term.0 + 1_000);
    hello.term += 1_000;

    let mut frame = Vec::new();
    Frame {
        term: Term(1),
        body: Body::Alive(Keepalive::default()),
    }
    .encode(&mut frame);
    // A header field that this build does not know.
    frame[5] = 1;
    let token = cluster.token("peer");
    let addresses = [cluster.peer(leader), cluster.peer(follower)];
    let redial = || {
        for address in addresses {
            let mut stream = raw::open(address).unwrap();
            if handshake(&mut stream, &hello, token.as_bytes()) == Some(Decision::Accepted) {
                stream.write_all(&frame).unwrap();
                raw::read_until_closed(&mut stream);
            }
        }
    };
    while_repeating(redial, || {
        cluster.wait_reported(odd, "incompatible", &[leader, follower])?;
        cluster.wait_until("status gives the error", || {
            let status = cluster.status_text(cluster.admin(leader));
            status.contains("this node cannot decode the peer's messages: reserved header bytes")
                && status.contains(&format!("(reported by slot {leader})"))
        })
    })?;

    cluster.start_node(odd)?;
    cluster.wait_healthy()
}

#[test]
fn a_node_without_a_compatible_majority_says_so() -> Result {
    let mut cluster = Cluster::create()?;
    let hello = Hello {
        versions: Versions {
            oldest: 200,
            more: 0,
        },
        ..peer_port::hello(&cluster)
    };
    let listeners = [1, 2].map(|slot| TcpListener::bind(cluster.peer(slot)).unwrap());
    for listener in &listeners {
        listener.set_nonblocking(true).unwrap();
    }
    let greet = || {
        for (mut stream, _) in listeners.iter().flat_map(TcpListener::accept) {
            // The node may have given up on this connection.
            let _ = stream.write_all(&hello.encode());
        }
    };
    while_repeating(greet, || {
        cluster.start_node(0)?;
        let admin = cluster.admin(0).to_string();
        cluster.wait_until("status fails with the cause", || {
            let status = cluster.command(&["status", "--admin", &admin]);
            status.is_err_and(|error| error.contains("incompatible with that of slot 1, slot 2"))
        })?;
        let status = cluster.status_text(&admin);
        assert!(status.contains("supports protocol version 200"), "{status}");
        Ok(())
    })
}
