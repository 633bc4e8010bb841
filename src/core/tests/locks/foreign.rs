//! Interleaves the table's own commands with foreign ones, proposed by another leader.

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;
use ticketing_core::locks::{
    Applied, Command, LockReply, LockTable, Origin, Outputs, Proposer, TableLimits, key_hash,
};

use crate::origin;
use crate::script::run;

#[test]
fn rejected_grant_returns_to_the_queue_head() {
    let mut runner = run(&[
        ("acquire a 5", "[G]"),
        ("acquire b 5", ""),
        ("foreign grant", "Granted { token: 1 }"),
        ("apply", ""),
    ]);
    assert_eq!(runner.state(), "held 1, waiters 2");
    assert_eq!(runner.table.stats().grants_rejected, 1);
    runner.run(
        "rest",
        &[
            ("release r 1", "[R1 G]"),
            ("apply", "r=R"),
            ("apply", "a=A4"),
            ("at 4950", "b=T"),
        ],
    );
}

#[test]
fn rejected_grant_fails_if_it_cannot_wait() {
    let given = |first| [(first, "[G]"), ("foreign grant", "Granted { token: 1 }")];
    run(&given("acquire a 0")).run("one try", &[("apply", "a=B"), ("at 4500", "")]);
    run(&given("acquire a 1")).run("late", &[("now 950", ""), ("apply", "a=T"), ("at 975", "")]);
    run(&given("acquire a 1")).run("stop", &[("stop", ""), ("apply", "a=X"), ("at 975", "")]);
    run(&given("acquire a 1")).run("gone", &[("gone a", ""), ("apply", ""), ("at 975", "")]);
    run(&given("acquire a 1")).run("unknown", &[("at 975", "a=I"), ("apply", "")]);
}

#[test]
fn stale_removal_keeps_the_newer_grant() {
    let runner = run(&[
        ("acquire h 9 1", "[G]"),
        ("apply", "h=A1"),
        ("release a 1", "[R1]"),
        ("release b 1", ""),
        ("foreign expire 1", "Expired { existed: true } b=N"),
        ("foreign grant", "Granted { token: 3 }"),
        ("release c 3", "[R3]"),
        ("release d 3", ""),
        ("apply", "a=N"),
        ("apply", "c=R d=N"),
    ]);
    assert_eq!(runner.state(), "free");
    assert_eq!(runner.table.stats().timers, 0);

    let mut runner = run(&[
        ("acquire h 9 1", "[G]"),
        ("apply", "h=A1"),
        ("release a 1", "[R1]"),
        ("foreign expire 1", "Expired { existed: true }"),
        ("foreign grant", "Granted { token: 3 }"),
        ("at 1500", "a=I"),
        ("at 100120", "[E3]"),
        ("apply", ""),
        ("apply", ""),
    ]);
    assert_eq!(runner.state(), "free");
    runner.run(
        "late commands",
        &[
            ("foreign expire 3", "Expired { existed: false }"),
            ("foreign release 3", "NotFound"),
        ],
    );
}

#[test]
fn foreign_release_grants_the_next_waiter() {
    run(&[
        ("acquire h 9", "[G]"),
        ("apply", "h=A1"),
        ("acquire x 9", ""),
        ("foreign release 1", "Released [G]"),
        ("apply", "x=A3"),
    ]);
}

#[test]
fn abandoned_grant_with_stale_removal_in_flight_is_released() {
    let mut runner = run(&[
        ("acquire h 9 1", "[G]"),
        ("foreign grant", "Granted { token: 1 }"),
        ("release a 1", "[R1]"),
        ("gone h", ""),
        ("foreign expire 1", "Expired { existed: true }"),
        ("apply", "[R3]"),
    ]);
    assert_eq!(runner.state(), "releasing 3, waiters 0");
    runner.run("rest", &[("apply", "a=N"), ("apply", "")]);
    assert_eq!(runner.state(), "free");
}

#[test]
fn ignores_replayed_and_invalid_entries() {
    let mut table = crate::checked_table(TableLimits::default());
    let mut out = Outputs::default();
    let hash = key_hash(0, b"k");
    let mut apply =
        |index, command| table.apply(0, index, hash, command, Proposer::Foreign, &mut out);
    let grant = Command::Grant {
        key: b"k",
        lease_ms: 5,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    };
    assert_eq!(apply(0, grant), Applied::Noop);
    assert_eq!(apply(7, grant), Applied::Granted { token: 7 });
    assert_eq!(
        apply(
            7,
            Command::Release {
                key: b"k",
                token: 7
            }
        ),
        Applied::Noop
    );
    assert_eq!(
        apply(
            8,
            Command::Grant {
                key: &[b'x'; 129],
                lease_ms: 5,
                attempt: None,
                max_holders: Default::default(),
                credential: 0
            }
        ),
        Applied::Noop
    );
    assert_eq!(
        apply(
            9,
            Command::Grant {
                key: b"",
                lease_ms: 5,
                attempt: None,
                max_holders: Default::default(),
                credential: 0
            }
        ),
        Applied::Noop
    );
    assert_eq!(
        apply(
            10,
            Command::Release {
                key: b"k",
                token: 7
            }
        ),
        Applied::Released
    );
    assert_eq!(table.applied_token(), 10);
    assert_eq!(table.stats().locks, 0);
}

#[test]
fn counts_unexpected_own_commands() {
    let mut table = crate::checked_table(TableLimits::default());
    let mut out = Outputs::default();
    table.set_ready(0);
    let hash = key_hash(0, b"k");
    let mut apply = |index, command| table.apply(0, index, hash, command, Proposer::Own, &mut out);
    assert_eq!(
        apply(
            1,
            Command::Grant {
                key: b"k",
                lease_ms: 5,
                attempt: None,
                max_holders: Default::default(),
                credential: 0
            }
        ),
        Applied::Granted { token: 1 }
    );
    assert_eq!(
        apply(
            2,
            Command::Expire {
                key: b"k",
                token: 1
            }
        ),
        Applied::Expired { existed: true }
    );
    assert_eq!(
        apply(
            3,
            Command::Release {
                key: b"k",
                token: 1
            }
        ),
        Applied::NotFound
    );
    assert_eq!(table.stats().unexpected, 3);
    assert!(table.is_quiet() && out.is_empty());
}

#[test]
fn matches_own_removals_by_token() {
    let mut table = crate::checked_table(TableLimits::default());
    let mut out = Outputs::default();
    table.set_ready(0);
    let hash = key_hash(0, b"k");
    let release = |token| Command::Release { key: b"k", token };
    table.apply(
        0,
        5,
        hash,
        Command::Grant {
            key: b"k",
            lease_ms: 5,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        },
        Proposer::Foreign,
        &mut out,
    );
    let request = crate::release(origin(1), 0, hash, b"k", 5);
    table.execute(0, &request, &mut out);
    assert_eq!(
        table.apply(0, 6, hash, release(4), Proposer::Own, &mut out),
        Applied::NotFound
    );
    assert_eq!((table.stats().unexpected, table.stats().in_flight), (1, 1));
    assert!(out.replies.is_empty());
    assert_eq!(
        table.apply(0, 7, hash, release(5), Proposer::Own, &mut out),
        Applied::Released
    );
    assert_eq!(
        (
            out.replies.len(),
            table.stats().in_flight,
            table.stats().locks
        ),
        (1, 0, 0)
    );
}

#[derive(Clone, Debug)]
enum Step {
    Acquire {
        key: u8,
        wait_s: u8,
    },
    Release {
        key: u8,
        back: u64,
    },
    Disconnect {
        back: u64,
    },
    ApplyOwn,
    /// Applies a command that this lock table did not propose. If `own` is set, the table is
    /// falsely notified that it did.
    Foreign {
        kind: u8,
        key: u8,
        back: u64,
        proposer: Proposer,
    },
    Advance {
        ms: u64,
    },
    Stop,
    Ready,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0..2_u8;
    prop_oneof![
           6 => (key(), 0..4_u8).prop_map(|(key, wait_s)| Step::Acquire { key, wait_s }),
           6 => (key(), 0..4_u64).prop_map(|(key, back)| Step::Release { key, back }),
           2 => (0..4_u64).prop_map(|back| Step::Disconnect { back }),
           8 => Just(Step::ApplyOwn),
           6 => (0..3_u8, key(), 0..4_u64, prop::bool::weighted(0.2))
               .prop_map(|(kind, key, back, is_own)| {
    let proposer = if is_own { Proposer::Own } else { Proposer::Foreign };
    Step::Foreign { kind, key, back, proposer } }),
           3 => (0..1_500_u64).prop_map(|ms| Step::Advance { ms }),
           1 => Just(Step::Stop),
           2 => Just(Step::Ready),
       ]
}

/// A table whose log also contains other leaders' commands.
struct Mixed {
    table: LockTable,
    out: Outputs,
    now_ms: u64,
    index: u64,
    log: VecDeque<Vec<u8>>,
    requests: u64,
    pending: BTreeSet<Origin>,
}

impl Mixed {
    fn step(&mut self, step: &Step) {
        let (now, out) = (self.now_ms, &mut self.out);
        match *step {
            Step::Acquire { key, wait_s } => {
                self.requests += 1;
                self.pending.insert(origin(self.requests));
                let (key, hash) = ([key], key_hash(0, &[key]));
                let request = crate::acquire(origin(self.requests), now, hash, &key, wait_s, 1);
                self.table.execute(now, &request, out);
            }
            Step::Release { key, back } => {
                self.requests += 1;
                self.pending.insert(origin(self.requests));
                let token = self.index.saturating_sub(back).max(1);
                let (key, hash) = ([key], key_hash(0, &[key]));
                let request = crate::release(origin(self.requests), now, hash, &key, token);
                self.table.execute(now, &request, out);
            }
            Step::Disconnect { back } => {
                let origin = origin(self.requests.saturating_sub(back));
                if self.table.disconnect(now, origin) {
                    self.pending.remove(&origin);
                }
            }
            Step::ApplyOwn => {
                if let Some(payload) = self.log.pop_front() {
                    self.apply(
                        Command::decode(&payload).expect("the proposal should decode"),
                        Proposer::Own,
                    );
                }
            }
            Step::Foreign {
                kind,
                key,
                back,
                proposer,
            } => {
                let (key, token) = ([key], self.index.saturating_sub(back).max(1));
                let command = match kind {
                    0 => Command::Grant {
                        key: &key,
                        lease_ms: 1_000,
                        attempt: None,
                        max_holders: Default::default(),
                        credential: 0,
                    },
                    1 => Command::Release { key: &key, token },
                    _ => Command::Expire { key: &key, token },
                };
                self.apply(command, proposer);
            }
            Step::Advance { ms } => {
                self.now_ms += ms;
                self.table.advance(self.now_ms, out);
            }
            Step::Stop => self.table.stop_acquires(now, out),
            Step::Ready => self.table.set_ready(now),
        }
        for (origin, reply) in self.out.replies.drain(..) {
            assert!(
                matches!(reply, LockReply::Queued { .. }) || self.pending.remove(&origin),
                "a reply must match a pending request (not already completed or disconnected)"
            );
        }
        self.log
            .extend(self.out.proposals.payloads().map(<[u8]>::to_vec));
        self.out.clear();
    }

    fn apply(&mut self, command: Command<'_>, proposer: Proposer) {
        self.index += 1;
        let hash = key_hash(0, command.key());
        self.table.apply(
            self.now_ms,
            self.index,
            hash,
            command,
            proposer,
            &mut self.out,
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, failure_persistence: None, ..ProptestConfig::default() })]

    /// With any interleaving, each request gets exactly one reply and the table ends up empty.
    #[test]
    fn survives_any_interleaving(steps in prop::collection::vec(step(), 1..120)) {
        let mut mixed = Mixed {
            table: crate::checked_table(TableLimits { locks_total: 8, ..TableLimits::default() }),
            out: Outputs::default(),
            now_ms: 10_000,
            index: 0,
            log: VecDeque::new(),
            requests: 0,
            pending: BTreeSet::new(),
        };
        mixed.step(&Step::Ready);
        for step in &steps {
            mixed.step(step);
        }
        mixed.step(&Step::Ready);
        for _ in 0..1_000 {
            if mixed.log.is_empty() {
                mixed.step(&Step::Advance { ms: 1_500 });
            }
            mixed.step(&Step::ApplyOwn);
        }
        prop_assert_eq!(&mixed.pending, &BTreeSet::new());
        let stats = mixed.table.stats();
        let gauges = [
            stats.held, stats.locks, stats.waiting, stats.requests, stats.duplicate_releases,
            stats.in_flight, stats.timers,
        ];
        prop_assert_eq!(gauges, [0; 7]);
    }
}
