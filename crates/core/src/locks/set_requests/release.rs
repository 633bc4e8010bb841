//! Releasing key sets.

use crate::locks::limits::RELEASE_REPLY_MS;
use crate::locks::reservations::SetMessage;
use crate::locks::table::{LockTable, Role};
use crate::locks::types::key_set::KeySet;
use crate::locks::types::outputs::{LockReply, Outputs};
use crate::locks::types::request::{Origin, Request};
use crate::locks::{Dismissal, Modes};

use super::{Completion, SetRequest, State};

impl LockTable {
    pub(in crate::locks) fn release_set(
        &mut self,
        request: &Request<'_>,
        keys: KeySet<'_>,
        token: u64,
        out: &mut Outputs,
    ) {
        let (origin, arrived_ms) = (request.origin, request.arrived_ms.min(self.now_ms));
        if self.role == Role::Following {
            return self.reply(origin, LockReply::NotActive, out);
        }
        let deadline_ms = arrived_ms.saturating_add(RELEASE_REPLY_MS);
        let release = SetRequest::new(origin, State::Releasing, keys, arrived_ms, deadline_ms);
        match request.dismissal.as_deref() {
            Some(dismissal)
                if self.sets.is_releasable(token)
                    && self.sets.get(token).is_some_and(|set| {
                        set.keys() == keys
                            && (0..keys.len()).any(|it| dismissal.selects(it, &set.modes.0))
                    }) =>
            {
                self.check_token(release, token, Some(dismissal))
            }
            _ => self.continue_release(origin, release, token, out),
        }
        self.flush_set_messages(out);
    }

    fn continue_release(
        &mut self,
        origin: Origin,
        mut request: SetRequest,
        token: u64,
        out: &mut Outputs,
    ) {
        let keys = request.keys();
        match self.sets.keys_of(token) {
            Some(of) if of != keys => {
                // The token belongs to a different key set than the one requested. Reply
                // GroupMismatch if the two sets overlap, and NotFound otherwise.
                let shares = of.iter().any(|key| keys.iter().any(|other| other == key));
                let reply = match shares {
                    true => LockReply::GroupMismatch,
                    false => LockReply::NotFound,
                };
                self.reply(origin, reply, out);
            }
            Some(_) if self.sets.is_releasable(token) => {
                let number = self.set_requests.insert(request);
                self.propose_set_release(token, Some(number), out);
            }
            // Unknown set: check with the shards that own its keys whether the token is current.
            // Skip this while a release or expiry of the set is being applied, as their replies
            // could be stale.
            None if self.set_requests.duplicates_of(token).is_none() => {
                self.check_token(request, token, None);
            }
            _ if self.stats.duplicate_releases >= self.limits.duplicate_releases as u64 => {
                // Too many duplicate releases are waiting. Indeterminate is safe, because retrying
                // a release is harmless.
                self.stats.duplicate_releases_refused += 1;
                self.reply(origin, LockReply::Indeterminate, out);
            }
            _ => {
                request.state = State::Duplicate;
                self.stats.duplicate_releases += 1;
                let number = self.set_requests.insert(request);
                self.add_duplicate(token, number);
            }
        }
    }

    /// Makes release `number` wait until the set's removal has been applied everywhere.
    fn add_duplicate(&mut self, token: u64, number: u32) {
        let mut all = self
            .duplicates_of(token)
            .map(std::mem::take)
            .unwrap_or_default();
        if all.len() == all.capacity() {
            // Those that have timed out would pile up for as long as the removal is stuck.
            all.retain(|it| self.set_requests.requests.contains_key(it));
            all.reserve(all.len());
        }
        all.push(number);
        if let Some(duplicates) = self.duplicates_of(token) {
            *duplicates = all;
        }
    }

    fn duplicates_of(&mut self, token: u64) -> Option<&mut Vec<u32>> {
        self.set_requests
            .duplicates_of(token)
            .or(self.sets.duplicates_of(token))
    }

    /// Has each key's shard check whether the key is held with `token`. With a `dismissal`, only the
    /// selected keys are checked, and their waiters are dismissed.
    fn check_token(&mut self, mut request: SetRequest, token: u64, dismissal: Option<&Dismissal>) {
        let encoded = request.keys.clone();
        let modes = self.sets.get(token).map_or(Modes::EXCLUSIVE, |it| it.modes);
        let keys = || {
            KeySet::known(&encoded)
                .iter()
                .enumerate()
                .filter(|(index, _)| dismissal.is_none_or(|it| it.selects(*index, &modes.0)))
        };
        let left = keys().count();
        request.state = match dismissal {
            Some(_) => State::Dismissing { left, token },
            None => State::Checking {
                left,
                is_current: false,
            },
        };
        let number = self.set_requests.insert(request);
        for (key_index, key) in keys() {
            let check = SetMessage::Check {
                reservation: self.reservation(number, key_index),
                key: key.into(),
                token,
                dismiss: dismissal.copied(),
            };
            self.send_set_message(self.sharding.shard_of(key), check);
        }
    }

    /// Releases the request's key, or the key set that starts with it.
    pub(in crate::locks) fn release_grant(
        &mut self,
        request: &Request<'_>,
        token: u64,
        out: &mut Outputs,
    ) {
        let of = self.sets.keys_of(token);
        match of.filter(|keys| keys.first() == &*request.key) {
            Some(keys) => {
                let keys: Box<[u8]> = keys.as_bytes().into();
                let keys = KeySet::known(&keys);
                self.release_set(request, keys, token, out);
            }
            None => self.release(request, token, out),
        }
    }

    pub(in crate::locks) fn on_checked(
        &mut self,
        number: u32,
        is_current: bool,
        out: &mut Outputs,
    ) {
        let Some(request) = self.set_requests.requests.get_mut(&number) else {
            return;
        };
        if let State::Dismissing {
            ref mut left,
            token,
        } = request.state
        {
            *left -= 1;
            // The grant may have ended meanwhile, so the release starts over.
            if *left == 0
                && let Some(origin) = self.detach_set(number)
                && let Some(mut request) = self.set_requests.remove(number)
            {
                (request.origin, request.state) = (Some(origin), State::Releasing);
                self.continue_release(origin, request, token, out);
            }
            return;
        }
        let State::Checking {
            left,
            is_current: any,
        } = &mut request.state
        else {
            return;
        };
        *left -= 1;
        *any |= is_current;
        if *left == 0 {
            let reply = if *any {
                LockReply::GroupMismatch
            } else {
                LockReply::NotFound
            };
            self.end_set_request(number, reply, out);
        }
    }

    /// Records that this table has applied a ReleaseSet or ExpireSet that it proposed.
    pub(in crate::locks) fn set_removed(
        &mut self,
        entry_token: u64,
        (keys, token): (KeySet<'_>, u64),
        (releaser, duplicates): (Option<u32>, Vec<u32>),
        was_held: bool,
        out: &mut Outputs,
    ) {
        let completion = Completion::Removed {
            token,
            releaser,
            duplicates,
            was_held,
        };
        self.applied_here(entry_token, keys, completion, true, out);
    }

    /// Fails a release. Returns whether its client was still waiting.
    pub(in crate::locks) fn fail_release(
        &mut self,
        number: u32,
        reply: LockReply,
        out: &mut Outputs,
    ) -> bool {
        let waiting = self.set_requests.requests.contains_key(&number);
        self.end_set_request(number, reply, out);
        waiting
    }
}
