//! Tests that drive one shard through its channels and one client connection.

mod crowds;
mod resume;

use ticketing_protocol::reply::{ErrorCode, Reply};
use ticketing_protocol::request::Request;
use ticketing_raftlog::Term;

use super::fixture::{Fixture, acquire, encode, grant};
use super::*;
use crate::channels::messages::LeaderState::{Elected, Follower, Ready};
use crate::channels::messages::{Forwarded, Routed, ToReplica};
use crate::limits::{PARKED_MS, SHUTDOWN_TIMEOUT, STALLED_WRITE};
use crate::locks::{
    self, Command, KeySet, LockReply, Operation, Origin, ProposalOutcome, Proposer, Scope,
};

/// An encoded key set.
const SET: &[u8] = b"\x02\x01x\x01y";

impl Fixture {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn forward_release(&mut self, arrived_ms: u64, key: &[u8], scope: Scope, token: u64) {
        let (origin, release) = (self.client.origin(0, 8), Operation::Release { token });
        let request = locks::Request::new(origin, arrived_ms, 0, key, release);
        let mut batch = Forwarded::default();
        batch.push(Routed::Request(&mut request.with_scope(scope)));
        self.handle(Event::Message(Message::Shard(ToShard::Forwarded(0, batch))));
    }

    fn drained(&mut self) -> bool {
        matches!(self.tick()[..], [ToReplica::Drained])
    }

    fn actions(&mut self) -> Vec<Action> {
        std::iter::from_fn(|| self.shard.poll_action()).collect()
    }

    /// Checks that the turn produces exactly these replies, and no message for the replica.
    #[track_caller]
    fn expect(&mut self, replies: &[Reply]) {
        let (messages, mut bytes) = (self.tick(), Vec::new());
        assert!(messages.is_empty(), "{messages:?}");
        replies.iter().for_each(|reply| reply.encode(&mut bytes));
        assert_eq!(self.shard.output(self.client), bytes);
        self.handle(Event::Written(self.client, bytes.len()));
    }
}

fn release(request_id: u64, key: &[u8], token: u64) -> Request<'_> {
    Request::Release {
        request_id,
        token,
        key,
    }
}

fn moved(request_id: u64) -> Reply {
    let slot = 1;
    Reply::Moved { request_id, slot }
}

fn error(request_id: u64, code: ErrorCode) -> Reply {
    Reply::Error { request_id, code }
}

#[test]
fn lease_starts_when_its_message_is_received() {
    let mut f = Fixture::new();
    f.now_ms = 40;
    f.commit(&encode(grant(b"c")), Proposer::Foreign);
    let held = f.shard.table().locks(50).map(|lock| lock.held_for_ms);
    assert_eq!(Vec::from_iter(held), [50, 50, 10]);
}

#[test]
fn frames_may_be_split_anywhere() {
    let (mut f, mut bytes) = (Fixture::new(), Vec::new());
    (1..=3).for_each(|id| release(id, b"free", 1).encode(&mut bytes));
    for size in 1..=bytes.len() {
        for chunk in bytes.chunks(size) {
            f.handle(Event::Bytes(f.client, chunk));
        }
        f.expect(&[1, 2, 3].map(|request_id| Reply::NotFound { request_id }));
    }
}

#[test]
fn a_reservation_waits_for_earlier_proposals_but_not_for_later_ones() {
    let mut f = Fixture::new();
    while f
        .shard
        .setup
        .to_replica
        .try_send(ToReplica::Drained)
        .is_ok()
    {}
    let propose = |f: &mut Fixture| {
        let proposals = &mut f.shard.outputs.proposals;
        let batches = proposals.batches.len();
        while proposals.batches.len() == batches {
            proposals.push(&[grant(b"c")]);
        }
    };
    let turn = |f: &mut Fixture| {
        f.shard.tick(0);
        match f.shard.next_message() {
            Some(Message::Shard(ToShard::SetMessages(_, messages))) => messages,
            _ => Vec::new(),
        }
    };
    let reserved = SetMessage::Reserved(Reservation {
        home: 0,
        set: Default::default(),
        key_index: 1,
    });
    let removing = SetMessage::Removing {
        term: 1,
        key_hash: 0,
        token: 1,
    };
    propose(&mut f);
    propose(&mut f);
    f.shard
        .outputs
        .set_messages
        .extend([(0, removing), (0, reserved.clone())]);
    assert_eq!(turn(&mut f), []);
    // The replica takes one batch per turn, and the shard adds one, so the backlog never ends.
    for expected in [vec![], vec![reserved], vec![]] {
        f.replica.try_recv().unwrap();
        propose(&mut f);
        assert_eq!(turn(&mut f), expected);
    }
}

#[test]
fn handoffs_are_sent_before_other_grants_and_releases() {
    let mut f = Fixture::new();
    f.request(acquire(7, b"a"));
    f.expect(&[]);
    f.now_ms = 10;
    f.request(acquire(8, b"c"));
    f.request(release(9, b"a", 1));
    f.tick();
    let (key, token) = (b"a", 1);
    for command in [grant(b"c"), Command::Release { key, token }, grant(key)] {
        f.commit(&encode(command), Proposer::Own);
    }
    let acquired = |request_id, token| Reply::Acquired { request_id, token };
    let released = Reply::Released { request_id: 9 };
    f.expect(&[acquired(7, 5), acquired(8, 3), released]);
}

#[test]
fn stalled_connection_is_closed_and_its_unwritten_grant_released() {
    let mut f = Fixture::with(|limits| limits.output_bytes = 1);
    for (request_id, key) in [(7, b"c"), (8, b"d")] {
        f.request(acquire(request_id, key));
        f.proposal();
        f.commit(&encode(grant(key)), Proposer::Own);
    }
    f.tick();
    assert_eq!(f.actions(), [Action::Write(f.client); 2]);
    f.handle(Event::Written(f.client, f.shard.output(f.client).len() - 1));
    assert!(!f.shard.may_read(f.client));
    f.now_ms = millis(STALLED_WRITE);
    assert_eq!(f.shard.next_deadline_ms(), Some(f.now_ms));
    f.tick();
    assert_eq!(f.actions(), [Action::Close(f.client)]);
    f.handle(Event::Closed(f.client));
    let (key, token) = (b"d", 4);
    assert_eq!(f.proposal(), encode(Command::Release { key, token }));
}

#[test]
fn congestion_pauses_all_reading_and_resumes_it_in_order() {
    let mut f = Fixture::with(|limits| {
        (
            limits.read_bytes_per_turn,
            limits.releases_waiting,
            limits.window_keys,
        ) = (1, 1, 1)
    });
    let [first, second] = [(); 2].map(|()| {
        assert!(f.shard.admit_connection());
        f.shard.connect(0, None, Login::default())
    });
    f.request(acquire(7, b"a"));
    assert!(!f.shard.may_read(second) && !f.shard.may_read(first));
    f.tick();
    assert_eq!(f.actions(), [second, first].map(Action::ResumeReading));
    // `second` uses up the turn, so `first` must come before it in the next one.
    assert!(f.shard.may_read(second));
    f.client = second;
    f.request(release(8, b"b", 2));
    f.request(release(9, b"b", 2));
    assert!(!f.shard.may_read(second) && !f.shard.may_read(first));
    let proposal = f.proposal();
    assert_eq!(f.actions(), [], "the duplicate release is still waiting");
    f.commit(&proposal, Proposer::Own);
    f.tick();
    assert_eq!(f.actions()[1..], [first, second].map(Action::ResumeReading));
}

#[test]
fn unread_replies_are_bounded_across_connections() {
    let mut f = Fixture::with(|limits| limits.output_bytes_total = 100);
    let mut is_closed_after = |releases: u64| {
        assert!(f.shard.admit_connection());
        f.client = f.shard.connect(0, None, Login::default());
        (1..=releases).for_each(|id| f.request(release(id, b"free", 1)));
        f.tick();
        f.handle(Event::Written(f.client, 0));
        f.actions().contains(&Action::Close(f.client))
    };
    assert_eq!([8, 8, 1].map(&mut is_closed_after), [false, true, false]);
}

#[test]
fn closed_connections_waiters_are_removed_in_slices_within_a_bounded_backlog() {
    let mut f = Fixture::with(|_| {});
    f.shard.setup.table.waiters_per_slice = 2;
    (1..=9).for_each(|id| f.request(acquire(id, b"a")));
    f.handle(Event::Closed(f.client));
    for waiting in [7, 5] {
        f.tick();
        assert_eq!(f.shard.table().stats().waiting, waiting);
    }
    f.shard.setup.table.waiters_total = 1;
    f.tick();
    assert_eq!(f.shard.table().stats().waiting, 2);
}

#[test]
fn undeliverable_reply_on_a_follower_schedules_a_release() {
    let mut f = Fixture::new();
    f.request(acquire(7, b"c"));
    let grant = f.proposal();
    f.lead(Follower(Some(1)));
    f.commit(&grant, Proposer::Own);
    f.handle(Event::Closed(f.client));
    f.tick();
    assert_eq!(f.shard.next_deadline_ms(), Some(0));
    assert!(matches!(f.tick()[..], [ToReplica::Orphan { token: 3, .. }]));
}

#[test]
fn parking_is_bounded_and_does_not_bypass_a_full_disk() {
    let mut f = Fixture::with(|limits| limits.parked = 1);
    f.lead(Elected);
    f.request(acquire(7, b"c"));
    f.request(acquire(8, b"c"));
    f.expect(&[error(8, ErrorCode::NoLeader)]);
    f.shard.setup.flags.set_log_refusal(Some(Refusal::DiskFull));
    f.lead(Ready(Term(2)));
    f.expect(&[Reply::Busy { request_id: 7 }]);
}

#[test]
fn parked_requests_time_out_in_arrival_order() {
    let mut f = Fixture::new();
    f.lead(Elected);
    f.now_ms = 200;
    f.request(acquire(7, b"c"));
    let (arrived_ms, token) = (5, 1);
    f.forward_release(arrived_ms, b"a", Scope::Key, token);
    assert_eq!(f.shard.next_deadline_ms(), Some(arrived_ms + PARKED_MS));
}

#[test]
fn releases_get_definite_replies_after_a_transfer() {
    let mut f = Fixture::new();
    f.commit(&encode(grant(b"c")), Proposer::Foreign);
    f.request(release(6, b"a", 1));
    let appended = f.proposal();
    f.request(release(7, b"b", 2));
    let (commands, outcome) = (vec![f.proposal()], ProposalOutcome::Dropped);
    // A duplicate, and a release that has not left the shard.
    f.request(release(8, b"b", 2));
    f.request(release(9, b"c", 3));
    f.send(FromReplica::Transferred);
    f.lead(Follower(Some(1)));
    f.expect(&[moved(8), moved(9)]);
    f.send(FromReplica::Dropped { commands, outcome });
    f.commit(&appended, Proposer::Own);
    f.expect(&[moved(7), Reply::Released { request_id: 6 }]);
    assert_eq!(f.shard.next_deadline_ms(), None, "no grant is orphaned");
    // The next step-down is unplanned.
    f.lead(Ready(Term(3)));
    f.request(release(7, b"b", 2));
    f.proposal();
    f.lead(Follower(None));
    f.expect(&[Reply::Indeterminate { request_id: 7 }]);
}

#[test]
fn set_release_is_redirected_after_a_transfer() {
    let mut f = Fixture::new();
    let (keys, lease_ms) = (KeySet::parse(SET).unwrap(), 60_000);
    f.commit(
        &encode(Command::GrantSet {
            keys,
            lease_ms,
            attempt: None,
            modes: Default::default(),
            credential: 0,
        }),
        Proposer::Foreign,
    );
    let (arrived_ms, token) = (0, 3);
    f.forward_release(arrived_ms, SET, Scope::Set, token);
    f.send(FromReplica::Transferred);
    f.lead(Follower(Some(1)));
    let out = f.shard.table_outputs();
    assert!(matches!(out.replies[..], [(_, LockReply::NotActive)]));
    assert_eq!(out.orphans, []);
}

#[test]
fn shutdown_proposes_releases_only_between_transfer_attempts() {
    let mut f = Fixture::new();
    f.shard.setup.flags.request_shutdown();
    assert!(f.drained());
    f.request(acquire(6, b"c"));
    f.request(release(7, b"a", 1));
    f.expect(&[]);
    f.send(FromReplica::TransferFailed);
    let proposal = f.proposal();
    f.send(FromReplica::RetryTransfer);
    // Draining waits for the release in flight, but not for this new one.
    f.request(release(8, b"b", 2));
    f.expect(&[]);
    f.commit(&proposal, Proposer::Own);
    assert!(f.drained());
    f.expect(&[Reply::Released { request_id: 7 }]);
    // The transfer's target has started its election but has not won yet.
    f.lead(Follower(None));
    f.expect(&[]);
    f.lead(Follower(Some(1)));
    f.expect(&[moved(6), moved(8)]);
}

#[test]
fn rejects_parked_requests_before_the_shutdown_deadline() {
    let mut f = Fixture::new();
    f.shard.setup.flags.request_shutdown();
    assert!(f.drained());
    f.now_ms = millis(SHUTDOWN_TIMEOUT) - 200;
    f.request(release(7, b"a", 1));
    f.expect(&[]);
    f.now_ms += 150;
    f.expect(&[error(7, ErrorCode::NotActive)]);
    f.request(release(8, b"a", 1));
    f.expect(&[error(8, ErrorCode::NotActive)]);
    f.now_ms += 50;
    assert!(matches!(f.tick()[..], [ToReplica::Idle { active: false }]));
    assert_eq!(f.actions().last(), Some(&Action::Close(f.client)));
}

/// The replica informs the shards one by one, so the owner of a key can hear of a new leader first.
#[test]
fn redirects_do_not_depend_on_what_the_connections_shard_knows() {
    let (mut owner, mut f) = (Fixture::new(), Fixture::new());
    let (to_other, from_owner) = crate::channels::channel(1, &crate::channels::Doorbell::new());
    owner.shard.setup.to_shards.push(to_other);
    owner.shard.to_shards.push(Default::default());
    owner.lead(LeaderState::Follower(Some(2)));
    f.request(acquire(7, b"a"));
    f.tick();

    let refusal = (f.client.origin(1, 7), locks::LockReply::NotActive);
    owner.shard.outputs.replies.push(refusal);
    owner.tick();
    f.handle(Event::Message(Message::Shard(
        from_owner.try_recv().expect("a reply"),
    )));
    f.expect(&[Reply::Moved {
        request_id: 7,
        slot: 2,
    }]);
}

#[test]
fn a_full_window_interrupts_a_read_and_keeps_its_order() {
    let mut f = Fixture::with(|limits| limits.window_keys = 2);
    let mut bytes = Vec::new();
    (1..=5).for_each(|id| acquire(id, b"a").encode(&mut bytes));
    f.handle(Event::Bytes(f.client, &bytes));
    for waiting in [2, 4, 5] {
        assert!(!f.shard.may_read(f.client));
        f.tick();
        let waiters = f.shard.table().waiters(f.shard.hash(b"a"), b"a");
        assert!(
            waiters
                .map(|it| it.0)
                .eq((1..=waiting).map(|id| f.client.origin(0, id)))
        );
    }
    assert!(f.shard.may_read(f.client));
}

#[test]
fn position_updates_wait_for_a_stalled_shard() {
    use crate::locks::{Attempt, ClientId, Operation, Owner, Waiter};
    let mut f = Fixture::with(|_| {});
    f.request(acquire(1, b"a"));
    let owner = Owner {
        client: ClientId([1; 16]),
        acquire_id: 1,
    };
    let attempt = Attempt::new(owner, std::num::NonZeroU32::MIN, None);
    let waiter = Waiter::Owned {
        attempt,
        sequence: None,
        wait_ms: 60_000,
    };
    let (origin, operation) = (
        f.client.origin(0, 2),
        Operation::Acquire { waiter, lease_s: 1 },
    );
    let mut request = crate::locks::Request::new(origin, 0, f.shard.hash(b"a"), b"a", operation);
    request.sharing.watches_position = true;
    f.shard.on_request(f.client, 2, &mut request);
    f.shard.disconnect(f.client.origin(0, 1));
    f.tick();
    let before = f.shard.output(f.client).len();
    for (uncredited, is_updated) in [(usize::MAX, false), (0, true)] {
        f.shard.to_shards[0].used.messages = uncredited;
        f.now_ms += 1_000;
        f.tick();
        assert_eq!(f.shard.output(f.client).len() > before, is_updated);
    }
}
