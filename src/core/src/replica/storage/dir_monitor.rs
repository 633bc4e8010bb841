//! Checks every second that the data directory would survive a restart, and that an idle disk still
//! completes writes (`docs/reference/log-format.md`, "Scrubbing").

use std::io;

use ticketing_raftlog::{DataDir, DirCheck, DirReport, OpenError, is_transient};

use super::submit::Submit;
use crate::bug;
use crate::disk::{disk_error, without_remedy};
use crate::fatal::FatalError;
use crate::limits::{DIR_CHECK_MS, REPAIR_POLL_MS};
use crate::replica::Replica;

pub(crate) struct DirMonitor {
    data_dir: DataDir,
    interval_ms: u64,
    due_ms: u64,
    // When to write to the disk, unless the log has been synced by then.
    probe_due_ms: u64,
    syncs_seen: u64,
    is_busy: bool,
    // Whether the check that follows the closing of the log has started.
    is_last: bool,
    // The damage that the last check found, so that each finding is logged once.
    findings: Vec<String>,
    is_blocked: bool,
    is_moved: bool,
}

#[derive(Debug)]
pub(crate) struct CheckDir {
    check: DirCheck,
    /// Whether to test the disk with a write first.
    is_probe: bool,
}

impl CheckDir {
    pub(crate) fn run(self) -> io::Result<DirReport> {
        if self.is_probe {
            self.check.probe()?;
        }
        Ok(self.check.run())
    }
}

impl DirMonitor {
    pub(crate) fn new(now_ms: u64, data_dir: DataDir, scrub_interval_ms: u64) -> Self {
        let interval_ms = scrub_interval_ms.clamp(REPAIR_POLL_MS, DIR_CHECK_MS);
        Self {
            data_dir,
            interval_ms,
            due_ms: now_ms + interval_ms,
            probe_due_ms: now_ms + DIR_CHECK_MS,
            syncs_seen: 0,
            is_busy: false,
            is_last: false,
            findings: Vec::new(),
            is_blocked: false,
            is_moved: false,
        }
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        let is_waiting = !self.is_busy && !self.is_last;
        is_waiting.then_some(self.due_ms.min(self.probe_due_ms))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_last && !self.is_busy
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.findings.is_empty()
    }

    /// Whether only the operator can repair the directory. Rewriting the log would then fail, and
    /// stop a node that could otherwise keep serving.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub(crate) fn is_moved(&self) -> bool {
        self.is_moved
    }
}

impl Replica {
    /// Starts a check if one is due. A graceful shutdown ends with one, for the latest damage.
    pub(in crate::replica) fn check_dir(&mut self) {
        let (dir, now_ms, syncs) = (&mut self.dir, self.now.ms(), self.counters.syncs.get());
        // A write in progress tests the disk too, and on a slow disk a probe would delay the next.
        let is_writing = self.writer.is_syncing();
        if std::mem::replace(&mut dir.syncs_seen, syncs) != syncs || is_writing {
            dir.probe_due_ms = now_ms + DIR_CHECK_MS;
        }
        if self.scrubber.wants_dir_check(self.writer.log()) {
            dir.due_ms = now_ms;
        }
        let is_last = self.writer.is_closed();
        if dir
            .next_deadline_ms()
            .is_none_or(|at_ms| now_ms < at_ms && !is_last)
        {
            return;
        }
        let is_probe = now_ms >= dir.probe_due_ms;
        if is_probe {
            dir.probe_due_ms = now_ms + DIR_CHECK_MS;
        }
        (dir.is_busy, dir.is_last) = (true, is_last);
        let check = dir.data_dir.check(
            self.writer.log(),
            self.scrubber.start_dir_check(self.writer.log()),
            self.writer.store(),
            self.cluster.as_ref().and_then(|it| it.peers.saved_file()),
        );
        self.actions.submit(CheckDir { check, is_probe });
    }

    /// Reports a check's findings, and starts the repairs that the check could not make itself.
    pub(in crate::replica) fn dir_checked(
        &mut self,
        report: io::Result<DirReport>,
    ) -> Result<(), FatalError> {
        let now_ms = self.now.ms();
        (self.dir.is_busy, self.dir.due_ms) = (false, now_ms + self.dir.interval_ms);
        let mut report =
            report.map_err(|error| disk_error(&error, "a test write to the data directory"))?;
        self.counters.set_disk_space(report.space);
        self.dir.data_dir.checked(&mut report, self.writer.log());
        if let Some(OpenError::Io { source, .. }) = &report.failure
            && is_transient(source)
        {
            // The next check tries again.
            return Ok(());
        }
        self.dir.is_moved = report.is_moved;
        self.dir.is_blocked = report.failure.is_some();
        self.scrubber
            .dir_checked(&report, self.writer.log_mut(), &self.counters);
        let repairs = self.start_repairs(&report);
        let is_complete = report.covers_state(self.writer.store()) || repairs.is_some();
        let rewritten = report.repaired.iter().cloned();
        let rewritten = rewritten.chain(repairs.into_iter().flatten());
        let mut findings: Vec<_> = rewritten
            .map(|it| format!("{it}; repairing it; find out what changed it"))
            .collect();
        findings.extend(report.failure.map(|error| {
            let finding = without_remedy(&error);
            format!(
                "{finding}; this node cannot repair that; correct it, and do not restart the node \
                 until it logs \"storage repaired\""
            )
        }));
        for finding in findings.iter().filter(|it| !self.dir.findings.contains(it)) {
            tracing::error!("{finding}");
            self.counters.storage_damaged.set(1);
            self.counters.storage_errors.add(1);
            // Whatever changed one file may have changed others.
            self.scrubber.hasten(now_ms);
            self.dir.due_ms = self.dir.due_ms.min(now_ms + REPAIR_POLL_MS);
        }
        if is_complete || !findings.is_empty() {
            self.dir.findings = findings;
            self.counters.dir_checks.add(1);
        }
        Ok(())
    }

    /// Rewrites the files that change while the node runs. Returns what was wrong with them.
    fn start_repairs(&mut self, report: &DirReport) -> Option<Vec<String>> {
        let mut findings = Vec::new();
        if let Some(finding) = report.state_damage(self.writer.store())
            && !bug::IgnoresStateFile.injected()
        {
            findings.push(finding.to_owned());
            self.writer.rewrite_state(&mut self.actions);
        }
        if let Some(cluster) = &mut self.cluster
            && let Some(finding) = report.peers_damage(cluster.peers.saved_file())
        {
            findings.push(finding.to_owned());
            cluster.peers.save_again();
        }
        (!findings.is_empty()).then_some(findings)
    }
}
