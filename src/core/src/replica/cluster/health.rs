//! Decides which members are unhealthy ([`crate::metrics::health`]), and ranks them as successors.
//! Only leadership changes and readiness depend on the result.

use std::collections::BTreeMap;

use ticketing_raftlog::raft::{Config, Core, Input, Role};
use ticketing_raftlog::{LogIndex, NodeId};

use super::disk_history::DiskHistory;
use super::settings::Comparison;
use super::stuck_leader::can_win_without_leader;
use crate::bug;
use crate::fatal::FatalError;
use crate::limits::{DISK_RECOVERY_MS, HEALTH_CHECK_MS};
use crate::metrics::health::{Health, Problem, Problems};
use crate::peers::{OwnHealth, Peers, Quarantine};
use crate::replica::{DiskOpKind, Replica};

/// How long a member may be disconnected before it is unhealthy. It allows for a reconnect.
const MEMBER_ABSENT_MS: u64 = 1_000;
/// How long a member may send nothing, or know no leader, before it is unhealthy.
const MEMBER_SILENT_MS: u64 = 2_000;
/// How long a member may take to persist a committed entry before it is unhealthy.
const MEMBER_LAGGING_MS: u64 = 3_000;
/// A successor is slow if its commits would take this much longer than 1.5 times the fastest one's.
const SUCCESSOR_SLOW_MS: u64 = 5;
/// A node stops being ready once its log has stalled for this many disk timeouts. Until then it is just slow,
/// as the other nodes may be too.
const LOG_STALLED_TIMEOUTS: u64 = 10;

#[derive(Debug)]
pub(crate) struct HealthMonitor {
    node_id: NodeId,
    pub(super) disk_timeout_ms: u64,
    started_ms: u64,
    now_ms: u64,
    // When this node last resumed after a pause. Disks and peers are not blamed for earlier time.
    awake_since_ms: u64,
    due_ms: u64,
    hung_until_ms: u64,
    full_until_ms: u64,
    disk_history: DiskHistory,
    // While the disk hangs: the next entry to apply, and since when work has been waiting for it.
    unapplied: Option<(LogIndex, u64)>,
    leader_known_ms: u64,
    members: BTreeMap<NodeId, Member>,
}

/// Another member, as this node sees it.
#[derive(Debug, Default)]
struct Member {
    problems: Problems,
    connected_ms: u64,
    // Only on the leader.
    lag: Option<Lag>,
}

/// Measures lag in time, because no number of entries suits both an idle and a busy cluster.
#[derive(Debug)]
struct Lag {
    // The commit index at `since_ms`, which the member has to reach.
    target: LogIndex,
    since_ms: u64,
    is_lagging: bool,
}

impl Replica {
    /// Updates the problems of this node and of its peers.
    pub(in crate::replica) fn check_health(&mut self) -> Result<(), FatalError> {
        let (monitor, health) = (&mut self.health, &self.counters.health);
        monitor.advance(self.now.ms());
        let was_hung = monitor.is_disk_hung();
        monitor.check_disk(
            self.actions
                .in_flight
                .iter()
                .min_by_key(|&(_, since_ms)| since_ms),
            self.space.is_full(),
            health,
        );
        health.set(Problem::StorageDamaged, self.scrubber.is_repairing());
        health.set(Problem::DataDirMoved, self.dir.is_moved());
        if monitor.is_disk_hung() && !was_hung {
            self.writer.test_append();
        }
        if !monitor.take_due() || !self.writer.is_open() {
            return Ok(());
        }
        self.check_log_progress();
        self.review_formats();
        self.review_cluster()
    }

    /// Fails readiness if a hung disk keeps this node from writing or applying its log.
    fn check_log_progress(&mut self) {
        let next = self.dispatcher.next();
        let has_work = next <= self.core.last_index() || !self.proposals.is_empty();
        let writing_since_ms = self.actions.in_flight.since_ms(DiskOpKind::WriteLog);
        let monitor = &mut self.health;
        let is_stalled = monitor.is_log_stalled(has_work.then_some(next), writing_since_ms)
            && !bug::ReadyWhileLogStalls.injected()
            || bug::UnreadyWhileDiskHangs.injected() && monitor.is_disk_hung();
        self.counters.health.set_log_stalled(is_stalled);
    }

    fn review_cluster(&mut self) -> Result<(), FatalError> {
        let (monitor, health) = (&mut self.health, &self.counters.health);
        let Some(cluster) = &mut self.cluster else {
            return Ok(());
        };
        health.set(Problem::Diverged, cluster.hashes.has_diverged());
        let is_refused = matches!(cluster.peers.quarantine(), Some(Quarantine::Refused(..)));
        health.set(Problem::Refused, is_refused);
        health.set(Problem::TailUncertain, self.core.is_tail_uncertain());
        monitor.check_leader(&self.core, &cluster.peers, health);
        for (kind, since_ms) in self.actions.in_flight.iter() {
            let waited_ms = monitor.waited_ms(since_ms);
            if waited_ms >= monitor.disk_timeout_ms {
                monitor.disk_history.record(monitor.now_ms, kind, waited_ms);
            }
        }
        let was_leader_hung = monitor.is_leader_hung(&self.core);
        let lagging = monitor.check_members(&self.core, &cluster.peers);
        if monitor.is_leader_hung(&self.core)
            && !was_leader_hung
            && !monitor.is_disk_hung()
            && !bug::SkipsTestVote.injected()
        {
            // The leader may give way, so show it whether this node could vote quickly. A disk that already
            // hangs needs no test, and a further sync would only slow it down.
            self.writer.test_vote();
        }
        cluster.peers.set_health(OwnHealth {
            problems: health.get(),
            lagging,
            is_willing: cluster.is_willing_to_lead(&self.flags),
            write_ms: self.writer.write_ms(),
            disk_waits_ms: monitor.disk_history.waits_ms(monitor.now_ms),
        });
        cluster
            .settings
            .check(self.now.ms(), &self.core, &cluster.peers);
        let locks = cluster.settings.locks_capacity(&self.core);
        self.flags.set_locks_max(locks.map(|it| it.max(1) as usize));
        let numbers = cluster.settings.numbers_capacity(&self.core);
        self.flags.room_quota.set_cluster_numbers_max(numbers);
        let penalties = monitor.penalties(&self.core, &cluster.peers, &cluster.settings);
        penalties
            .into_iter()
            .try_for_each(|input| self.step(input))?;
        self.yield_if_stuck()
    }
}

impl HealthMonitor {
    pub(crate) fn new(now_ms: u64, node_id: NodeId, disk_timeout_ms: u64) -> Self {
        Self {
            node_id,
            disk_timeout_ms,
            started_ms: now_ms,
            now_ms,
            awake_since_ms: now_ms,
            due_ms: now_ms,
            hung_until_ms: 0,
            full_until_ms: 0,
            disk_history: DiskHistory::default(),
            unapplied: None,
            leader_known_ms: now_ms,
            members: BTreeMap::new(),
        }
    }

    /// A pause before this time goes unnoticed, so it is never more than half a disk timeout away.
    pub(crate) fn next_deadline_ms(&self) -> u64 {
        self.due_ms.min(self.now_ms + self.disk_timeout_ms / 2)
    }

    /// How long a turn that starts at `now_ms` is overdue. The process was not running for that long.
    pub(crate) fn lateness_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.next_deadline_ms())
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn is_leader_overdue(&self) -> bool {
        self.waited_ms(self.leader_known_ms) >= MEMBER_SILENT_MS
    }

    pub(super) fn is_disk_hung(&self) -> bool {
        self.now_ms < self.hung_until_ms
    }

    pub(crate) fn uptime_ms(&self) -> u64 {
        self.now_ms - self.started_ms
    }

    /// Makes the next turn review the members.
    pub(crate) fn hasten(&mut self) {
        self.due_ms = self.now_ms;
    }

    /// The problems of another member.
    pub(crate) fn problems_of(&self, node: NodeId) -> Problems {
        let member = self.members.get(&node);
        member.map(|member| member.problems).unwrap_or_default()
    }

    fn is_leader_hung(&self, core: &Core) -> bool {
        let problems = core.leader().map(|leader| self.problems_of(leader));
        problems.is_some_and(|problems| problems.contains(Problem::DiskHung))
    }

    fn advance(&mut self, now_ms: u64) {
        if now_ms > self.now_ms + MEMBER_ABSENT_MS {
            self.awake_since_ms = now_ms;
        }
        self.now_ms = now_ms;
    }

    fn take_due(&mut self) -> bool {
        let is_due = self.now_ms >= self.due_ms;
        if is_due {
            // The keepalives are aligned in the same way, so that both share one wake-up.
            self.due_ms = (self.now_ms + 1).next_multiple_of(HEALTH_CHECK_MS);
        }
        is_due
    }

    pub(super) fn waited_ms(&self, since_ms: u64) -> u64 {
        self.now_ms
            .saturating_sub(since_ms.max(self.awake_since_ms))
    }

    /// Whether an operation in flight has taken too long, or follows one of its kind that did. Otherwise a slow
    /// disk would look fast just after each operation ends.
    pub(super) fn counts_as_hanging(&self, kind: DiskOpKind, since_ms: u64) -> bool {
        self.waited_ms(since_ms) >= self.disk_timeout_ms
            || self.disk_history.waits_ms(self.now_ms)[kind as usize] > 0
    }

    fn check_disk(&mut self, oldest: Option<(DiskOpKind, u64)>, is_full: bool, health: &Health) {
        if let Some((kind, since_ms)) = oldest
            && self.waited_ms(since_ms) >= self.disk_timeout_ms
            && !bug::HidesHungDisk.injected()
        {
            if !self.is_disk_hung() {
                let (operation, waited_ms) = (kind.description(), self.waited_ms(since_ms));
                tracing::warn!("{operation} has made no progress for {waited_ms} ms");
            }
            self.hung_until_ms = self.now_ms + DISK_RECOVERY_MS;
        }
        if is_full {
            self.full_until_ms = self.now_ms + DISK_RECOVERY_MS;
        }
        health.set(Problem::DiskHung, self.is_disk_hung());
        health.set(Problem::DiskFull, self.now_ms < self.full_until_ms);
    }

    /// `unapplied` is the next entry to apply, if any entry or proposal is waiting.
    fn is_log_stalled(
        &mut self,
        unapplied: Option<LogIndex>,
        writing_since_ms: Option<u64>,
    ) -> bool {
        let unchanged = self.unapplied.filter(|(next, _)| Some(*next) == unapplied);
        let unapplied = unapplied.filter(|_| self.is_disk_hung());
        self.unapplied = unapplied.map(|next| unchanged.unwrap_or((next, self.now_ms)));
        let waits = [
            self.unapplied.map(|(_, since_ms)| since_ms),
            writing_since_ms,
        ];
        let limit_ms = LOG_STALLED_TIMEOUTS * self.disk_timeout_ms;
        let mut waits = waits.into_iter().flatten();
        waits.any(|since_ms| self.waited_ms(since_ms) >= limit_ms)
    }

    fn check_leader(&mut self, core: &Core, peers: &Peers, health: &Health) {
        if let Some(leader) = core.leader() {
            self.leader_known_ms = self.now_ms;
            let report = peers.report_of(leader);
            health.set(
                Problem::Lagging,
                report.is_some_and(|(_, it)| it.receiver_lags),
            );
            health.set(Problem::NoLeader, false);
        } else if self.is_leader_overdue() {
            health.set(Problem::NoLeader, true);
        }
    }

    /// Returns the members that lag this leader.
    fn check_members(&mut self, core: &Core, peers: &Peers) -> Vec<NodeId> {
        let (config, mut lagging) = (core.config().config, Vec::new());
        self.members.retain(|&node, _| config.is_member(node));
        let (own_id, now_ms) = (self.node_id, self.now_ms);
        for node in config.members().filter(|&node| node != own_id) {
            let mut member = self.members.remove(&node).unwrap_or(Member {
                connected_ms: now_ms,
                ..Member::default()
            });
            let progress = core.peers().find(|peer| peer.node == node);
            let progress = progress.filter(|_| core.role() == Role::Leader);
            member.lag = progress.map(|peer| self.lag(member.lag, peer.matched, core.commit()));
            let is_lagging = member.lag.as_ref().is_some_and(|lag| lag.is_lagging);
            lagging.extend(is_lagging.then_some(node));
            let only = |problem| Problems::default().with(Some(problem));
            let problems = match peers.report_of(node) {
                _ if peers.incompatibility(node).is_some() => only(Problem::Incompatible),
                None if self.waited_ms(member.connected_ms) >= MEMBER_ABSENT_MS => {
                    only(Problem::Unreachable)
                }
                None => member.problems,
                Some((heard_ms, _)) if self.waited_ms(heard_ms) >= MEMBER_SILENT_MS => {
                    only(Problem::Silent)
                }
                Some((_, report)) => Problems::from_bits(report.problems)
                    .with(is_lagging.then_some(Problem::Lagging)),
            };
            if peers.is_connected(node) {
                member.connected_ms = now_ms;
            }
            if std::mem::replace(&mut member.problems, problems) != problems {
                log_change(&name_of(node, &config), problems);
            }
            self.members.insert(node, member);
        }
        lagging
    }

    /// Ranks the voters as successors of this leader, with one bit per drawback, the worst first.
    fn penalties(&self, core: &Core, peers: &Peers, settings: &Comparison) -> Vec<Input> {
        let config = core.config().config.settled();
        let voters = Vec::from_iter(config.voters().iter().filter_map(|&node| {
            let member = self.members.get(&node)?;
            let progress = core.peers().find(|peer| peer.node == node)?;
            let (_, report) = peers.report_of(node).unwrap_or_default();
            let drawbacks = [
                !report.is_willing,
                !progress.keeps_up || !member.problems.iter().all(Problem::allows_leading),
                !can_win_without_leader(core, peers, node, |_| true),
                settings.differs(node),
            ];
            let class = drawbacks
                .iter()
                .fold(0, |bits, &it| bits << 1 | u8::from(it));
            Some((class, report.commit_ms, node))
        }));
        let best_ms = voters.iter().min().map_or(0, |best| best.1);
        let slow_ms = best_ms.saturating_add(best_ms / 2 + SUCCESSOR_SLOW_MS);
        let input = |(class, commit_ms, peer)| Input::Penalty {
            peer,
            penalty: class << 1 | u8::from(commit_ms > slow_ms),
        };
        voters.into_iter().map(input).collect()
    }

    /// A member lags from when it misses a target until it reaches one in time.
    fn lag(&self, before: Option<Lag>, matched: LogIndex, commit: LogIndex) -> Lag {
        let is_late = |lag: &Lag| self.waited_ms(lag.since_ms) >= MEMBER_LAGGING_MS;
        match before {
            Some(lag) if matched < lag.target => Lag {
                is_lagging: lag.is_lagging || is_late(&lag),
                ..lag
            },
            reached => Lag {
                // The match index is 0 until the member replies, and so is a new commit index.
                target: commit.max(LogIndex(1)),
                since_ms: self.now_ms,
                is_lagging: reached.as_ref().is_some_and(is_late) && matched < commit,
            },
        }
    }
}

pub(crate) fn name_of(node: NodeId, config: &Config) -> String {
    match config.slot_of(node) {
        Some(slot) => format!("slot {}", slot.0),
        None => format!("node {node}"),
    }
}

fn log_change(name: &str, problems: Problems) {
    let described: Vec<_> = problems.iter().map(|it| it.to_string()).collect();
    match problems.is_empty() {
        true => tracing::warn!("{name} is healthy again"),
        false => tracing::warn!("{name} is unhealthy: {}", described.join(". ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_MS: u64 = 1_000;

    fn monitor() -> HealthMonitor {
        HealthMonitor::new(0, NodeId([1; 16]), TIMEOUT_MS)
    }

    fn run_until(monitor: &mut HealthMonitor, end_ms: u64) {
        (monitor.now_ms..=end_ms).for_each(|now_ms| monitor.advance(now_ms));
    }

    #[test]
    fn a_disk_is_hung_from_its_timeout_until_it_has_stayed_well() {
        let (mut monitor, health) = (monitor(), Health::default());
        let mut is_hung = |at_ms, since_ms: Option<u64>| {
            run_until(&mut monitor, at_ms);
            monitor.check_disk(Some(DiskOpKind::Scrub).zip(since_ms), false, &health);
            health.get().contains(Problem::DiskHung)
        };
        assert!(!is_hung(TIMEOUT_MS - 1, Some(0)));
        assert!(is_hung(TIMEOUT_MS, Some(0)));
        assert!(is_hung(TIMEOUT_MS + DISK_RECOVERY_MS - 1, None));
        assert!(!is_hung(TIMEOUT_MS + DISK_RECOVERY_MS, None));
    }

    #[test]
    fn an_operation_counts_as_hanging_at_once_if_the_previous_one_hung() {
        let (mut monitor, read) = (monitor(), DiskOpKind::ReadLogForPeer);
        run_until(&mut monitor, TIMEOUT_MS);
        assert!(monitor.counts_as_hanging(read, 0));
        assert!(!monitor.counts_as_hanging(read, TIMEOUT_MS));
        monitor.disk_history.record(TIMEOUT_MS, read, TIMEOUT_MS);
        assert!(monitor.counts_as_hanging(read, TIMEOUT_MS));
        assert!(!monitor.counts_as_hanging(DiskOpKind::WriteLog, TIMEOUT_MS));
    }

    #[test]
    fn the_log_is_stalled_only_by_a_long_write_or_by_work_that_makes_no_progress() {
        const LIMIT_MS: u64 = LOG_STALLED_TIMEOUTS * TIMEOUT_MS;
        let (mut monitor, health) = (monitor(), Health::default());
        let mut is_stalled = |at_ms, unapplied: Option<u64>, writing_since_ms| {
            run_until(&mut monitor, at_ms);
            monitor.check_disk(Some((DiskOpKind::Scrub, 0)), false, &health);
            monitor.is_log_stalled(unapplied.map(LogIndex), writing_since_ms)
        };
        assert!(!is_stalled(LIMIT_MS, None, None), "it is idle");
        assert!(!is_stalled(LIMIT_MS, Some(1), Some(1)));
        assert!(
            !is_stalled(2 * LIMIT_MS, Some(2), None),
            "it applies entries"
        );
        assert!(!is_stalled(3 * LIMIT_MS - 1, Some(2), None));
        assert!(is_stalled(3 * LIMIT_MS, Some(2), None));
        assert!(is_stalled(3 * LIMIT_MS, None, Some(2 * LIMIT_MS)));
    }

    #[test]
    fn a_paused_process_does_not_blame_its_disk() {
        let (mut monitor, health) = (monitor(), Health::default());
        monitor.advance(60_000);
        monitor.check_disk(Some((DiskOpKind::Scrub, 0)), false, &health);
        assert!(health.get().is_empty());
    }

    #[test]
    fn a_member_lags_until_it_reaches_a_target_in_time() {
        let (mut monitor, mut lag) = (monitor(), None);
        let mut is_lagging = |at_ms, matched, commit| {
            run_until(&mut monitor, at_ms);
            let next = monitor.lag(lag.take(), LogIndex(matched), LogIndex(commit));
            lag.insert(next).is_lagging
        };
        assert!(!is_lagging(0, 0, 0));
        assert!(!is_lagging(MEMBER_LAGGING_MS - 1, 0, 10));
        assert!(is_lagging(MEMBER_LAGGING_MS, 0, 10), "it never replied");
        assert!(is_lagging(10_000, 10, 500), "it reached the target late");
        assert!(is_lagging(10_100, 400, 600));
        assert!(!is_lagging(10_200, 500, 700));
    }
}
