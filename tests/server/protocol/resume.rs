//! The resume extension on the real binary.

use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::extension::{ClientId, ExtAcquire, ExtReply, ExtRequest, Sequence, Target};

fn server() -> Server {
    Server::start(Options::shards(2).limits("client_silence_ms = 60000"))
}

fn connect(server: &Server, id: u8) -> (RawClient, u64) {
    let mut client = RawClient::connect(server.address);
    let term = client.hello(ClientId([id; 16]), &format!("buyer-{id}"));
    (client, term)
}

fn attempt(id: u64, attempt: u32, sequence: Option<Sequence>) -> ExtRequest<'static> {
    ExtRequest::Acquire(ExtAcquire {
        request_id: id,
        acquire_id: id,
        name: None,
        attempt,
        sequence,
        wait_ms: 255_000,
        lease_s: 250,
        target: Target::Key(b"seat"),
        sharing: Default::default(),
    })
}

fn token(client: &mut RawClient) -> u64 {
    match client.ext_reply() {
        ExtReply::Acquired { token, .. } => token,
        other => panic!("expected a grant, got {other:?}"),
    }
}

fn sequence(client: &mut RawClient) -> Sequence {
    match client.ext_reply() {
        ExtReply::Queued { sequence, .. } => sequence,
        other => panic!("expected Queued, got {other:?}"),
    }
}

#[test]
fn holder_and_ten_thousand_waiters_resume_after_a_crash() {
    let mut server = server();
    let ((mut holder, old_term), (mut waiters, _)) = (connect(&server, 1), connect(&server, 2));
    holder.send_ext([attempt(1, 1, None)]);
    let old_token = token(&mut holder);
    let mut resumes = Vec::new();
    for ids in Vec::from_iter(1..=10_000).chunks(1_000) {
        waiters.send_ext(ids.iter().map(|&id| attempt(id, 1, None)));
        resumes.extend(
            ids.iter()
                .map(|&id| attempt(id, 2, Some(sequence(&mut waiters)))),
        );
    }
    server.kill();
    server.restart();

    let ((mut holder, term), (mut waiters, _)) = (connect(&server, 1), connect(&server, 2));
    assert!(term > old_term);
    waiters.send_ext(resumes.iter().rev().copied());
    for _ in &resumes {
        assert_eq!(sequence(&mut waiters).term, old_term);
    }
    holder.send_ext([attempt(1, 2, None)]);
    assert!(token(&mut holder) > old_token);
    holder.send_ext([ExtRequest::Cancel {
        request_id: 2,
        acquire_id: 1,
        key: b"seat",
        named: None,
    }]);
    assert_eq!(holder.ext_reply(), ExtReply::Cancelled { request_id: 2 });
    assert!(matches!(
        waiters.ext_reply(),
        ExtReply::Acquired { request_id: 1, .. }
    ));
    assert_eq!(
        ["resumes", "cancels"].map(|name| server.metric(name)),
        [10_001, 1]
    );
    let owner = format!("owner={}/1 attempt=2", ClientId([2; 16]));
    assert!(server.kill_and_dump_log().contains(&owner));
}

#[test]
fn locks_names_a_dead_holder_and_its_waiters() {
    let server = server();
    let [mut holder, mut waiter] = [1, 2].map(|id| connect(&server, id).0);
    holder.send_ext([attempt(1, 1, None)]);
    token(&mut holder);
    waiter.send_ext([attempt(1, 1, None)]);
    sequence(&mut waiter);
    holder.send_ext([attempt(2, 0, None)]);
    holder.assert_closed("attempt 0 is malformed");
    server.wait_metric("connections", 1);
    let args = [
        "locks",
        "--key",
        "seat",
        "--admin",
        &server.admin.to_string(),
    ];
    let text = stdout_of(ticketing().args(args)).expect("list locks");
    assert!(text.contains("buyer-1 at 127."), "{text}");
    assert!(
        text.contains("(disconnected)\nwaiter 1 of 1: buyer-2 at 127."),
        "{text}"
    );
}
