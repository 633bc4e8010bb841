//! Releases grants for an operator. A search of the table proceeds in slices, like a lock listing.

use std::collections::BTreeMap;
use std::sync::mpsc::SyncSender;

use super::Shard;
use super::leadership::ReadIndex;
use crate::channels::inspect::{ForceReleaseResult, GrantFilter};
use crate::limits::{FORCE_RELEASE_SEARCH_MS, PENDING_QUERIES_MAX};
use crate::locks::{GrantView, KeySet, LockReply, Origin};

/// A search waits while this many of its releases are uncommitted, so that clients' commands do not
/// queue after all of them.
const RELEASES_IN_FLIGHT_MAX: usize = 4_096;

/// The commands in progress, by the number in their releases' [`Origin::Operator`].
#[derive(Default)]
pub(super) struct ForceReleases {
    commands: BTreeMap<u32, ForceRelease>,
    last_number: u32,
}

struct ForceRelease {
    wanted: GrantFilter,
    /// The holder index at which the search continues, or `None` if there is nothing left to search.
    next: Option<u32>,
    /// Later grants are left alone.
    token_max: u64,
    search_ends_ms: u64,
    in_flight: usize,
    result: ForceReleaseResult,
    reply: SyncSender<ForceReleaseResult>,
}

impl ForceReleases {
    pub fn has_work(&self) -> bool {
        self.commands.values().any(ForceRelease::may_search)
    }
}

impl Shard {
    /// Starts a command. If too many are pending, drops it, which closes its reply channel.
    pub(super) fn force_release(
        &mut self,
        wanted: GrantFilter,
        reply: SyncSender<ForceReleaseResult>,
    ) {
        let (now_ms, all) = (self.now_ms(), &mut self.force_releases);
        if all.commands.len() >= PENDING_QUERIES_MAX {
            return;
        }
        // One grant is released by its key, without a search. All others are searched for from the first holder.
        let (named, next) = match &wanted {
            GrantFilter::One { key, token } => (Some((key.clone(), *token)), None),
            GrantFilter::All { .. } => (None, Some(0)),
        };
        all.last_number = all.last_number.wrapping_add(1);
        let number = all.last_number;
        let command = ForceRelease {
            wanted,
            next,
            token_max: self.table.applied_token(),
            search_ends_ms: now_ms + FORCE_RELEASE_SEARCH_MS,
            in_flight: 0,
            result: ForceReleaseResult::Released {
                count: 0,
                more: false,
            },
            reply,
        };
        all.commands.insert(number, command);
        self.release_for(number, Vec::from_iter(named));
    }

    /// Searches one slice of the table for the oldest command that can continue.
    pub(super) fn advance_force_releases(&mut self) {
        let now_ms = self.now_ms();
        let mut commands = self.force_releases.commands.iter_mut();
        let Some((&number, command)) = commands.find(|(_, it)| it.may_search()) else {
            return;
        };
        let start = command.next.unwrap_or_default();
        let end = start.saturating_add(self.setup.limits.locks_per_scan);
        let (grants, remains) = self.table.grants_at(start..end);
        let found = grants
            .filter(|it| command.matches(it))
            .map(|it| (it.key.into(), it.token))
            .collect();
        command.next = (remains && now_ms < command.search_ends_ms).then_some(end);
        match &mut command.result {
            // A follower's table may lack grants, so even an empty result would be wrong.
            _ if self.leadership.term().is_none() => command.fail(ForceReleaseResult::NotLeading),
            ForceReleaseResult::Released { more, .. } => *more = remains,
            _ => {}
        }
        self.release_for(number, found);
    }

    /// Handles the lock table's reply to one of a command's releases.
    pub(super) fn on_forced_release(&mut self, number: u32, reply: LockReply) {
        self.setup
            .counters
            .force_releases
            .add((reply == LockReply::Released).into());
        let Some(command) = self.force_releases.commands.get_mut(&number) else {
            return;
        };
        command.in_flight -= 1;
        match (reply, &mut command.result) {
            (LockReply::Released, ForceReleaseResult::Released { count, .. }) => *count += 1,
            (LockReply::Released | LockReply::NotFound, _) => {}
            (LockReply::GroupMismatch, _) => command.fail(ForceReleaseResult::PartOfSet),
            (LockReply::NotActive, _) => command.fail(ForceReleaseResult::NotLeading),
            _ => command.fail(ForceReleaseResult::Unknown),
        }
        self.release_for(number, Vec::new());
    }

    /// Starts the release of each key and token. Replies if the command has nothing left to do.
    fn release_for(&mut self, number: u32, grants: Vec<(Box<[u8]>, u64)>) {
        let commands = &mut self.force_releases.commands;
        let Some(command) = commands.get_mut(&number) else {
            return;
        };
        command.in_flight += grants.len();
        if command.in_flight == 0 && command.next.is_none() {
            let _ = command.reply.try_send(command.result);
            commands.remove(&number);
        }
        for (key, token) in grants {
            let mut release =
                self.internal_release(Origin::Operator { number, token }, &key, token);
            self.execute(&mut release, ReadIndex::NotDone);
        }
    }
}

impl ForceRelease {
    fn may_search(&self) -> bool {
        self.next.is_some() && self.in_flight < RELEASES_IN_FLIGHT_MAX
    }

    fn fail(&mut self, result: ForceReleaseResult) {
        (self.next, self.result) = (None, result);
    }

    fn matches(&self, grant: &GrantView<'_>) -> bool {
        let GrantFilter::All { credential, prefix } = &self.wanted else {
            return false;
        };
        let mut keys = grant.set.iter().flat_map(KeySet::iter).chain([grant.key]);
        grant.token <= self.token_max
            && credential.is_none_or(|id| id == grant.credential)
            && keys.any(|key| key.starts_with(prefix))
    }
}
