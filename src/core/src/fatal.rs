//! Fatal errors. Each has its own exit code, so that a service manager can decide whether to
//! restart the server.

use std::fmt::Display;
use std::io;

use ticketing_raftlog::{OpenError, is_transient};

/// A reason to exit, with its exit code.
///
/// Codes 1 and 2 belong to the command line. `docs/reference/cli.md` lists all codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fatal {
    /// The machine lacks a requirement, such as io_uring, locked memory or file descriptors.
    Environment = 10,
    /// An address could not be bound.
    Listen = 11,
    /// The data directory is in use, unreadable, in an unknown format, or belongs to another node.
    DataDir = 12,
    /// Acknowledged log data is damaged. Do not restart.
    Corrupt = 13,
    /// A write or sync failed, so the state on disk is unknown.
    Disk = 14,
    /// A bug in the server.
    Panic = 15,
    /// The watchdog could not be started, or an executor ended unexpectedly.
    Executor = 16,
    /// A mapped part of the log could not be read back from the disk (SIGBUS).
    MappedRead = 17,
    /// This node was replaced or removed. Do not restart.
    Replaced = 18,
    /// A majority rejected this node's identity: its data directory is a copy, an old backup, or
    /// has lost data. Do not restart.
    Rejected = 19,
    /// This node's lock state differs from the majority's. Do not restart.
    Diverged = 20,
    /// The node's data is not at its path, perhaps because a disk is not mounted yet. Restart.
    DataMissing = 21,
    /// A file operation other than a sync was interrupted, or the kernel lacked a resource. Restart.
    Transient = 22,
}

impl Fatal {
    /// All variants, for checking the documentation.
    pub const ALL: [Fatal; 13] = [
        Fatal::Environment,
        Fatal::Listen,
        Fatal::DataDir,
        Fatal::Corrupt,
        Fatal::Disk,
        Fatal::Panic,
        Fatal::Executor,
        Fatal::MappedRead,
        Fatal::Replaced,
        Fatal::Rejected,
        Fatal::Diverged,
        Fatal::DataMissing,
        Fatal::Transient,
    ];

    /// The process exit code.
    #[must_use]
    pub fn code(self) -> i32 {
        i32::from(self as u8)
    }

    pub fn error(self, message: impl Display) -> FatalError {
        FatalError {
            kind: self,
            message: message.to_string(),
        }
    }

    /// Looks up a variant by exit code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|fatal| *fatal as u8 == code)
    }
}

/// An error after which the node must exit. State machines return it, and their driver exits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FatalError {
    /// Determines the exit code.
    pub kind: Fatal,
    /// The cause and the remedy, for the operator.
    pub message: String,
}

impl FatalError {
    /// The error to exit with if a restart can cure `error`. `failure` says which operation failed.
    pub fn if_transient(error: &io::Error, failure: impl Display) -> Option<Self> {
        is_transient(error).then(|| {
            Fatal::Transient.error(format_args!(
                "{failure}: {error}; this error is temporary, so restart the node; if it recurs, \
                 check the free memory and the limits on tasks and open files"
            ))
        })
    }
}

impl From<OpenError> for FatalError {
    fn from(error: OpenError) -> Self {
        if let OpenError::Io {
            path,
            action,
            source,
        } = &error
            && let Some(transient) =
                Self::if_transient(source, format_args!("{}: cannot {action}", path.display()))
        {
            return transient;
        }
        let kind = match &error {
            OpenError::Corrupt { .. } => Some(Fatal::Corrupt),
            OpenError::Retired { code, .. } => code.and_then(Fatal::from_code),
            OpenError::Moved { .. } => Some(Fatal::Replaced),
            _ => None,
        };
        kind.unwrap_or(Fatal::DataDir).error(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_unique() {
        let mut codes: Vec<i32> = Fatal::ALL.iter().map(|fatal| fatal.code()).collect();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), Fatal::ALL.len());
        assert!(codes.iter().all(|&code| code > 2 && code < 120));
    }
}
