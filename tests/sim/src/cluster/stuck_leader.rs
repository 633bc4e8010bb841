//! Hangs one kind of disk operation on the leader until faults stop. Nodes leave and return, so that the
//! rarer kinds occur and commits depend on them. The cluster must keep granting locks.

use ticketing_core::peers::wire::{self, Frame};
use ticketing_core::replica::DiskOpKind;
use ticketing_raftlog::raft::Body;

use super::sim::{Event, Sim};
use crate::checkers::Check;
use crate::checkers::progress::STUCK_US;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;
use crate::world::network::Block;

const POLL_US: Us = 200 * MS;

#[derive(Debug)]
pub struct StuckLeader {
    host: usize,
    /// `None` if the disk works, but the entries that the leader sends are lost.
    kind: Option<DiskOpKind>,
    /// When the fault begins, and the absent nodes return.
    since_us: Us,
    /// A follower that stops for good at that time or soon after.
    leaver: Option<(usize, Us)>,
    /// Whether a majority of healthy nodes runs without the leader.
    is_replaceable: bool,
}

impl Sim {
    pub fn step_stuck_leader(&mut self) {
        let now_us = self.now_us();
        let Some(stuck) = &mut self.stuck else {
            let delay_us = self.plan_stuck_leader().unwrap_or(POLL_US);
            return self.events.after(delay_us, Event::StuckLeader);
        };
        if let Some(kind) = stuck.kind {
            let machine = &mut self.hosts[stuck.host];
            (machine.hung_kinds, machine.hung_until_us) = (vec![kind], self.plan.heal_at_us);
        }
        if let Some((host, _)) = stuck.leaver.take_if(|(_, at_us)| now_us >= *at_us) {
            self.end_process(host, false);
        }
        let check = self.check_stuck_leader();
        self.checkers.check("progress", check);
        self.events.after(POLL_US, Event::StuckLeader);
    }

    /// Whether `frame` is lost. Heartbeats still arrive, so only the lack of commits shows this fault.
    pub fn loses_entries(&self, from: usize, frame: &Frame<'_>) -> bool {
        let is_stuck =
            |it: &StuckLeader| it.host == from && it.kind.is_none() && self.now_us() >= it.since_us;
        self.stuck.as_ref().is_some_and(is_stuck)
            && matches!(frame.body, wire::Body::Raft(Body::Append { .. }, _))
    }

    /// Stops the nodes that will have to catch up. Returns the time until the fault begins.
    fn plan_stuck_leader(&mut self) -> Option<Us> {
        use DiskOpKind::*;
        let host = self
            .leader()
            .filter(|it| self.process(*it).replica.is_ready())?;
        let (nodes, mut rng) = (self.plan.nodes, self.fault_rng.fork(0));
        let mut followers = Vec::from_iter((0..nodes).filter(|it| *it != host));
        rng.shuffle(&mut followers);
        // Commits depend on the first two in the most ways. The simulator has no audit log.
        let kinds = if rng.chance(300) {
            &[WriteState, ReadLogForPeer]
        } else {
            DiskOpKind::ALL
        };
        let kind = Some(*rng.pick(kinds)).filter(|it| *it != WriteAuditLog);
        // Of three nodes, two must keep serving if their commits do not need the hung operation.
        let is_replaceable = !(nodes == 3
            && matches!(kind, Some(WriteState | Scrub | CheckDir | SaveCommitTimes))
            && self.plan.sync_ceiling_step == ticketing_raftlog::limits::SYNC_CEILING_STEP
            && rng.chance(500));
        let absent = match kind {
            _ if !is_replaceable => &[][..],
            // Only a node that starts or lags does these.
            Some(LoadSnapshot | StoreSnapshot | InstallSnapshot) => &[host],
            Some(ReadSnapshotForPeer) => &followers[..nodes / 2],
            _ => &followers[..*rng.pick(&[0, nodes / 2, nodes / 2, nodes - 1])],
        };
        let delay_us = rng.range(100, 5_000) * MS;
        for &node in absent {
            self.end_process(node, false);
            self.events.after(delay_us + MS, Event::Start(node));
        }
        let since_us = self.now_us() + delay_us;
        let leaver = (nodes == 5 || !is_replaceable)
            .then(|| (followers[nodes - 2], since_us + rng.range(MS, SECOND)));
        // A harmless hang on a follower rules out a transfer, but must not keep a useless leader in office.
        let has_bystander =
            matches!(kind, None | Some(WriteState | ReadLogForPeer)) && rng.chance(300);
        if has_bystander {
            let machine = &mut self.hosts[followers[0]];
            (machine.hung_kinds, machine.hung_until_us) = (vec![CheckDir], self.plan.heal_at_us);
        }
        // The only other node with the whole log then needs the leader's vote.
        let has_broken_link =
            nodes == 5 && kind == Some(ReadLogForPeer) && absent.len() == 2 && rng.chance(500);
        if has_broken_link {
            self.partition(&[followers[0]], &followers[1..3], Block::Packets);
        }
        self.stuck = Some(StuckLeader {
            host,
            kind,
            since_us,
            leaver,
            is_replaceable: is_replaceable && !has_bystander && !has_broken_link,
        });
        self.trace(|| format!("{:?}", self.stuck));
        self.checkers.commits_stall(self.plan.heal_at_us);
        self.checkers.backoff.disrupted();
        Some(delay_us)
    }

    fn check_stuck_leader(&mut self) -> Check {
        let Some(StuckLeader {
            host,
            kind,
            since_us,
            is_replaceable,
            ..
        }) = self.stuck
        else {
            return Ok(());
        };
        let (now_us, fault) = (
            self.now_us(),
            kind.map_or("sending entries", DiskOpKind::description),
        );
        if now_us > since_us + STUCK_US && !self.checkers.progress.has_granted(now_us - STUCK_US, 0)
        {
            return Err(format!(
                "no grant for {} ms while {fault} hangs on node {host}",
                STUCK_US / MS
            ));
        }
        let process = self.hosts[host].process.as_ref();
        let Some(process) = process.filter(|it| it.hung_for_us(now_us) > STUCK_US) else {
            return Ok(());
        };
        self.checkers.reached(fault);
        // A leader that cannot record the returning peers cannot admit them, and so sees no majority. One
        // without a state file stays while it can commit.
        let may_stay = matches!(kind, Some(DiskOpKind::SavePeers | DiskOpKind::WriteState));
        if is_replaceable && self.leader() == Some(host) && !may_stay {
            return Err(format!("node {host} still leads, although {fault} hangs"));
        }
        let log = process.replica.log();
        let needed = log.batches().next().map(|it| it.segment.segment_id());
        // A segment can also be in use for its sync marks alone.
        match log
            .segments()
            .filter(|it| Some(it.segment_id()) < needed)
            .count()
        {
            0..=2 => Ok(()),
            kept => Err(format!(
                "node {host} keeps {kept} compacted segments while {fault} hangs"
            )),
        }
    }
}
