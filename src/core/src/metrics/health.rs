//! Why a member is unhealthy. The log, `status`, the dashboard, `/readyz`, the metrics and the
//! deployment scripts all report these problems.
//!
//! To add one, append it to the list below and to `docs/reference/metrics.md`, and call
//! [`Health::set`] on the node that has it. Its peers learn of it from its keepalives.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

macro_rules! problems {
    ($($variant:ident = $label:literal, $description:literal;)*) => {
        /// A reason why the cluster cannot count on a member, now or after its next restart.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Problem {
            $(#[doc = $description] $variant,)*
        }

        impl Problem {
            /// Every problem, in the order of their bits in the peer protocol.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The `reason` in metrics, logs and `/status`.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)*
                }
            }

            const fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

problems! {
    Unreachable = "unreachable", "there is no connection to it; `ticketing status` shows the last error";
    Silent = "silent",
        "it is connected but sends nothing; check for a frozen process or a partition";
    Lagging = "lagging",
        "it is seconds behind the leader, or has never replied to it; check its disk and network";
    NoLeader = "no_leader", "it knows no leader; check that it can reach a majority";
    ExecutorStalled = "executor_stalled",
        "an executor makes no progress; check for a hung file system, swapping or a busy core";
    DiskHung = "disk_hung",
        "a disk operation takes longer than raft.disk_timeout_ms; check its log, and the volume of \
         its data_dir";
    DiskFull = "disk_full", "it has no space for its log; free space in its data_dir";
    StorageDamaged = "storage_damaged",
        "files in its data_dir are damaged or missing; do not restart it, and see its log";
    DataDirMoved = "data_dir_moved",
        "its data_dir was renamed, deleted, unmounted or mounted over; do not restart it until \
         the directory is back";
    ConfigInvalid = "config_invalid",
        "its config, token or certificate files would fail the next start; run \
         `ticketing check-config` on it";
    Diverged = "diverged",
        "no majority agrees on the lock state; keep the data directories and report this bug";
    Refused = "refused", "a peer refuses its identity, so it neither votes nor serves; see its log";
    CertificateExpired = "certificate_expired",
        "its client certificate or CA has expired, so new clients fail; replace the certificate's files";
    TokensAhead = "tokens_ahead",
        "its fencing tokens are ahead of the time, so do not restore a backup now; its log has the \
         cause and the remedy";
    TailUncertain = "tail_uncertain",
        "it found the end of its log torn or damaged, and may lack entries that it acknowledged; \
         keep the other nodes running until it has caught up with a leader";
    Incompatible = "incompatible",
        "it and the reporting node run builds that cannot decode each other's messages; return the \
         minority to the majority's binary, or stop all nodes to change it";
    DroppedWrite = "dropped_write",
        "a crash lost or damaged the end of its log, so it grants no lock until every lease that the log \
         may have held has ended; this ends by itself, and a restart does not shorten it";
}

const _: () = assert!(Problem::ALL.len() < u32::BITS as usize);

impl Problem {
    /// Whether the problem concerns only the member's next start or a restore, or ends once it leads.
    #[must_use]
    pub const fn allows_leading(self) -> bool {
        self.is_latent() || matches!(self, Self::NoLeader)
    }

    const fn bit(self) -> u32 {
        1 << self as u32
    }

    /// Most disk operations delay no request, and all nodes perform them at about the same time. So a hung
    /// disk counts only once it has stalled the log. After a dropped write, releases and rooms still need the node.
    const fn allows_serving(self) -> bool {
        self.is_latent() || matches!(self, Self::DiskHung | Self::DroppedWrite)
    }

    const fn is_latent(self) -> bool {
        matches!(
            self,
            Self::StorageDamaged | Self::DataDirMoved | Self::ConfigInvalid | Self::TokensAhead
        )
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.label(), self.description())
    }
}

/// A set of problems. A member is healthy if its set is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Problems(u32);

impl Problems {
    /// Ignores the bits that this version does not know.
    #[must_use]
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits & ((1 << Problem::ALL.len()) - 1))
    }

    /// The encoding in the peer protocol.
    #[must_use]
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// Whether the member is healthy.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[must_use]
    pub const fn contains(self, problem: Problem) -> bool {
        self.0 & problem.bit() != 0
    }

    /// The set with `problem` added, if there is one.
    #[must_use]
    pub fn with(self, problem: Option<Problem>) -> Self {
        Self(self.0 | problem.map_or(0, Problem::bit))
    }

    /// The problems in the order of [`Problem::ALL`].
    pub fn iter(self) -> impl Iterator<Item = Problem> {
        let all = Problem::ALL.iter().copied();
        all.filter(move |&problem| self.contains(problem))
    }
}

/// This node's own problems. Any thread may set one.
#[derive(Debug, Default)]
pub struct Health {
    problems: AtomicU32,
    is_log_stalled: AtomicBool,
}

impl Health {
    #[must_use]
    pub fn get(&self) -> Problems {
        Problems(self.problems.load(Ordering::Relaxed))
    }

    /// Whether this node's problems leave it ready for clients.
    #[must_use]
    pub fn allows_serving(&self) -> bool {
        !self.is_log_stalled.load(Ordering::Relaxed)
            && self.get().iter().all(Problem::allows_serving)
    }

    /// Records whether a hung disk has long kept this node from writing or applying its log. Logs a change.
    pub(crate) fn set_log_stalled(&self, is_stalled: bool) {
        if self.is_log_stalled.swap(is_stalled, Ordering::Relaxed) != is_stalled {
            match is_stalled {
                true => tracing::warn!(
                    "the log makes no progress while the disk hangs; failing /readyz"
                ),
                false => tracing::warn!("the log is no longer stalled"),
            }
        }
    }

    /// Adds or removes a problem, and logs a change. Cheap if nothing changes.
    pub fn set(&self, problem: Problem, is_present: bool) {
        if self.get().contains(problem) == is_present {
            return;
        }
        match is_present {
            true => self.problems.fetch_or(problem.bit(), Ordering::Relaxed),
            false => self.problems.fetch_and(!problem.bit(), Ordering::Relaxed),
        };
        match is_present {
            true => tracing::warn!("this node is unhealthy: {problem}"),
            false => tracing::warn!("this node has recovered from {}", problem.label()),
        }
    }
}
