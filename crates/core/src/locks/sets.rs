//! Held key sets and their leases, kept by the shard that owns the set's first key. The lock on
//! each key is kept by the shard that owns that key (`docs/adr/0012-key-sets.md`).

use std::collections::BTreeMap;

use slab::Slab;

use super::apply::Hold;
use super::collections::wheel::{NIL, TimerArena, TimerNode, TimerWheel};
use super::commit_times::backdated_end_ms;
use super::entry::lease_end_ms;
use super::holder::{Removal, Stage};
use super::leadership::ProposalOutcome;
use super::limits::LEASE_MS_MAX;
use super::reservations::SetMessage;
use super::table::{LockTable, Role};
use super::types::command::Command;
use super::types::held_lock::{HeldLock, Shape};
use super::types::key_set::KeySet;
use super::types::outputs::{Applied, Orphan, Outputs};
use super::{MaxHolders, Modes};

#[derive(Debug)]
pub(super) struct HeldSet {
    pub(super) token: u64,
    lease_ms: u32,
    pub(super) modes: Modes,
    /// The ReleaseSet or ExpireSet that this table has proposed but not yet applied.
    removal: Option<Removal>,
    /// The release request to reply to once `removal` is applied. Duplicate releases wait in
    /// `duplicates`.
    releaser: Option<u32>,
    duplicates: Vec<u32>,
    /// Whether the set has been freed. Its record stays until the release or expiry that this node
    /// proposed is applied or discarded.
    is_removed: bool,
    lease_timer: TimerNode,
    keys: Box<[u8]>,
}

impl HeldSet {
    pub(super) fn keys(&self) -> KeySet<'_> {
        KeySet::known(&self.keys)
    }

    /// The set's record in a snapshot captured at `at_ms`.
    pub(super) fn at(&self, at_ms: u64) -> HeldLock<'_> {
        let left_ms = self.lease_timer.deadline_ms().saturating_sub(at_ms);
        let keys = self.keys();
        HeldLock {
            key: keys.first(),
            shape: Shape::Set(keys, self.modes),
            token: self.token,
            // The members' records carry the owner and the credential.
            attempt: None,
            credential: 0,
            max_holders: MaxHolders::EXCLUSIVE,
            lease_ms: self.lease_ms,
            // The remaining time cannot exceed the full lease, so it fits in 32 bits.
            left_ms: left_ms.min(lease_end_ms(0, self.lease_ms)) as u32,
        }
    }
}

struct Arena(Slab<HeldSet>);

impl TimerArena for Arena {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self.0[id as usize].lease_timer
    }
}

/// The currently held key sets that this shard manages because it owns their first key.
pub(super) struct HeldSets {
    sets: Arena,
    by_token: BTreeMap<u64, u32>,
    leases: TimerWheel,
}

impl HeldSets {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            sets: Arena(Slab::new()),
            by_token: BTreeMap::new(),
            leases: TimerWheel::new(now_ms),
        }
    }

    /// The number of running lease timers.
    pub(super) fn armed(&self) -> usize {
        self.leases.armed()
    }

    pub(super) fn advance_to(&mut self, now_ms: u64) {
        self.leases.advance_to(&mut self.sets, now_ms);
    }

    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        self.leases.next_deadline_ms()
    }

    /// The token of a set whose lease has ended.
    pub(super) fn pop_due(&mut self) -> Option<u64> {
        let id = self.leases.pop_due(&mut self.sets)?;
        Some(self.sets.0[id as usize].token)
    }

    pub(super) fn get(&self, token: u64) -> Option<&HeldSet> {
        let id = *self.by_token.get(&token)?;
        self.sets.0.get(id as usize).filter(|set| !set.is_removed)
    }

    pub(super) fn keys_of(&self, token: u64) -> Option<KeySet<'_>> {
        self.get(token).map(HeldSet::keys)
    }

    /// Whether the set is held and has no ReleaseSet or ExpireSet in flight.
    pub(super) fn is_releasable(&self, token: u64) -> bool {
        self.get(token).is_some_and(|set| set.removal.is_none())
    }

    /// The release requests that wait for the in-flight ReleaseSet or ExpireSet.
    pub(super) fn duplicates_of(&mut self, token: u64) -> Option<&mut Vec<u32>> {
        Some(&mut self.get_mut(self.id(token)?).duplicates)
    }

    /// The held set with the lowest token in `after + 1..=last`.
    pub(super) fn held_between(&self, after: u64, last: u64) -> Option<&HeldSet> {
        let held = self.by_token.range(after + 1..=last);
        held.filter_map(|(token, _)| self.get(*token)).next()
    }

    /// Adds a set. Returns `false` if the token is already present.
    pub(super) fn insert(
        &mut self,
        token: u64,
        lease_ms: u32,
        keys: KeySet<'_>,
        modes: Modes,
        end_ms: u64,
    ) -> bool {
        if self.by_token.contains_key(&token) {
            return false;
        }
        let id = self.sets.0.insert(HeldSet {
            token,
            lease_ms,
            modes,
            removal: None,
            releaser: None,
            duplicates: Vec::new(),
            is_removed: false,
            lease_timer: TimerNode::idle(),
            keys: keys.as_bytes().into(),
        });
        assert!(id < NIL as usize, "key set index exceeds 32 bits");
        self.by_token.insert(token, id as u32);
        self.leases.arm(&mut self.sets, id as u32, end_ms);
        true
    }

    /// Counts the set's lease from `granted_ms`, if it then ends earlier.
    pub(super) fn backdate(&mut self, token: u64, granted_ms: i64) {
        if let Some(id) = self.id(token) {
            let end_ms = backdated_end_ms(granted_ms, self.get_mut(id).lease_ms);
            self.leases.hasten(&mut self.sets, id, end_ms);
        }
    }

    fn id(&self, token: u64) -> Option<u32> {
        self.by_token.get(&token).copied()
    }

    fn get_mut(&mut self, id: u32) -> &mut HeldSet {
        &mut self.sets.0[id as usize]
    }

    /// Deletes the set if it is no longer held and has no ReleaseSet or ExpireSet in flight.
    fn settle(&mut self, id: u32) {
        let set = &self.sets.0[id as usize];
        if !set.is_removed || set.removal.is_some() {
            return;
        }
        self.leases.cancel(&mut self.sets, id);
        let set = self.sets.0.remove(id as usize);
        self.by_token.remove(&set.token);
    }
}

impl LockTable {
    /// Applies a key set command to the keys that this table owns. The shard of the first key also
    /// updates the record of the set.
    pub(super) fn apply_set(
        &mut self,
        entry_token: u64,
        command: Command<'_>,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let Some(keys) = command.keys() else {
            return Applied::Noop;
        };
        let sharding = self.sharding;
        let first_hash = sharding.hash_if_owned(keys.first());
        let is_home = first_hash.is_some();
        let owned = keys
            .iter()
            .filter_map(|key| Some((sharding.hash_if_owned(key)?, key)));
        let applied = match command {
            Command::GrantSet {
                lease_ms,
                attempt,
                credential,
                modes,
                ..
            } => {
                // A lease above the maximum would panic the timer wheel. Decoding already rejects
                // such leases, so this clamp is only a safeguard.
                let lease_ms = lease_ms.min(LEASE_MS_MAX);
                // Granting the first key uses up the reservation that leads to the request.
                let request = (own && is_home)
                    .then(|| self.granting(keys, attempt))
                    .flatten();
                let mut all = true;
                for (key, max_holders) in keys.iter().zip(modes.0) {
                    if let Some(hash) = sharding.hash_if_owned(key) {
                        let hold = Hold {
                            token: entry_token,
                            lease_ms,
                            attempt,
                            credential,
                            max_holders,
                            is_set_member: true,
                        };
                        all &= self.grant_member(hash, key, hold, own);
                    }
                }
                if let Some(hash) = first_hash {
                    self.count_if_resumed(hash, attempt, lease_ms);
                    let end_ms = lease_end_ms(self.now_ms, lease_ms);
                    let is_new = self.sets.insert(entry_token, lease_ms, keys, modes, end_ms);
                    debug_assert!(is_new, "a GrantSet was applied twice");
                }
                match own {
                    true if is_home => self.set_granted(request, entry_token, keys, all, out),
                    true => self.notify_home(entry_token, keys, all),
                    false => {}
                }
                match all {
                    true => Applied::Granted { token: entry_token },
                    false => Applied::GrantRejected,
                }
            }
            Command::ReleaseSet { token, .. } => {
                let any = self.remove_members(owned, token, out);
                let removed = self.remove_set(entry_token, keys, token, Removal::Release, own, out);
                if removed || any {
                    self.stats.releases += 1;
                    Applied::Released
                } else {
                    self.stats.releases_missed += 1;
                    Applied::NotFound
                }
            }
            Command::ExpireSet { token, .. } => {
                let any = self.remove_members(owned, token, out);
                let existed =
                    self.remove_set(entry_token, keys, token, Removal::Expire, own, out) || any;
                if existed {
                    self.stats.expires += 1;
                } else {
                    self.stats.expires_missed += 1;
                }
                Applied::Expired { existed }
            }
            Command::Grant { .. } | Command::Release { .. } | Command::Expire { .. } => {
                Applied::Noop
            }
        };
        if own && is_home {
            self.set_requests.forget_reports(entry_token);
        }
        applied
    }

    /// Grants one key to a set, in place of its reservation. Returns `false` if the rule forbids it.
    fn grant_member(&mut self, key_hash: u64, key: &[u8], hold: Hold, own: bool) -> bool {
        let lock = self.locks.find_or_insert(key_hash, key);
        let reserved = self
            .reserved_for(lock, hold.attempt)
            .filter(|&id| own && self.locks.holder(id).max_holders == hold.max_holders);
        let is_granted = self.take_lock(lock, reserved, hold).is_some();
        match is_granted {
            true => self.stats.grants += 1,
            false => self.stats.grants_rejected += 1,
        }
        is_granted
    }

    /// Frees the keys held with `token`. Returns whether there were any.
    fn remove_members<'a>(
        &mut self,
        owned: impl Iterator<Item = (u64, &'a [u8])>,
        token: u64,
        out: &mut Outputs,
    ) -> bool {
        let mut any = false;
        for (hash, key) in owned {
            if let Some(holder) = self.locks.current(hash, key, token) {
                any = true;
                self.free_lock(holder, false, out);
            }
        }
        any
    }

    /// Notifies the shard that owns the set's first key that this table has applied the entry.
    fn notify_home(&mut self, entry_token: u64, keys: KeySet<'_>, all: bool) {
        let home = self.sharding.shard_of(keys.first());
        self.send_set_message(home, SetMessage::Applied { entry_token, all });
    }

    /// Removes the key set's record and returns whether the set was held. Only the shard that owns
    /// the set's first key has that record, so other shards return `false`.
    fn remove_set(
        &mut self,
        entry_token: u64,
        keys: KeySet<'_>,
        token: u64,
        kind: Removal,
        own: bool,
        out: &mut Outputs,
    ) -> bool {
        if self.sharding.hash_if_owned(keys.first()).is_none() {
            if own {
                self.notify_home(entry_token, keys, true);
            }
            return false;
        }
        self.preserve_set(token);
        let Some(id) = self.sets.id(token) else {
            self.stats.unexpected += u64::from(own);
            return false;
        };
        let set = self.sets.get_mut(id);
        let was_held = !std::mem::replace(&mut set.is_removed, true);
        if own && set.removal == Some(kind) {
            set.removal = None;
            let waiting = (set.releaser.take(), std::mem::take(&mut set.duplicates));
            self.stats.in_flight -= 1;
            self.sets.settle(id);
            self.set_removed(entry_token, (keys, token), waiting, was_held, out);
        } else {
            self.stats.unexpected += u64::from(own);
            self.sets.settle(id);
        }
        was_held
    }

    /// Proposes a ReleaseSet, unless the set is not held or is already being removed. `releaser`
    /// gets the reply.
    pub(super) fn propose_set_release(
        &mut self,
        token: u64,
        releaser: Option<u32>,
        out: &mut Outputs,
    ) {
        if let Some(id) = self
            .sets
            .id(token)
            .filter(|_| self.sets.is_releasable(token))
        {
            self.sets.leases.cancel(&mut self.sets.sets, id);
            let set = self.sets.get_mut(id);
            set.releaser = releaser;
            set.removal = Some(Removal::Release);
            self.stats.in_flight += 1;
            let keys = set.keys();
            out.proposals.push(&[Command::ReleaseSet { keys, token }]);
            self.hand_off_members(token, Removal::Release, out);
        }
    }

    /// When a set is released or expires, proposes a Grant to the next waiter of each of its keys
    /// on this shard. Other shards do so for their keys only after applying the release or expiry.
    fn hand_off_members(&mut self, token: u64, kind: Removal, out: &mut Outputs) {
        self.set_members_stage(token, Stage::Removing(kind), out);
    }

    /// Moves the key set's holders on this shard to `stage`.
    fn set_members_stage(&mut self, token: u64, stage: Stage, out: &mut Outputs) {
        let keys = self.sets.keys_of(token);
        let members = keys.iter().flat_map(KeySet::iter).filter_map(|key| {
            self.locks
                .current(self.sharding.hash_if_owned(key)?, key, token)
        });
        for holder in Vec::from_iter(members) {
            self.locks.set_stage(holder, stage);
            self.settle(self.locks.holder(holder).lock, out);
        }
    }

    /// Reports a held key set that no client wants, so that the new leader is requested to release
    /// it.
    pub(super) fn orphan_set(&mut self, token: u64, out: &mut Outputs) {
        if let Some(keys) = self.sets.keys_of(token) {
            out.orphans.push(Orphan {
                key: keys.first().into(),
                token,
            });
        }
    }

    /// Proposes an ExpireSet for a set whose lease has ended.
    pub(super) fn expire_set_lease(&mut self, token: u64, out: &mut Outputs) {
        debug_assert_eq!(
            self.role,
            Role::Serving,
            "only the leader may expire leases"
        );
        let Some(id) = self.sets.id(token) else {
            return;
        };
        let set = self.sets.get_mut(id);
        if set.is_removed || set.removal.is_some() {
            return;
        }
        set.removal = Some(Removal::Expire);
        self.stats.in_flight += 1;
        let keys = set.keys();
        out.proposals.push(&[Command::ExpireSet { keys, token }]);
        self.hand_off_members(token, Removal::Expire, out);
    }

    /// Handles a proposed key set command that was lost in a leader change, or whose outcome is
    /// unknown. See [`LockTable::dropped`].
    pub(super) fn dropped_set(
        &mut self,
        command: Command<'_>,
        outcome: ProposalOutcome,
        out: &mut Outputs,
    ) {
        match command {
            Command::ReleaseSet { token, .. } => {
                self.dropped_set_removal(token, Removal::Release, outcome, out);
            }
            Command::ExpireSet { token, .. } => {
                self.dropped_set_removal(token, Removal::Expire, outcome, out);
            }
            Command::GrantSet { keys, attempt, .. } => {
                self.dropped_grant_set(keys, attempt, outcome.reply(), out);
            }
            Command::Grant { .. } | Command::Release { .. } | Command::Expire { .. } => {
                unreachable!("not a key set command")
            }
        }
    }

    fn dropped_set_removal(
        &mut self,
        token: u64,
        kind: Removal,
        outcome: ProposalOutcome,
        out: &mut Outputs,
    ) {
        let id = self.sets.id(token);
        let Some(id) = id.filter(|&id| self.sets.sets.0[id as usize].removal == Some(kind)) else {
            self.stats.unexpected += 1;
            return;
        };
        self.stats.in_flight -= 1;
        let set = self.sets.get_mut(id);
        set.removal = None;
        let waiting = (set.releaser.take(), std::mem::take(&mut set.duplicates));
        let (is_removed, end_ms) = (set.is_removed, set.lease_timer.deadline_ms());
        let mut replied = false;
        for number in waiting.0.into_iter().chain(waiting.1) {
            replied |= self.fail_release(number, outcome.reply(), out);
        }
        let redirected = replied && outcome == ProposalOutcome::Dropped;
        self.set_members_stage(token, Stage::Held, out);
        if !is_removed {
            self.sets.leases.arm(&mut self.sets.sets, id, end_ms);
            if kind == Removal::Release && !redirected {
                // The client's release was lost in the leader change, so request the new leader to
                // release the set.
                self.orphan_set(token, out);
            }
        }
        self.sets.settle(id);
    }
}
