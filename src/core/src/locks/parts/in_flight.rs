//! The commands that this table has proposed, and the requests that wait for them.
//!
//! A holder has at most one *requester*, which caused its command. Further releases of its grant are *duplicates*,
//! in order of arrival. A key set's command is *complete* once every shard that owns one of its keys has applied
//! it. Their reports can arrive in any order.
//!
//! # Invariants
//! - The duplicates are counted, and a holder without any has no list.
//! - Only an incomplete command has reports, so exactly one report returns the [`Completion`].

use std::collections::{BTreeMap, VecDeque};

use crate::locks::collections::IdMap;
use crate::locks::types::{HolderId, LockId, PendingId, SetId};

pub struct InFlight {
    /// The lock of each single-key command, oldest first.
    locks: VecDeque<LockId>,
    set_commands: usize,
    /// By holder.
    requesters: IdMap<PendingId>,
    duplicates: BTreeMap<HolderId, VecDeque<PendingId>>,
    duplicate_count: usize,
    /// By the token of the command's log entry.
    reports: BTreeMap<u64, Reports>,
}

/// The work that waits until a key set's command is complete.
#[derive(Clone, Copy)]
pub enum Completion {
    Grant(SetId),
    Removal { holder: HolderId, was_held: bool },
}

#[derive(Default)]
struct Reports {
    /// Set by the home shard's own report, with the number of reports to wait for.
    expected: Option<(Completion, u32)>,
    received: u32,
    is_rejected: bool,
}

impl InFlight {
    pub fn with_capacity(holders: usize) -> Self {
        Self {
            locks: VecDeque::new(),
            set_commands: 0,
            requesters: IdMap::with_capacity(holders),
            duplicates: BTreeMap::new(),
            duplicate_count: 0,
            reports: BTreeMap::new(),
        }
    }

    /// The number of commands that this table has neither applied nor seen dropped.
    pub fn commands(&self) -> usize {
        self.locks.len() + self.set_commands
    }

    /// Whether no command is in flight, and no release waits for other shards to apply one.
    pub fn is_empty(&self) -> bool {
        let is_awaited = |reports: &Reports| match reports.expected {
            Some((Completion::Removal { holder, .. }, _)) => self.requester(holder).is_some(),
            _ => false,
        };
        self.commands() + self.duplicate_count == 0 && !self.reports.values().any(is_awaited)
    }

    /// Counts a proposed command, until it is applied or dropped. `lock` is `None` for a key set.
    #[inline]
    pub fn begin(&mut self, lock: Option<LockId>) {
        match lock {
            Some(lock) => self.locks.push_back(lock),
            None => self.set_commands += 1,
        }
    }

    pub fn end(&mut self, lock: Option<LockId>) {
        match lock {
            Some(_) => _ = self.locks.pop_front(),
            None => self.set_commands -= 1,
        }
    }

    /// The lock of the next single-key command to commit, which saves a hash lookup. It is only a hint: a
    /// later command can be dropped before an earlier one commits.
    pub fn next_lock(&self) -> Option<LockId> {
        self.locks.front().copied()
    }

    pub fn requester(&self, holder: HolderId) -> Option<PendingId> {
        self.requesters.get(holder.0)
    }

    pub fn first_duplicate(&self, holder: HolderId) -> Option<PendingId> {
        self.duplicates.get(&holder)?.front().copied()
    }

    pub fn duplicate_count(&self) -> usize {
        self.duplicate_count
    }

    #[inline]
    pub fn set_requester(&mut self, holder: HolderId, request: PendingId) {
        assert_eq!(self.requester(holder), None, "a second requester");
        self.requesters.insert(holder.0, request);
    }

    pub fn add_duplicate(&mut self, holder: HolderId, request: PendingId) {
        self.duplicates
            .entry(holder)
            .or_default()
            .push_back(request);
        self.duplicate_count += 1;
    }

    pub fn take_requester(&mut self, holder: HolderId) -> Option<PendingId> {
        self.requesters.remove(holder.0)
    }

    /// Forgets the holder's requester or one of its duplicates. The command can still commit.
    pub fn detach(&mut self, holder: HolderId, request: PendingId) {
        if self.requester(holder) == Some(request) {
            self.requesters.remove(holder.0);
            return;
        }
        let duplicates = self.duplicates.get_mut(&holder).expect("a duplicate");
        // Duplicates end in about the order of their arrival, so this search is short.
        let index = duplicates.iter().position(|&it| it == request);
        duplicates.remove(index.expect("a duplicate"));
        self.duplicate_count -= 1;
        if duplicates.is_empty() {
            self.duplicates.remove(&holder);
        }
    }

    /// Sets how many `shards` must report before the command is complete.
    pub fn expect_reports(&mut self, entry_token: u64, completion: Completion, shards: u32) {
        self.reports.entry(entry_token).or_default().expected = Some((completion, shards));
    }

    /// Records that one shard has applied a key set command. If that completes it, also returns whether any
    /// shard rejected it. `applied_token` is the home shard's.
    pub fn report(
        &mut self,
        entry_token: u64,
        is_rejected: bool,
        applied_token: u64,
    ) -> Option<(Completion, bool)> {
        let reports = self.reports.entry(entry_token).or_default();
        reports.received += 1;
        reports.is_rejected |= is_rejected;
        let is_pending = match reports.expected {
            Some((_, shards)) => reports.received < shards,
            None => entry_token > applied_token,
        };
        if is_pending {
            return None;
        }
        let reports = self.reports.remove(&entry_token)?;
        Some((reports.expected?.0, reports.is_rejected))
    }

    /// Forgets the reports for the entries that a snapshot covers.
    pub fn forget_reports_up_to(&mut self, entry_token: u64) {
        self.reports.retain(|token, _| *token > entry_token);
    }
}

/// Invariants, and the views that those of the table need.
impl InFlight {
    pub fn check_invariants(&self) {
        assert!(self.duplicates_are_counted());
        assert!(self.only_incomplete_commands_have_reports());
    }

    pub fn set_commands(&self) -> usize {
        self.set_commands
    }

    pub fn requesters(&self) -> impl Iterator<Item = (HolderId, PendingId)> {
        self.requesters
            .iter()
            .map(|(holder, request)| (HolderId(holder), request))
    }

    pub fn duplicates(&self) -> impl Iterator<Item = (HolderId, PendingId)> {
        let lists = self.duplicates.iter();
        lists.flat_map(|(&holder, list)| list.iter().map(move |&request| (holder, request)))
    }

    /// The work that waits for the reports of other shards.
    pub fn completions(&self) -> impl Iterator<Item = Completion> {
        self.reports
            .values()
            .filter_map(|reports| Some(reports.expected?.0))
    }

    fn duplicates_are_counted(&self) -> bool {
        self.duplicates.values().map(VecDeque::len).sum::<usize>() == self.duplicate_count
            && !self.duplicates.values().any(VecDeque::is_empty)
    }

    fn only_incomplete_commands_have_reports(&self) -> bool {
        let mut all = self.reports.values();
        all.all(|reports| {
            reports
                .expected
                .is_none_or(|(_, shards)| reports.received < shards)
        })
    }
}

#[test]
fn each_invariant_can_fail() {
    let violates = |invariant, corrupt: fn(&mut InFlight)| {
        let mut in_flight = InFlight::with_capacity(1);
        in_flight.add_duplicate(HolderId(0), PendingId(0));
        in_flight.report(7, false, 6);
        crate::locks::assert_violates(in_flight, InFlight::check_invariants, invariant, corrupt);
    };
    violates("duplicates_are_counted", |in_flight| {
        in_flight.duplicates.clear()
    });
    violates("only_incomplete_commands_have_reports", |in_flight| {
        in_flight.expect_reports(7, Completion::Grant(SetId(1)), 1);
    });
}
