//! Times the disk operations in flight. Every operation passes through here, so all have one deadline.

use ticketing_raftlog::fs::CallCounter;

use crate::bug;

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
    Allocate = "allocating or deleting a log segment or the reserve",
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
}

#[derive(Debug, Default)]
pub(crate) struct InFlight {
    // Each component has at most one operation outstanding, or one for each peer and term.
    ops: Vec<Timed>,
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
    progress_ms: u64,
}

impl InFlight {
    /// Notes which operations have made progress. Call it at the start of each turn.
    pub(crate) fn advance(&mut self, now_ms: u64, audit: &CallCounter) {
        self.now_ms = now_ms;
        for op in &mut self.ops {
            let completed = op.calls.as_ref().map_or(0, CallCounter::completed);
            if std::mem::replace(&mut op.completed_calls, completed) != completed {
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
            progress_ms: self.now_ms,
        });
    }

    pub(crate) fn end(&mut self, id: OpId) {
        self.ops.retain(|op| op.id != id);
    }

    /// When the first operation of `kind` started or last completed a call.
    pub(crate) fn since_ms(&self, kind: DiskOpKind) -> Option<u64> {
        let op = self.ops.iter().find(|op| op.kind == kind)?;
        Some(op.progress_ms)
    }

    /// Each operation, with the time at which it started or last completed a call.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (DiskOpKind, u64)> {
        self.ops.iter().map(|op| (op.kind, op.progress_ms))
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::fs::counted;

    use super::*;

    #[test]
    fn a_long_operation_is_timed_from_its_last_completed_call() {
        let (mut ops, calls, audit) = <(InFlight, CallCounter, CallCounter)>::default();
        calls.attach();
        ops.begin(OpId::Numbered(1), DiskOpKind::Allocate, Some(calls));
        counted(|| ops.advance(100, &audit));
        assert!(ops.iter().eq([(DiskOpKind::Allocate, 0)]));
        ops.advance(200, &audit);
        counted(|| ops.advance(300, &audit));
        assert!(ops.iter().eq([(DiskOpKind::Allocate, 200)]));
    }
}
