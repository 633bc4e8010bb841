//! Membership changes, one at a time (paper section 6; thesis chapter 4).

use super::config::{Change, ChangeRefusal};
use super::core::Core;
use super::progress::State;
use super::types::{AppendKind, Output, Role};
use crate::limits::{CONFIG_BYTES, PROMOTION_LAG_ENTRIES};

impl Core {
    pub(super) fn change(&mut self, change: Change, outputs: &mut Vec<Output>) {
        match self.check_change(change) {
            Ok(kind) => {
                self.append_own(1, CONFIG_BYTES, kind, outputs);
                self.send_entries_to_all(outputs);
            }
            Err(reason) => outputs.push(Output::ChangeRefused { change, reason }),
        }
    }

    fn check_change(&self, change: Change) -> Result<AppendKind, ChangeRefusal> {
        let current = self.configs.current();
        if self.role() != Role::Leader {
            return Err(ChangeRefusal::NotLeader);
        }
        if current.config.is_single() {
            return Err(ChangeRefusal::SingleMode);
        }
        if self.is_transferring() {
            return Err(ChangeRefusal::Transferring);
        }
        if self.commit < self.state.leader().term_start {
            // Wait until this term's no-op commits. Before that, a previous leader's membership
            // change could still commit and conflict with this change.
            return Err(ChangeRefusal::NotReady);
        }
        if current.config.replacement().is_some() || current.index > self.commit {
            return Err(ChangeRefusal::Busy);
        }
        let config = current.config.changed(change)?;
        if let Change::Replace { new, .. } = change {
            // The new voter counts toward quorums as soon as the change is appended, so it must
            // already be caught up or it could stall commits (thesis 4.2.1).
            let learner = self.state.peers().iter().find(|peer| peer.id == new);
            let caught_up = learner.is_some_and(|peer| {
                let lag = (self.last().index.0 - peer.matched.0)
                    .saturating_sub(peer.entries_per_round_trip);
                let streams = matches!(peer.state, State::Stream);
                self.is_responsive(peer) && streams && lag <= PROMOTION_LAG_ENTRIES
            });
            if !caught_up {
                return Err(ChangeRefusal::NotCaughtUp);
            }
        }
        Ok(AppendKind::Config(config))
    }

    /// Continues a membership change after the commit index advances: exits joint consensus once it
    /// is committed, or steps down if this leader was removed.
    ///
    /// A joint configuration inherited from an earlier leader commits with this leader's no-op,
    /// which needs both majorities.
    pub(super) fn advance_membership_change(&mut self, outputs: &mut Vec<Output>) {
        let current = *self.configs.current();
        if current.index > self.commit || self.commit < self.state.leader().term_start {
            return;
        }
        if current.config.replacement().is_some() {
            let kind = AppendKind::Config(current.config.settled());
            self.append_own(1, CONFIG_BYTES, kind, outputs);
            self.send_entries_to_all(outputs);
        } else if !current.config.is_voter(self.node_id) && !self.is_transferring() {
            self.transfer_and_step_down(outputs);
        }
    }
}
