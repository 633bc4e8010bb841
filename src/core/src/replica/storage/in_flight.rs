//! Times the disk operations in flight. Every operation passes through here, so all have one deadline.
//!
//! Only a close or an unlink gets longer. It can take seconds on a disk that commits well, and a change of leader
//! would cost the clients more than it does.

use ticketing_raftlog::fs::CallCounter;

use crate::bug;

/// A close, an unmap or an unlink is timed only after this many disk timeouts.
const CLEANUP_GRACE_TIMEOUTS: u64 = 10;

macro_rules! kinds {
    ($($variant:ident = $description:literal,)*) => {
        /// The purpose of a disk operation. The order is part of the peer protocol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum DiskOpKind {
            $(#[doc = $description] $variant,)*
        }

        impl DiskOpKind {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Names the operation in the log.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

kinds! {
    WriteLog = "writing the log",
    WriteState = "writing the state file",
    ReadLogForShards = "reading the log to apply it",
    ReadLogForPeer = "reading the log for a peer",
    Allocate = "allocating, closing or deleting a file",
    WriteSnapshot = "writing a snapshot",
    LoadSnapshot = "loading a snapshot",
    ReadSnapshotForPeer = "reading a snapshot for a peer",
    StoreSnapshot = "storing the leader's snapshot",
    InstallSnapshot = "installing the leader's snapshot",
    Scrub = "verifying the log and the snapshot",
    CheckDir = "checking the data directory",
    SaveCommitTimes = "saving the commit times",
    SavePeers = "saving the peers' identities or addresses",
    WriteAuditLog = "writing the audit log",
}

/// Pairs an operation with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpId {
    /// At most one append is outstanding.
    Append,
    /// The admin server writes the audit log on a thread of its own.
    Audit,
    Numbered(u64),
    /// Numbered too. It makes only cleanup calls.
    Cleanup(u64),
}

#[derive(Debug)]
pub(crate) struct InFlight {
    // Each component has at most one operation outstanding, or one for each peer and term. The cleaner has its
    // own limit.
    ops: Vec<Timed>,
    cleanup_grace_ms: u64,
    now_ms: u64,
    audit_call: Option<u64>,
}

#[derive(Debug)]
struct Timed {
    id: OpId,
    kind: DiskOpKind,
    // `None` if the operation is timed as a whole.
    calls: Option<CallCounter>,
    completed_calls: u64,
    is_cleaning_up: bool,
    progress_ms: u64,
}

impl InFlight {
    pub(crate) fn new(disk_timeout_ms: u64) -> Self {
        Self {
            ops: Vec::new(),
            cleanup_grace_ms: CLEANUP_GRACE_TIMEOUTS * disk_timeout_ms,
            now_ms: 0,
            audit_call: None,
        }
    }

    /// Does not count `paused_ms` against the operations, whose threads were probably paused too. Restarting their
    /// clocks instead would hide a hung disk from a process that is paused again and again.
    pub(crate) fn discount_pause(&mut self, paused_ms: u64) {
        for op in &mut self.ops {
            op.progress_ms += paused_ms;
        }
    }

    /// Notes which operations have made progress. Call it at the start of each turn.
    pub(crate) fn advance(&mut self, now_ms: u64, audit: &CallCounter) {
        self.now_ms = now_ms;
        for op in &mut self.ops {
            let calls = op
                .calls
                .as_ref()
                .map(CallCounter::progress)
                .unwrap_or_default();
            op.is_cleaning_up = calls.is_cleaning_up;
            if std::mem::replace(&mut op.completed_calls, calls.completed) != calls.completed {
                op.progress_ms = now_ms;
            }
        }
        let call = audit.current();
        if std::mem::replace(&mut self.audit_call, call) != call {
            self.end(OpId::Audit);
            if call.is_some() {
                self.begin(OpId::Audit, DiskOpKind::WriteAuditLog, None);
            }
        }
    }

    pub(super) fn begin(&mut self, id: OpId, kind: DiskOpKind, calls: Option<CallCounter>) {
        if bug::TimesOnlyAppends.injected() && id != OpId::Append && kind != DiskOpKind::CheckDir {
            return;
        }
        self.ops.push(Timed {
            id,
            kind,
            calls,
            completed_calls: 0,
            is_cleaning_up: false,
            progress_ms: self.now_ms,
        });
    }

    pub(crate) fn end(&mut self, id: OpId) {
        self.ops.retain(|op| op.id != id);
    }

    /// When the first operation of `kind` started or last completed a call.
    pub(crate) fn since_ms(&self, kind: DiskOpKind) -> Option<u64> {
        let (_, since_ms) = self.iter().find(|(found, _)| *found == kind)?;
        Some(since_ms)
    }

    /// Each operation, with the time at which it started or last completed a call. Cleanup is left out during its
    /// grace period, and timed from the end of that.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (DiskOpKind, u64)> {
        self.ops.iter().filter_map(|op| {
            let has_grace = op.is_cleaning_up || matches!(op.id, OpId::Cleanup(_));
            let since_ms = match has_grace && !bug::BlamesSlowCleanup.injected() {
                true => op.progress_ms + self.cleanup_grace_ms,
                false => op.progress_ms,
            };
            (since_ms <= self.now_ms).then_some((op.kind, since_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::fs::{counted, counted_cleanup};

    use super::*;

    #[test]
    fn a_long_operation_is_timed_from_its_last_completed_call() {
        let (calls, audit) = <(CallCounter, CallCounter)>::default();
        let mut ops = InFlight::new(700);
        calls.attach();
        ops.begin(OpId::Numbered(1), DiskOpKind::Allocate, Some(calls));
        counted(|| ops.advance(100, &audit));
        assert!(ops.iter().eq([(DiskOpKind::Allocate, 0)]));
        ops.advance(200, &audit);
        counted(|| ops.advance(300, &audit));
        assert!(ops.iter().eq([(DiskOpKind::Allocate, 200)]));
    }

    #[test]
    fn a_close_or_an_unlink_is_timed_only_after_its_grace_period() {
        let (calls, audit) = <(CallCounter, CallCounter)>::default();
        let mut ops = InFlight::new(700);
        calls.attach();
        ops.begin(OpId::Numbered(1), DiskOpKind::Scrub, Some(calls));
        ops.begin(OpId::Cleanup(2), DiskOpKind::Allocate, None);
        counted_cleanup(|| {
            ops.advance(6_999, &audit);
            assert_eq!(ops.iter().count(), 0);
            ops.advance(7_000, &audit);
            assert!(ops.iter().map(|(_, since_ms)| since_ms).eq([7_000; 2]));
        });
        counted(|| ops.advance(7_100, &audit));
        assert_eq!(ops.since_ms(DiskOpKind::Scrub), Some(7_100));
    }
}
