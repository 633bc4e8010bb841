//! Wrong on purpose: the injected bugs that take more than a condition. Only the simulator's mutants get here.

use super::LockTable;
use crate::bug;
use crate::locks::types::{HolderId, LockId, LockReply, Outputs, PendingId, Request};

impl LockTable {
    /// [`bug::ReleasesByOwner`] and [`bug::DismissesWithStaleToken`]. Returns the holder to release.
    pub(super) fn ignore_token(
        &mut self,
        request: &Request<'_>,
        out: &mut Outputs,
    ) -> Option<HolderId> {
        let lock = self.holders.find_lock(request.key_hash, &request.key)?;
        let oldest = self.holders.held(lock).next()?;
        if bug::DismissesWithStaleToken.injected() {
            self.dismiss(oldest, request.dismissal.as_ref()?, out);
            return None;
        }
        let attempt = self.holders.get(oldest).grant.attempt?;
        attempt.is_resume().then_some(oldest)
    }

    /// [`bug::GrantsAfterTimedOut`].
    pub(super) fn grant_late(
        &mut self,
        lock: LockId,
        waiter: PendingId,
        out: &mut Outputs,
    ) -> Result<Option<HolderId>, LockReply> {
        let holder = self.grant_to_waiter(lock, waiter)?;
        self.finish(waiter, LockReply::TimedOut, out);
        Ok(holder)
    }

    /// [`bug::LeaseRestarted`]. Returns whether the lease began before this leader was ready.
    pub(super) fn restart_lease(&mut self, holder: HolderId) -> bool {
        let ready_ms = self.ready_ms.cast_signed();
        let is_older = self.holders.get(holder).granted_ms < ready_ms;
        if is_older {
            self.holders.start_lease(holder, ready_ms);
        }
        is_older
    }
}
