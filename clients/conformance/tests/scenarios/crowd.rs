//! Many waiters in one client, which is slow or falls behind.

use std::ops::Range;
use std::thread::sleep;

use ticketing_harness::{FaultProxy, RawClient, Signal, millis};
use ticketing_protocol::extension::{ExtReply, Position};

use crate::driver::Driver;
use crate::resume::SEQUENCE;
use crate::script::{Request, Script};
use crate::{block_on, start_server};

const WAITERS: usize = 1_000;
const WAIT_MAX_MS: u64 = 255_000;
/// One callback for each of the waiters takes longer than the runner waits for an event.
const CALLBACK_MS: u64 = 100;

/// Encodes these positions for each request, in descending order.
fn positions(requests: &[Request<'_>], aheads: Range<u32>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for ahead in aheads.rev() {
        for request in requests {
            let reply = ExtReply::Queued {
                request_id: request.id,
                sequence: SEQUENCE,
                position: Position {
                    ahead,
                    wait_ms: None,
                },
            };
            reply.encode(&mut bytes);
        }
    }
    bytes
}

fn timeouts(requests: &[Request<'_>]) -> Vec<u8> {
    Vec::from_iter(requests.iter().flat_map(|request| request.frame(b'T', &[])))
}

#[test]
fn slow_callbacks_delay_no_other_call_and_stop_when_their_acquires_end() {
    let (script, client) = Script::single(false);
    let crowd = client.crowd(WAITERS, CALLBACK_MS, WAIT_MAX_MS, "k");
    let waiters = script.next_many(WAITERS);
    let call = client.without_callback(&["other"]);
    let request = script.next();
    request.send(&positions(&waiters, 0..3));
    request.grant(7, 0);
    let release = client.release(&call.ticket());
    script.confirm_release(&["other"], 7);
    release.expect("released");
    request.send(&timeouts(&waiters));
    crowd.all_end_as("timed_out", WAITERS);
}

#[test]
fn every_waiter_gets_its_newest_position() {
    let (script, client) = Script::single(false);
    let calls = [(); 200].map(|()| client.acquire(&["k"]));
    let waiters = script.next_many(calls.len());
    waiters[0].send(&positions(&waiters, 0..20));
    for call in calls {
        let mut previous = call.queued();
        while previous > 0 {
            let ahead = call.queued();
            assert!(ahead < previous, "{ahead} followed {previous}");
            previous = ahead;
        }
    }
}

#[test]
fn waiter_that_reaches_the_front_does_not_await_the_callbacks_of_those_far_back() {
    let (script, client) = Script::single(false);
    let crowd = client.crowd(WAITERS, CALLBACK_MS, WAIT_MAX_MS, "k");
    let mut waiters = script.next_many(WAITERS);
    let call = client.acquire(&["other"]);
    waiters.push(script.next());
    let mut bytes = positions(&waiters, 500..501);
    bytes.extend(positions(&waiters[WAITERS..], 0..1));
    waiters[0].send(&bytes);
    while call.queued() > 0 {}
    waiters[0].send(&timeouts(&waiters));
    crowd.all_end_as("timed_out", WAITERS);
}

#[test]
fn backlog_of_a_paused_client_is_read_before_its_deadlines_are_judged() {
    const CALLS: usize = 100;
    // As long as a release may take.
    const WAIT_MS: u64 = 5_000;
    let (script, client) = Script::single(false);
    let ticket = script.hold(&client, "held");
    let crowd = client.crowd(CALLS, 1, WAIT_MS, "k");
    let waiters = script.next_many(CALLS);
    let release = client.release(&ticket);
    let request = script.next();
    client.signal(Signal::STOP);
    request.send(&positions(&waiters, 0..600));
    sleep(millis(WAIT_MS + 500));
    client.signal(Signal::CONT);
    // The end of a backlog can be late, because TCP has to retransmit what the full socket dropped.
    sleep(millis(300));
    request.send(&timeouts(&waiters));
    request.reply(b'R', &[]);
    crowd.all_end_as("timed_out", CALLS);
    release.expect("released");
    assert_eq!(script.servers[0].hellos().len(), 2);
}

#[test]
fn waiters_with_slow_callbacks_resume_after_a_lost_connection() {
    let server = start_server();
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("k", 200);
    let proxy = block_on(FaultProxy::to(server.address));
    let client = Driver::single(proxy.address, true);
    let crowd = client.crowd(WAITERS, CALLBACK_MS, WAIT_MAX_MS, "k=shared");
    server.wait_metric("waiting", WAITERS as u64);
    proxy.reset_and_heal();
    // This acquire is newer than the waiters, so it is sent after their resumes.
    client.assert_usable("other");
    server.wait_metric("waiting", WAITERS as u64);
    holder.release_held("k", token);
    crowd.all_end_as("released", WAITERS);
}
