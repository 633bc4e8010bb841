//! Decides whether a leader whose write has stalled should step down.
//!
//! That helps only if the other voters' disks are faster, and their past writes cannot show that:
//! all disks may have just become slow. So the leader *probes* its peers, which each time one write.
//!
//! They must also be able to elect a successor without this leader, which may never persist a vote.

use super::core::Core;
use super::message::Body;
use super::roles::RoleState;
use super::types::Output;
use crate::bug;
use crate::types::NodeId;

/// After a probe, the leader's write may take this many times as long as the peers' writes did. On
/// an equally slow disk, it can be queued behind several other flushes.
const TOLERANCE_FACTOR: u64 = 5;
/// When the peers' disks become fast again, the leader's disk has this many disk timeouts to follow.
const RECOVERY_TIMEOUTS: u64 = 3;

/// The leader's probes. At most one is outstanding.
#[derive(Debug, Default)]
pub(super) struct Prober {
    id: u64,
    sent_ms: u64,
    is_outstanding: bool,
    /// The stall of the latest probe, and of the latest completed one, by the time when it began.
    probed_stall: Option<u64>,
    judged_stall: Option<u64>,
    tolerated_until_ms: u64,
}

/// A follower's latest probe.
#[derive(Debug, Clone, Copy)]
pub(super) struct Probe {
    id: u64,
    since_ms: u64,
    write_ms: Option<u64>,
}

impl Core {
    /// Probes the peers while a write stalls. Returns whether they are doing better than this leader.
    pub(super) fn check_stalled_disk(&mut self, outputs: &mut Vec<Output>) -> bool {
        if bug::YieldsToSlowPeers.injected() {
            return self.disk_is_hung();
        }
        self.complete_probe();
        // Start early, so that a hung leader has its result by the timeout.
        let interval_ms = self.timing.disk_hung_ms / 2;
        if !self.write_is_stalled(interval_ms) {
            return false;
        }
        let may_yield = self.disk_is_hung() && !self.state.leader().is_irreplaceable;
        let prober = &mut self.state.leader_mut().prober;
        if may_yield
            && prober.judged_stall == self.writing_since_ms
            && self.now_ms >= prober.tolerated_until_ms
        {
            return true;
        }
        if !prober.is_outstanding && self.now_ms - prober.sent_ms >= interval_ms {
            (prober.id, prober.sent_ms) = (prober.id + 1, self.now_ms);
            (prober.is_outstanding, prober.probed_stall) = (true, self.writing_since_ms);
            for pos in 0..self.state.peers().len() {
                self.state.peer_mut(pos).probe_write_ms = None;
                self.send_disk_probe(pos, outputs);
            }
        }
        false
    }

    pub(super) fn set_replaceable(&mut self, is_replaceable: bool) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.is_irreplaceable = !is_replaceable;
        }
    }

    /// Sends the outstanding probe, unless the peer has replied to it.
    pub(super) fn send_disk_probe(&self, pos: usize, outputs: &mut Vec<Output>) {
        let (prober, peer) = (&self.state.leader().prober, &self.state.peers()[pos]);
        if prober.is_outstanding
            && peer.probe_write_ms.is_none()
            && self.current_config().is_voter(peer.id)
        {
            self.send(peer.id, Body::DiskProbe { id: prober.id }, outputs);
        }
    }

    pub(super) fn handle_disk_probe(&mut self, from: NodeId, id: u64, outputs: &mut Vec<Output>) {
        match &mut self.state {
            RoleState::Follower(follower) if self.leader == Some(from) => {
                if follower.probe.is_none_or(|probe| probe.id < id) {
                    follower.probe = Some(Probe {
                        id,
                        since_ms: self.now_ms,
                        write_ms: None,
                    });
                    outputs.push(Output::ProbeDisk);
                }
                // The leader repeats a probe whose reply was lost.
                self.reply_to_probe(outputs);
            }
            _ => {}
        }
    }

    pub(super) fn disk_probed(&mut self, write_ms: u64, outputs: &mut Vec<Output>) {
        if let RoleState::Follower(follower) = &mut self.state
            && let Some(probe) = &mut follower.probe
        {
            probe.write_ms = Some(write_ms.max(self.now_ms - probe.since_ms));
            self.reply_to_probe(outputs);
        }
    }

    pub(super) fn handle_disk_probe_reply(&mut self, from: NodeId, id: u64, write_ms: u64) {
        if let Some(pos) = self.heard_from(from)
            && id == self.state.leader().prober.id
        {
            self.state.peer_mut(pos).probe_write_ms = Some(write_ms);
        }
    }

    fn reply_to_probe(&self, outputs: &mut Vec<Output>) {
        if let (Some(leader), RoleState::Follower(follower)) = (self.leader, &self.state)
            && let Some(Probe {
                id,
                write_ms: Some(write_ms),
                ..
            }) = follower.probe
        {
            self.send(leader, Body::DiskProbeReply { id, write_ms }, outputs);
        }
    }

    /// A probe is complete once a majority without this leader has written. Unreachable peers count
    /// toward it, because the others may still reach them.
    fn complete_probe(&mut self) {
        if !self.state.leader().prober.is_outstanding {
            return;
        }
        let has_quorum = self.quorum_value(0, |peer| {
            u64::from(peer.probe_write_ms.is_some() || !self.is_responsive(peer))
        }) == 1;
        let replies = self.state.peers().iter().map(|peer| peer.probe_write_ms);
        let Some(write_ms) = replies.flatten().max().filter(|_| has_quorum) else {
            return;
        };
        let due_ms = write_ms
            .saturating_mul(TOLERANCE_FACTOR)
            .saturating_add(self.now_ms);
        let prober = &mut self.state.leader_mut().prober;
        prober.is_outstanding = false;
        // Only a stall's first probe extends the deadline. Otherwise slow peers would keep a hung
        // leader in office.
        if std::mem::replace(&mut prober.judged_stall, prober.probed_stall) != prober.probed_stall {
            prober.tolerated_until_ms = prober.tolerated_until_ms.max(due_ms);
        }
        let latest_ms = due_ms.saturating_add(RECOVERY_TIMEOUTS * self.timing.disk_hung_ms);
        prober.tolerated_until_ms = prober.tolerated_until_ms.min(latest_ms);
    }
}
