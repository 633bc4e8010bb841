//! Tests for replies and in-flight commands at step-down.

use ticketing_core::locks::{
    Command, KeySet, LockReply, LockTable, Outputs, ProposalOutcome, Proposer, TableLimits,
    key_hash,
};

use crate::origin;

const KEY: &[u8] = b"gate";

struct Table {
    table: LockTable,
    out: Outputs,
    index: u64,
}

impl Table {
    fn serving() -> Self {
        let mut table = crate::checked_table(TableLimits::default());
        table.set_ready(0);
        Self {
            table,
            out: Outputs::default(),
            index: 100,
        }
    }

    fn acquire(&mut self, id: u64) {
        let hash = key_hash(0, KEY);
        let request = crate::acquire(origin(id), 0, hash, KEY, 9, 20);
        self.table.execute(0, &request, &mut self.out);
    }

    fn release(&mut self, id: u64, token: u64) {
        let hash = key_hash(0, KEY);
        let request = crate::release(origin(id), 0, hash, KEY, token);
        self.table.execute(0, &request, &mut self.out);
    }

    /// Commits and applies all proposals. `own` informs the table whether this node proposed them.
    fn commit(&mut self, proposer: Proposer) {
        let payloads: Vec<Vec<u8>> = self.out.proposals.payloads().map(Vec::from).collect();
        self.out.proposals.clear();
        for payload in payloads {
            self.index += 1;
            let command = Command::decode(&payload).expect("the proposal should decode");
            let hash = key_hash(0, KEY);
            self.table
                .apply(1, self.index, hash, command, proposer, &mut self.out);
        }
    }

    /// Reports all proposals as dropped with the given outcome.
    fn drop_all(&mut self, outcome: ProposalOutcome) {
        let payloads: Vec<Vec<u8>> = self.out.proposals.payloads().map(Vec::from).collect();
        self.out.proposals.clear();
        for payload in payloads {
            let command = Command::decode(&payload).expect("the proposal should decode");
            let hash = key_hash(0, KEY);
            self.table.dropped(1, hash, command, outcome, &mut self.out);
        }
    }

    fn replies(&mut self) -> Vec<(u64, LockReply)> {
        let replies = self.out.replies.drain(..);
        replies
            .map(|(origin, reply)| (crate::request_id(origin), reply))
            .collect()
    }

    fn orphans(&mut self) -> Vec<u64> {
        self.out
            .orphans
            .drain(..)
            .map(|orphan| orphan.token)
            .collect()
    }
}

#[test]
fn fails_waiters_and_releases() {
    let mut table = Table::serving();
    table.acquire(1);
    table.commit(Proposer::Own);
    table.acquire(2);
    table.release(3, 101);
    table.release(4, 101);
    table.acquire(5);
    table.replies();
    table.table.step_down(0, &mut table.out);
    // Request 2 gets no reply yet, because its Grant is in flight.
    let replies = table.replies();
    assert_eq!(
        replies,
        [
            (5, LockReply::NotActive),
            (3, LockReply::Indeterminate),
            (4, LockReply::Indeterminate)
        ]
    );
    table.acquire(6);
    assert_eq!(table.replies(), [(6, LockReply::NotActive)]);
    table.commit(Proposer::Own);
    assert!(matches!(
        table.replies()[..],
        [(2, LockReply::Acquired { token: 103, .. })]
    ));
    assert!(table.table.is_quiet());
}

#[test]
fn reply_reflects_proposal_outcome() {
    for (outcome, reply) in [
        (ProposalOutcome::Dropped, LockReply::NotActive),
        (ProposalOutcome::Unknown, LockReply::Indeterminate),
    ] {
        let mut table = Table::serving();
        table.acquire(1);
        table.table.step_down(0, &mut table.out);
        assert!(table.replies().is_empty());
        table.drop_all(outcome);
        assert_eq!(table.replies(), [(1, reply)]);
        assert_eq!(
            (table.table.stats().locks, table.table.is_quiet()),
            (0, true)
        );
    }
}

#[test]
fn reset_replies_to_pending_requests() {
    let mut table = Table::serving();
    table.acquire(1);
    table.commit(Proposer::Own);
    table.release(2, 101);
    table.acquire(3);
    table.replies();
    table.table.step_down(0, &mut table.out);
    table.replies();
    // Only request 3, whose Grant is in flight, is still pending.
    table.acquire(4);
    table.replies();
    assert_eq!(table.table.stats().requests, 1);
    table.table.reset(0, &mut table.out);
    assert_eq!(table.replies(), [(3, LockReply::Indeterminate)]);
    assert_eq!(table.table.stats().requests, 0);
}

#[test]
fn unwanted_grants_become_orphans() {
    // The Grant commits after step-down, but its reply cannot be delivered.
    let mut table = Table::serving();
    table.acquire(1);
    table.table.step_down(0, &mut table.out);
    table.commit(Proposer::Own);
    let [(1, LockReply::Acquired { grant, .. })] = table.replies()[..] else {
        panic!("expected a grant");
    };
    table.table.undelivered(2, grant, &mut table.out);
    assert_eq!(table.orphans(), [101]);

    // Case: the holder's Release is lost in the leader change, so the new leader must be requested
    // to release the lock.
    let mut table = Table::serving();
    table.acquire(1);
    table.commit(Proposer::Own);
    table.release(2, 101);
    table.table.step_down(0, &mut table.out);
    table.drop_all(ProposalOutcome::Dropped);
    assert_eq!(table.orphans(), [101]);
}

#[test]
fn dropped_expire_keeps_the_lease_deadline() {
    let mut table = Table::serving();
    table.acquire(1);
    table.commit(Proposer::Own);
    table.table.advance(20_100, &mut table.out);
    assert_eq!(table.out.proposals.len(), 1);
    table.table.step_down(20_100, &mut table.out);
    table.drop_all(ProposalOutcome::Dropped);
    assert!(table.orphans().is_empty());
    // Once re-elected, the node must propose the overdue Expire again immediately.
    table.table.set_ready(20_200);
    table.table.advance(20_200, &mut table.out);
    assert_eq!(table.out.proposals.len(), 1);
}

#[test]
fn removal_stays_in_flight_while_the_next_leader_grants_and_frees_a_set() {
    let mut table = Table::serving();
    table.acquire(1);
    table.commit(Proposer::Own);
    let (key, token) = (KEY, table.index);
    table.release(2, token);
    table.table.step_down(1, &mut table.out);
    // The next leader commits the same Release, then uses the key in a set.
    table.commit(Proposer::Foreign);
    let encoded = crate::key_set(["gate", "seat"]);
    let keys = KeySet::parse(&encoded).expect("a valid set");
    table.out.proposals.push(&[
        Command::GrantSet {
            keys,
            lease_ms: 1_000,
            attempt: None,
            modes: Default::default(),
            credential: 0,
        },
        Command::ReleaseSet {
            keys,
            token: table.index + 1,
        },
    ]);
    table.commit(Proposer::Foreign);
    let (release, outcome) = (Command::Release { key, token }, ProposalOutcome::Dropped);
    table
        .table
        .dropped(1, key_hash(0, key), release, outcome, &mut table.out);
    let stats = table.table.stats();
    assert_eq!((stats.in_flight, stats.unexpected, stats.locks), (0, 0, 0));
}
