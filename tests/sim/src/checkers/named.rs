//! A waiting attempt of a named acquire is displaced only by a later one, never by an earlier request or
//! by a copy at another sender. `one_holder` checks the same for a grant
//! (docs/reference/client-protocol.md, "Named acquires").

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::locks::{Attempt, Owner};
use ticketing_protocol::limits::RESEND_BITS;

use super::Check;
use crate::messages::{Request, Verdict};

#[derive(Debug, Default)]
pub struct Named {
    /// The attempts of each named acquire that have reached any node, including Cancels.
    attempts: BTreeMap<Owner, BTreeSet<Attempt>>,
    queued: BTreeSet<u64>,
}

impl Named {
    pub fn arrived(&mut self, request: &Request) {
        if let Some(attempt) = request.named() {
            let attempts = self.attempts.entry(attempt.owner).or_default();
            attempts.insert(attempt);
        }
    }

    pub fn replied(&mut self, request: &Request, verdict: Verdict) -> Check {
        let Some(own) = request.named() else {
            return Ok(());
        };
        let of_caller = |it: &Attempt| it.number.get() >> RESEND_BITS;
        let is_later = |it: &Attempt| match it.sender == own.sender {
            true => it.number > own.number,
            false => of_caller(it) > of_caller(&own),
        };
        let is_copy = |it: &Attempt| it.sender != own.sender && of_caller(it) == of_caller(&own);
        // A copy can keep an attempt out of the queue, but cannot remove it.
        let may_lose_to = |it| is_later(it) || (is_copy(it) && !self.queued.contains(&request.id));
        match verdict {
            Verdict::Queued { .. } => drop(self.queued.insert(request.id)),
            Verdict::Stale if !self.attempts[&own.owner].iter().any(may_lose_to) => {
                return Err(format!("{request} got Stale, but no attempt supersedes it"));
            }
            Verdict::GroupMismatch => return Err(format!("{request} never changed its terms")),
            _ => {}
        }
        Ok(())
    }
}
