//! Fragmented frames, pipelined frames, out-of-order replies and half-closed connections.

use std::collections::HashSet;
use std::time::Duration;

use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{Options, RawClient, Server, TIMEOUT, wait_until};
use ticketing_protocol::Reply;

/// Pause between the pieces of a split frame, so that the server usually reads them separately. The
/// test still passes if they arrive together.
const FRAGMENT_DELAY: Duration = Duration::from_millis(2);

#[test]
fn frames_can_be_split_at_any_byte() {
    let server = Server::start(Options::shards(3));
    RawClient::connect(server.address).hold("held", 250);
    let mut client = RawClient::connect(server.address);
    let frames = |first: u64| {
        let mut bytes = acquire(first, "held", 0, 10);
        bytes.extend(release(first + 1, "held", 1));
        bytes
    };
    let length = frames(1).len();
    let mut first = 1;
    let expect = |client: &mut RawClient, first: u64| {
        // The replies may arrive in either order.
        let replies = HashSet::from([
            format!("{:?}", client.reply()),
            format!("{:?}", client.reply()),
        ]);
        let busy = Reply::Busy { request_id: first };
        let not_found = Reply::NotFound {
            request_id: first + 1,
        };
        assert_eq!(
            replies,
            HashSet::from([format!("{busy:?}"), format!("{not_found:?}")])
        );
    };
    for split in 1..length {
        let bytes = frames(first);
        client.send_bytes(&bytes[..split]);
        std::thread::sleep(FRAGMENT_DELAY);
        client.send_bytes(&bytes[split..]);
        expect(&mut client, first);
        first += 2;
    }
    for byte in frames(first) {
        client.send_bytes(&[byte]);
        std::thread::sleep(FRAGMENT_DELAY / 4);
    }
    expect(&mut client, first);
    assert_eq!(server.metric("connections_malformed"), 0);
    println!("tested {} split points", length - 1);
}

#[test]
fn replies_to_1000_pipelined_frames() {
    const FRAMES: u64 = 1_000;
    for shards in [1, 2, 3] {
        let server = Server::start(Options::shards(shards));
        let mut client = RawClient::connect(server.address);
        let key = |id: u64| format!("key-{id}");
        let all: Vec<u8> = (1..=FRAMES)
            .flat_map(|id| acquire(id, &key(id), 0, 60))
            .collect();
        client.send_bytes(&all);
        let mut tokens = vec![0; FRAMES as usize + 1];
        let mut unique = HashSet::new();
        for _ in 0..FRAMES {
            match client.reply() {
                Reply::Acquired { request_id, token } => {
                    assert_eq!(
                        tokens[request_id as usize], 0,
                        "duplicate reply to {request_id}"
                    );
                    tokens[request_id as usize] = token;
                    assert!(unique.insert(token), "token {token} issued twice");
                }
                other => panic!("{other:?}"),
            }
        }
        server.wait_metric("locks_held", FRAMES);
        let all: Vec<u8> = (1..=FRAMES)
            .flat_map(|id| release(id, &key(id), tokens[id as usize]))
            .collect();
        client.send_bytes(&all);
        let released: HashSet<u64> = (0..FRAMES)
            .map(|_| match client.reply() {
                Reply::Released { request_id } => request_id,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(released.len() as u64, FRAMES);
        server.wait_metric("locks_held", 0);
    }
    println!("{FRAMES} acquires and {FRAMES} releases in one write each, on 1, 2 and 3 shards");
}

#[test]
fn waiting_request_does_not_block_later_replies() {
    let server = Server::start(Options::shards(2));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("slow", 60);
    let mut client = RawClient::connect(server.address);
    let slow = client.send_acquire("slow", 60, 60);
    let quick = client.send_acquire("quick", 60, 60);
    let reply = client.reply();
    assert!(
        matches!(reply, Reply::Acquired { request_id, .. } if request_id == quick),
        "{reply:?}"
    );
    // Any connection that knows the token can release the lock, including the waiter's.
    let release = client.send_release("slow", token);
    let replies = [client.reply(), client.reply()];
    assert!(
        replies.contains(&Reply::Released {
            request_id: release
        }),
        "{replies:?}"
    );
    assert!(
        replies.iter().any(|reply| matches!(
            reply,
            Reply::Acquired { request_id, token: next } if *request_id == slow && *next > token
        )),
        "{replies:?}"
    );
}

#[test]
fn half_close_cancels_pending_requests() {
    let server = Server::start(Options::shards(2));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("key", 60);
    let mut waiter = RawClient::connect(server.address);
    waiter.send_acquire("key", 60, 60);
    server.wait_metric("waiting", 1);
    waiter.half_close();
    waiter.assert_closed("half-closed waiter");
    server.wait_metric("waiting", 0);
    holder.release_held("key", token);
    holder.hold("key", 60);

    // Half-close right after an acquire: either the grant is delivered or the key ends up free.
    let mut delivered = 0;
    for round in 0..50 {
        let key = format!("last-{round}");
        let mut client = RawClient::connect(server.address);
        client.send_acquire(&key, 0, 250);
        client.half_close();
        match client.try_reply(TIMEOUT) {
            Ok(Reply::Acquired { token, .. }) => {
                delivered += 1;
                holder.release_held(&key, token);
            }
            Ok(other) => panic!("{other:?}"),
            Err(_) => wait_until("the undelivered grant is released", || {
                match holder.acquire(&key, 0, 250) {
                    Reply::Acquired { token, .. } => {
                        holder.release_held(&key, token);
                        true
                    }
                    _ => false,
                }
            }),
        }
    }
    println!("{delivered} of 50 grants were delivered before the half-close");
}
