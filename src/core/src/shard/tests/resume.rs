//! Tests of the resume extension.

use ticketing_protocol::extension::ExtReply::{Acquired, Cancelled, Queued, Stale, V3};
use ticketing_protocol::extension::{
    ClientId, ExtAcquire, ExtReply, ExtRequest, MaxHolders, ParsedExtReply, Sequence, Target,
    parse_ext_reply,
};

use super::*;
use crate::limits::{LOST_STATE_MS, PROPOSALS_BLOCKED_MS};
use crate::locks::Proposer;

impl Fixture {
    /// Sends Hello after the first grace period.
    pub(super) fn extended(mut self) -> Self {
        self.now_ms = 1_000;
        self.frame(hello(1));
        self.replies();
        self
    }

    pub(super) fn frame(&mut self, request: ExtRequest<'_>) {
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        self.handle(Event::Bytes(self.client, &bytes));
    }

    /// Sends an attempt whose request ID is `10 * acquire_id + attempt`.
    pub(super) fn attempt(
        &mut self,
        key: &[u8],
        acquire_id: u64,
        attempt: u32,
        arrival: Option<u64>,
    ) {
        self.attempt_on(Target::Key(key), acquire_id, attempt, arrival);
    }

    fn attempt_on(
        &mut self,
        target: Target<'_>,
        acquire_id: u64,
        attempt: u32,
        arrival: Option<u64>,
    ) {
        self.frame(ExtRequest::Acquire(acquire_of(
            target, acquire_id, attempt, arrival,
        )));
    }

    fn cancel(&mut self, key: &[u8], acquire_id: u64) {
        self.frame(ExtRequest::Cancel {
            request_id: 9,
            acquire_id,
            key,
            named: None,
        });
    }

    fn read_index(&mut self, is_leader: bool) {
        let [ToReplica::ReadIndex { request, .. }] = self.tick()[..] else {
            panic!("expected ReadIndex");
        };
        assert!(!self.replies().contains(&Cancelled { request_id: 9 }));
        self.send(FromReplica::ReadIndexResult { request, is_leader });
    }

    pub(super) fn commit_proposals(&mut self) {
        for message in self.tick() {
            if let ToReplica::Proposals { proposals, .. } = message {
                proposals
                    .payloads()
                    .for_each(|payload| self.commit(payload, Proposer::Own));
            }
        }
    }

    pub(super) fn replies(&mut self) -> Vec<ExtReply> {
        self.shard.tick(self.now_ms * 1_000);
        let (mut replies, mut at) = (Vec::new(), 0);
        while let ParsedExtReply::Frame { reply, consumed } =
            parse_ext_reply(&self.shard.output(self.client)[at..])
        {
            replies.push(reply);
            at += consumed;
        }
        self.handle(Event::Written(self.client, at));
        replies
    }

    /// Lets a proposal find the replica's channel full, for longer than the limit.
    fn block_proposals(&mut self) {
        while self
            .shard
            .setup
            .to_replica
            .try_send(ToReplica::Drained)
            .is_ok()
        {}
        self.attempt(b"blocked", 99, 1, None);
        self.replies();
        self.now_ms += u64::from(PROPOSALS_BLOCKED_MS);
    }

    fn is_closed(&mut self) -> bool {
        self.replies();
        self.actions().contains(&Action::Close(self.client))
    }
}

pub(super) fn acquire_of(
    target: Target<'_>,
    acquire_id: u64,
    attempt: u32,
    arrival: Option<u64>,
) -> ExtAcquire<'_> {
    ExtAcquire {
        name: None,
        request_id: 10 * acquire_id + u64::from(attempt),
        acquire_id,
        attempt,
        sequence: arrival.map(|arrival| Sequence { term: 1, arrival }),
        wait_ms: 1_500,
        lease_s: 60,
        target,
        sharing: Default::default(),
    }
}

fn hello(client: u8) -> ExtRequest<'static> {
    ExtRequest::Hello {
        version: 1,
        client_id: ClientId([client; 16]),
        name: "buyer",
    }
}

fn queued(request_id: u64, term: u64, arrival: u64, ahead: u32) -> ExtReply {
    Queued {
        request_id,
        sequence: Sequence { term, arrival },
        position: crate::locks::Position {
            ahead,
            wait_ms: None,
        },
    }
}

fn acquired(request_id: u64, token: u64, queued_ms: u32) -> ExtReply {
    Acquired {
        request_id,
        token,
        queued_ms,
    }
}

#[test]
fn hello_and_leader_notices_carry_the_term() {
    let (mut f, slot) = (Fixture::new(), 2);
    f.send(FromReplica::LeaderReady {
        term: Term(4),
        slot,
    });
    f.frame(hello(1));
    f.send(FromReplica::LeaderReady {
        term: Term(5),
        slot,
    });
    assert_eq!(
        f.replies(),
        [
            V3(Reply::Leader { slot }),
            ExtReply::Hello {
                version: 1,
                term: 4,
                slot
            },
            ExtReply::Leader { term: 5, slot }
        ]
    );
}

#[test]
fn extension_needs_hello_as_the_first_frame() {
    let v3 = ExtRequest::V3(release(1, b"free", 1));
    for frames in [
        &[ExtRequest::Ping][..],
        &[v3, hello(1)],
        &[hello(1), hello(2)],
    ] {
        let mut f = Fixture::new();
        for frame in frames {
            assert!(!f.is_closed());
            f.frame(*frame);
        }
        assert!(f.is_closed(), "{frames:?}");
    }
}

#[test]
fn queued_time_counts_from_the_latest_attempt_to_the_proposal() {
    let mut f = Fixture::new().extended();
    f.attempt(b"a", 1, 1, None);
    f.now_ms += 700;
    f.attempt(b"a", 1, 2, None);
    assert_eq!(
        f.replies(),
        [
            queued(11, 1, 1, 0),
            Stale { request_id: 11 },
            queued(12, 1, 1, 0)
        ]
    );
    f.now_ms += 1_499;
    f.request(release(7, b"a", 1));
    f.now_ms += 100;
    f.commit_proposals();
    assert_eq!(f.replies()[0], acquired(12, 4, 1_498));
}

#[test]
fn grace_period_restores_the_order_of_a_long_queue() {
    const WAITERS: u64 = 10_000;
    let mut f = Fixture::with(|limits| limits.parked = 1).extended();
    f.lead(Elected);
    f.attempt(b"a", WAITERS + 1, 1, None);
    (1..=WAITERS)
        .rev()
        .filter(|id| id % 2 == 1)
        .for_each(|id| f.attempt(b"a", id, 2, Some(id)));
    f.lead(Ready(Term(2)));
    f.request(release(7, b"a", 1));
    f.commit_proposals();
    f.expect(&[Reply::Released { request_id: 7 }]);
    f.now_ms += 50;
    assert_eq!(f.shard.next_deadline_ms(), Some(f.now_ms));
    f.commit_proposals();
    assert_eq!(f.replies().last(), Some(&acquired(12, 4, 49)));
    // The other half resumes late.
    (2..=WAITERS)
        .step_by(2)
        .for_each(|id| f.attempt(b"a", id, 2, Some(id)));
    assert_eq!(f.replies()[..2], [queued(22, 1, 2, 0), queued(42, 1, 4, 2)]);
    assert_eq!(f.shard.setup.counters.late_resumes.get(), WAITERS / 2);
    let queue = f
        .shard
        .table()
        .waiters(key_hash(0, b"a"), b"a")
        .filter_map(|(_, owner)| owner);
    assert!(queue.map(|owner| owner.acquire_id).eq(2..=WAITERS + 1));
}

#[test]
fn parked_resumes_are_bounded_and_can_end_early() {
    let mut f =
        Fixture::with(|limits| (limits.parked, limits.resume_grace_ms) = (1, 3_000)).extended();
    f.shard.setup.table.waiters_total = 2;
    f.lead(Ready(Term(2)));
    (1..=3).for_each(|id| f.attempt(b"c", id, 2, Some(id)));
    f.cancel(b"c", 1);
    assert_eq!(
        f.replies(),
        [V3(error(32, ErrorCode::NoLeader)), Stale { request_id: 12 }]
    );
    f.read_index(true);
    assert_eq!(f.replies(), [Cancelled { request_id: 9 }]);
    f.now_ms += 2_500;
    f.attempt(b"c", 4, 1, None);
    f.expect(&[Reply::TimedOut { request_id: 22 }]);
    f.lead(Follower(Some(1)));
    f.expect(&[moved(41)]);
}

#[test]
fn cancel_waits_for_read_index_and_the_release() {
    for in_flight in [false, true] {
        let mut f = Fixture::new().extended();
        f.attempt(b"c", 1, 1, None);
        let grant = f.proposal();
        if !in_flight {
            f.commit(&grant, Proposer::Own);
        }
        f.cancel(b"c", 1);
        f.read_index(true);
        if in_flight {
            f.expect(&[]);
            f.commit(&grant, Proposer::Own);
        }
        let release = f.proposal();
        assert_eq!(
            release,
            encode(Command::Release {
                key: b"c",
                token: 3
            })
        );
        f.expect(&[]);
        f.commit(&release, Proposer::Own);
        assert_eq!(f.replies(), [Cancelled { request_id: 9 }]);
        f.cancel(b"c", 1);
        f.read_index(false);
        f.expect(&[error(9, ErrorCode::NoLeader)]);
    }
}

#[test]
fn wait_that_ends_during_the_grace_period_gets_a_free_key() {
    let mut f = Fixture::with(|limits| limits.resume_grace_ms = 2_000).extended();
    f.lead(Ready(Term(2)));
    f.attempt(b"c", 1, 1, None);
    f.now_ms += 1_500;
    f.expect(&[]);
    f.now_ms += 500;
    f.commit_proposals();
    assert_eq!(f.replies(), [acquired(11, 3, 1_999)]);
}

#[test]
fn cancel_ends_a_parked_acquire_only_if_it_names_its_key() {
    for (key, replies) in [(b"c", 1), (b"a", 0)] {
        let mut f = Fixture::new().extended();
        f.lead(Ready(Term(2)));
        f.attempt(b"c", 1, 1, None);
        f.cancel(key, 1);
        assert_eq!(f.replies().len(), replies);
    }
}

#[test]
fn full_disk_refuses_new_acquires_but_not_resumed_waiters() {
    let mut f = Fixture::new().extended();
    f.attempt(b"a", 1, 1, None);
    f.replies();
    f.shard.setup.flags.set_log_refusal(Some(Refusal::DiskFull));
    f.attempt(b"a", 2, 1, None);
    f.expect(&[Reply::Busy { request_id: 21 }]);
    f.attempt(b"a", 1, 2, Some(1));
    assert_eq!(f.replies().last(), Some(&queued(12, 1, 1, 0)));
}

#[test]
fn a_made_up_sequence_number_buys_no_admission() {
    for mut f in [overloaded(), Fixture::new().extended()] {
        let is_shedding = f.shard.table().stats().grants > 2;
        f.shard
            .setup
            .flags
            .set_log_refusal((!is_shedding).then_some(Refusal::DiskFull));
        (100..120).for_each(|acquire_id| f.attempt(b"a", acquire_id, 2, Some(1)));
        assert!(f.replies().contains(&V3(Reply::Busy { request_id: 1_192 })));
    }
}

#[test]
fn exemptions_cover_only_the_waiters_that_were_displaced() {
    let mut f = Fixture::new().extended();
    f.shard.setup.table.waiters_total = 3;
    f.attempt(b"a", 1, 1, None);
    f.handle(Event::Closed(f.client));
    assert!(f.shard.admit_connection());
    f.client = f.shard.connect(0, None, Login::default());
    f.frame(hello(1));
    f.shard.setup.flags.set_log_refusal(Some(Refusal::DiskFull));
    let admitted = |f: &mut Fixture, first: u64| {
        (first..first + 5).for_each(|id| f.attempt(b"a", id, 2, Some(1)));
        f.now_ms += 100;
        f.replies()
            .iter()
            .filter(|it| matches!(it, Queued { .. }))
            .count()
    };
    assert_eq!(admitted(&mut f, 1), 1);
    for (term, delay_ms, expected) in [(2, 0, 3), (3, 6_000, 0)] {
        f.lead(Follower(None));
        f.lead(Ready(Term(term)));
        f.now_ms += delay_ms;
        assert_eq!(admitted(&mut f, 10 * term), expected);
    }
    // Later disconnects do not prolong the allowance for a leader change.
    f.lead(Follower(None));
    f.lead(Ready(Term(4)));
    for _ in 0..2 {
        f.now_ms += 4_000;
        f.replies();
        f.shard.expect_resumes(1);
    }
    assert_eq!(admitted(&mut f, 50), 2);
}

#[test]
fn a_holder_cannot_keep_writing_to_a_full_disk_by_resuming() {
    let mut f = Fixture::new().extended();
    for attempt in 1..=2 {
        f.attempt(b"c", 1, attempt, None);
        f.commit_proposals();
        assert!(matches!(f.replies()[..], [Acquired { .. }]));
        f.shard.setup.flags.set_log_refusal(Some(Refusal::DiskFull));
    }
    f.attempt(b"c", 1, 3, None);
    f.expect(&[Reply::Busy { request_id: 13 }]);
}

#[test]
fn a_resume_must_repeat_its_keys_modes_and_lease() {
    let set = |bytes| Target::Set(ticketing_protocol::KeySetRef::parse(bytes).unwrap());
    let cases = [
        // Free keys, then held ones.
        (Target::Key(b"x"), set(SET)),
        (set(SET), Target::Key(b"x")),
        (set(SET), set(b"\x02\x01x\x01z")),
        (Target::Key(b"a"), set(b"\x02\x01a\x01x")),
        (set(b"\x02\x01a\x01x"), Target::Key(b"a")),
    ];
    for ((target, other_keys), is_committed) in
        cases.into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let last_key = usize::from(matches!(target, Target::Set(_)));
        let mut first = acquire_of(target, 1, 1, None);
        first.sharing.modes.0[last_key] = MaxHolders::SHARED;
        let resume = ExtAcquire {
            name: None,
            request_id: 12,
            attempt: 2,
            ..first
        };
        let mut f = Fixture::new().extended();
        f.frame(ExtRequest::Acquire(first));
        if is_committed {
            f.commit_proposals();
        }
        f.replies();
        let sharing = Default::default();
        for changed in [
            ExtAcquire { sharing, ..resume },
            ExtAcquire {
                lease_s: 61,
                ..resume
            },
            ExtAcquire {
                target: other_keys,
                sharing,
                ..resume
            },
        ] {
            f.frame(ExtRequest::Acquire(changed));
            assert_eq!(f.replies(), [Stale { request_id: 12 }], "{changed:?}");
        }
        f.frame(ExtRequest::Acquire(resume));
        assert!(
            !f.replies().contains(&Stale { request_id: 12 }),
            "{resume:?}"
        );
    }
}

#[test]
fn one_read_index_confirms_all_earlier_cancels() {
    let mut f = Fixture::new().extended();
    for request_id in 100..5_100 {
        f.frame(ExtRequest::Cancel {
            request_id,
            acquire_id: request_id,
            key: b"c",
            named: None,
        });
    }
    let [ToReplica::ReadIndex { request, .. }] = f.tick()[..] else {
        panic!("expected one ReadIndex");
    };
    f.cancel(b"c", 1);
    f.expect(&[]);
    f.send(FromReplica::ReadIndexResult {
        request,
        is_leader: true,
    });
    assert_eq!(f.replies().len(), 5_000);
    f.read_index(true);
    assert_eq!(f.replies(), [Cancelled { request_id: 9 }]);
}

#[test]
fn silence_drops_waiters_but_not_delivered_grants() {
    let mut f = Fixture::with(|limits| limits.silence_ms = 1_000).extended();
    f.attempt(b"c", 1, 1, None);
    f.commit_proposals();
    f.replies();
    f.now_ms += 5_000;
    assert!(!f.is_closed(), "an idle connection needs no heartbeats");
    f.attempt(b"c", 2, 1, None);
    f.now_ms += 400;
    f.frame(ExtRequest::Ping);
    assert!(f.replies().contains(&ExtReply::Pong));
    f.now_ms += 999;
    assert!(!f.is_closed());
    f.now_ms += 1;
    assert_eq!(f.shard.next_deadline_ms(), Some(f.now_ms));
    assert!(f.is_closed());
    f.handle(Event::Closed(f.client));
    f.expect(&[]);
    assert_eq!(f.shard.table().stats().waiting, 0);
}

#[test]
fn resumes_from_before_a_loss_of_state_are_indeterminate() {
    let mut f = Fixture::new().extended();
    f.shard.setup.start = Start::LostState;
    f.attempt(b"a", 1, 2, None);
    f.expect(&[Reply::Indeterminate { request_id: 12 }]);
    f.attempt(b"a", 2, 1, None);
    f.attempt(b"a", 2, 2, Some(1));
    assert_eq!(f.replies().last(), Some(&queued(22, 1, 1, 0)));
    f.now_ms = LOST_STATE_MS;
    f.attempt(b"b", 3, 2, None);
    assert_eq!(f.replies()[0], queued(32, 1, 2, 0));
}

#[test]
fn only_recently_departed_clients_are_remembered() {
    let mut f = Fixture::with(|limits| limits.departed_clients = 1).extended();
    for client in [2, 1, 3] {
        assert!(f.shard.admit_connection());
        f.client = f.shard.connect(0, None, Login::default());
        f.frame(hello(client));
        f.handle(Event::Closed(f.client));
    }
    let connected = |id| {
        f.shard
            .clients
            .status(ClientId([id; 16]).to_string())?
            .connected
    };
    assert_eq!([1, 2, 3].map(connected), [Some(true), None, Some(false)]);
}

/// Acquires a few free keys per round, with commits that take longer each time.
pub(super) fn overloaded() -> Fixture {
    let mut f = Fixture::with(|limits| limits.light_load_acquires = 2).extended();
    for (round, commit_ms) in (1..).zip([1, 200, 400, 800]) {
        for acquire_id in 10 * round..10 * round + 8 {
            f.attempt(format!("k{acquire_id}").as_bytes(), acquire_id, 1, None);
        }
        f.now_ms += commit_ms - 1;
        // The load has not ended when the round does.
        f.attempt(format!("late{round}").as_bytes(), 10 * round + 8, 1, None);
        f.now_ms += 1;
        f.commit_proposals();
        f.replies();
    }
    f
}

#[test]
fn overload_sheds_only_new_acquires() {
    let mut f = overloaded();
    (100..108).for_each(|acquire_id| f.attempt(b"a", acquire_id, 1, None));
    let busy = V3(Reply::Busy { request_id: 1_071 });
    assert!(f.replies().contains(&busy));
    let shed = f.shard.setup.counters.refusals(Refusal::Shed).get();

    f.attempt(b"a", 100, 2, Some(1));
    assert!(matches!(f.replies()[..], [Stale { .. }, Queued { .. }]));
    f.cancel(b"a", 100);
    f.read_index(true);
    assert!(f.replies().contains(&Cancelled { request_id: 9 }));
    let (request_id, token, key) = (8, 2, b"b");
    f.request(Request::Release {
        request_id,
        token,
        key,
    });
    f.commit_proposals();
    assert_eq!(f.replies(), [V3(Reply::Released { request_id })]);
    assert_eq!(f.shard.setup.counters.refusals(Refusal::Shed).get(), shed);
}

#[test]
fn overload_sheds_redirected_acquires() {
    let mut f = overloaded();
    (100..108).for_each(|acquire_id| f.attempt(b"a", acquire_id, 2, None));
    let replies = f.replies();
    assert!(matches!(replies[0], Queued { .. }));
    assert!(replies.contains(&V3(Reply::Busy { request_id: 1_072 })));
}

/// The first attempts' replies were lost, so their resumes look like redirected acquires.
#[test]
fn owners_that_wait_or_hold_are_admitted_without_a_sequence_number() {
    let set = |bytes| Target::Set(ticketing_protocol::KeySetRef::parse(bytes).unwrap());
    let (free, held) = (Target::Key(b"c"), Target::Key(b"a"));
    let cases = [
        (held, false),
        (free, false),
        (free, true),
        (set(b"\x02\x01a\x01x"), false),
        (set(SET), false),
        (set(SET), true),
    ];
    for refusal in [Refusal::Shed, Refusal::DiskFull, Refusal::ProposalBacklog] {
        for (target, is_committed) in cases {
            let mut f = match refusal {
                Refusal::Shed => overloaded(),
                _ => Fixture::new().extended(),
            };
            f.attempt_on(target, 1, 1, None);
            if is_committed {
                f.commit_proposals();
            }
            f.replies();
            match refusal {
                Refusal::Shed => (100..108).for_each(|id| f.attempt(b"b", id, 1, None)),
                Refusal::DiskFull => f.shard.setup.flags.set_log_refusal(Some(refusal)),
                _ => f.block_proposals(),
            }
            f.attempt_on(target, 1, 2, None);
            f.attempt_on(target, 2, 2, None);
            let replies = f.replies();
            let is_busy = |request_id| replies.contains(&V3(Reply::Busy { request_id }));
            assert!(
                !is_busy(12) && is_busy(22),
                "{refusal:?}, {target:?}: {replies:?}"
            );
        }
    }
}

#[test]
fn an_overloaded_leader_redirects_once_deposed() {
    let mut f = overloaded();
    f.lead(Follower(Some(1)));
    (100..108).for_each(|acquire_id| f.attempt(b"a", acquire_id, 1, None));
    let is_moved = |reply: &&ExtReply| matches!(reply, V3(Reply::Moved { .. }));
    assert_eq!(f.replies().iter().filter(is_moved).count(), 8);
}

#[test]
fn waiting_for_a_held_key_is_not_overload() {
    let mut f = Fixture::with(|limits| limits.light_load_acquires = 2).extended();
    let mut token = 1;
    for (round, wait_ms) in (1..).zip([1, 200, 400, 800, 800]) {
        (10 * round..10 * round + 8).for_each(|acquire_id| f.attempt(b"a", acquire_id, 1, None));
        assert_eq!(f.shard.setup.counters.refusals(Refusal::Shed).get(), 0);
        f.now_ms += wait_ms;
        f.tick();
        for _ in 0..8 {
            // No client sends this release, so the waiters' grants are the only samples.
            let origin = Origin::Operator { number: 0, token };
            let release = f.shard.internal_release(origin, b"a", token);
            f.shard.route(0, Routed::Request(&mut release.clone()));
            f.commit_proposals();
            token = f.shard.table().applied_token();
            assert!(f.replies().iter().any(|it| matches!(it, Acquired { .. })));
        }
    }
}

/// A single node that may grant from 10 s on.
fn after_dropped_write() -> Fixture {
    let mut f = Fixture::new().extended();
    f.lead(LeaderState::Follower(None));
    f.shard.setup.is_cluster = false;
    f.shard.setup.flags.set_grants_from_ms(10_000);
    f.lead(LeaderState::Ready(Term(2)));
    f.replies();
    f
}

#[test]
fn acquires_wait_in_order_for_the_leases_of_a_dropped_write() {
    let mut f = after_dropped_write();
    for (acquire_id, wait_ms) in [(1, 0), (2, 1_500), (3, 60_000), (4, 60_000)] {
        f.frame(ExtRequest::Acquire(ExtAcquire {
            wait_ms,
            ..acquire_of(Target::Key(b"free"), acquire_id, 1, None)
        }));
    }
    f.expect(&[Reply::Busy { request_id: 11 }]);
    f.now_ms += 1_500;
    f.expect(&[Reply::TimedOut { request_id: 21 }]);
    f.request(release(5, b"a", 1));
    f.commit_proposals();
    f.expect(&[Reply::Released { request_id: 5 }]);
    f.now_ms = 9_999;
    f.expect(&[]);
    assert_eq!(f.shard.setup.counters.waiting.get(), 2);
    f.now_ms = 10_000;
    f.commit_proposals();
    assert!(matches!(
        f.replies()[..],
        [
            Queued { request_id: 41, .. },
            Acquired { request_id: 31, .. }
        ]
    ));
}

#[test]
fn a_shutdown_does_not_end_the_wait_for_a_dropped_write() {
    let mut f = after_dropped_write();
    f.attempt(b"free", 1, 1, None);
    f.shard.setup.flags.request_shutdown();
    let is_proposal = |message: &ToReplica| matches!(message, ToReplica::Proposals { .. });
    assert!(![f.tick(), f.tick()].iter().flatten().any(is_proposal));
    assert_eq!(f.replies(), [V3(error(11, ErrorCode::NotActive))]);
}
