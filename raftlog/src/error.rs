//! Errors from opening a data directory. Each message includes a remedy.

use std::io;
use std::path::{Path, PathBuf};

use crate::format::BlockFault;
use crate::types::Mode;

/// The remedy in every error that an attempt to add or remove voters causes.
pub const FIXED_SIZE: &str = "the number of nodes cannot change, so move to a new cluster for that \
                              (see docs/guide/maintenance.md)";

/// Ends every error that leads to `cluster init --from`.
pub const GROWING: &str = "(see docs/guide/installing.md#grow-from-one-node)";

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the directory's lock.
    #[error(
        "{}: in use by another process{}; stop that process or use a different data directory",
        dir.display(), .holder.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    Locked {
        dir: PathBuf,
        /// The PID in the lock file, if readable.
        holder: Option<u32>,
    },
    /// A write submitted by a previous process has not completed.
    #[error(
        "{}: a write from a previous process is still in flight, so the log cannot be recovered \
         yet; check why the disk is stalled, then restart",
        file.display()
    )]
    WriteInFlight {
        /// The segment.
        file: PathBuf,
    },
    /// A file has an unsupported format version. No data was changed.
    #[error(
        "{}: format version {found} is not supported (this binary reads version {supported}); \
         start the release that wrote it",
        file.display()
    )]
    UnsupportedVersion {
        file: PathBuf,
        /// The file's version.
        found: u32,
        /// The newest version that this binary reads.
        supported: u32,
    },
    #[error(
        "{}: not a Ticketing file (wrong magic number); check the data directory path, and if it \
         is correct, replace this node",
        file.display()
    )]
    WrongMagic { file: PathBuf },
    /// The directory is neither empty nor a data directory.
    #[error(
        "{}: not a Ticketing data directory ({reason}); use an empty or new directory for a new \
         node, or replace the node if it has lost files",
        dir.display()
    )]
    Foreign {
        dir: PathBuf,
        /// The unexpected or missing file.
        reason: String,
    },
    /// The directory was created for the other mode (single or cluster).
    #[error(
        "{}: {}", dir.display(), match found {
            Mode::Cluster => format!("this data directory belongs to a cluster node, not a single node; start \
                 with that node's config file, or use another directory; {FIXED_SIZE}"),
            Mode::Single => format!("this data directory belongs to a single node, not a cluster node; start in \
                 single mode, or carry its data to a new cluster with `ticketing cluster init --from` {GROWING}"),
        }
    )]
    WrongMode {
        dir: PathBuf,
        /// The mode that the directory was created for.
        found: Mode,
    },
    /// A cluster node's data directory is missing or incomplete.
    #[error(
        "{}: data directory is missing or not initialized; mount its disk, correct data_dir or, \
         if the data is lost, replace this node with `ticketing cluster add-node` (a node that \
         lost its data must not rejoin under its old id)",
        dir.display()
    )]
    NotInitialized { dir: PathBuf },
    /// A member's directory was prepared, but not activated.
    #[error(
        "{}: `ticketing cluster init --from` was interrupted before it completed this data directory; run that \
         command again, and then repeat any copy of the node's directory",
        dir.display()
    )]
    Pending { dir: PathBuf },
    /// A single node's data has moved to a cluster.
    #[error(
        "{}: this single node is retired: {reason}; use that cluster, because running both would give a key two \
         holders {GROWING}",
        dir.display()
    )]
    Moved { dir: PathBuf, reason: String },
    #[error(
        "{}: not a single node's data directory: {reason}; pass the single node's config file or its data_dir",
        dir.display()
    )]
    NotSingle { dir: PathBuf, reason: &'static str },
    /// [`crate::DataDir::plan_install`] was given a directory in which a node has run.
    #[error(
        "{}: a node has already run in this data directory, so it must not be copied; stop that \
         node, move the original to {}, and give it to the server's user",
        dir.display(), to.display()
    )]
    Used { dir: PathBuf, to: PathBuf },
    /// The machine crashed while the node ran with memory durability.
    #[error(
        "{}: the machine went down while this node kept its log in memory only, so acknowledged \
         entries are lost and it must not rejoin under its old id; replace it with `ticketing \
         cluster add-node`",
        dir.display()
    )]
    MemoryLogLost { dir: PathBuf },
    /// [`crate::retire`] permanently barred this node from starting.
    #[error(
        "{}: this data directory is retired: {reason}; if the cluster still needs this node, \
         replace it (`ticketing cluster add-node`); never restart it by removing the `retired` \
         file, which can give a key two holders",
        dir.display()
    )]
    Retired {
        dir: PathBuf,
        /// The exit code with which the node stopped permanently.
        code: Option<u8>,
        reason: String,
    },
    #[error(
        "{}: corrupt at offset {offset}: {reason}; keep the data directory for inspection and \
         replace this node",
        file.display()
    )]
    Corrupt {
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        reason: String,
    },
    #[error(
        "{}: this path or one of its parents is not a directory; specify a directory for the \
         data (a new node creates it)",
        path.display()
    )]
    NotADirectory { path: PathBuf },
    #[error(
        "{}: parent directory does not exist; create it or correct the path (the systemd unit \
         has its own temporary directories)",
        dir.display()
    )]
    NoParent { dir: PathBuf },
    /// Permission was denied, or the file system is read-only.
    #[error(
        "{}: {source}; {}", path.display(), match source.kind() {
            io::ErrorKind::ReadOnlyFilesystem => "the systemd unit makes every path outside its \
                 ReadWritePaths read-only, so set data_dir to a path in /var/lib/ticketing, or add \
                 ReadWritePaths=PATH with `systemctl edit ticketing`; otherwise, check that the \
                 file system is mounted read-write",
            _ => "give the server's user read and write access to the data directory and its \
                 contents, as with chown -R; with the systemd unit, it must also be in \
                 /var/lib/ticketing or another of its ReadWritePaths, and not in /home or /root",
        }
    )]
    NoAccess { path: PathBuf, source: io::Error },
    #[error(
        "{}: {source}; free some space on that file system (at least two log segments) and restart",
        path.display()
    )]
    NoSpace { path: PathBuf, source: io::Error },
    /// An option is out of range.
    #[error("invalid log option: {reason}; change the configuration")]
    BadOption {
        /// The option and its valid range.
        reason: String,
    },
    /// Any other I/O error.
    #[error("{}: cannot {action}: {source}; check the disk and the kernel log, then restart", path.display())]
    Io {
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        source: io::Error,
    },
}

impl OpenError {
    /// Maps an I/O error to the variant whose message suggests the right remedy.
    pub(crate) fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        let path = path.to_path_buf();
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                Self::NoAccess { path, source }
            }
            io::ErrorKind::NotADirectory => Self::NotADirectory { path },
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { path, source }
            }
            _ => Self::Io {
                path,
                action,
                source,
            },
        }
    }

    pub(crate) fn corrupt(file: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Corrupt {
            file: file.to_path_buf(),
            offset,
            reason: reason.into(),
        }
    }

    /// Attaches the file path to a header error.
    pub(crate) fn block(file: &Path, fault: BlockFault) -> Self {
        let file = file.to_path_buf();
        match fault {
            BlockFault::WrongMagic => Self::WrongMagic { file },
            BlockFault::Damaged => Self::Corrupt {
                file,
                offset: 0,
                reason: "header checksum mismatch".into(),
            },
            BlockFault::Version { found, kind } => Self::UnsupportedVersion {
                file,
                found,
                supported: kind.version,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_io_errors() {
        let classify = |kind| OpenError::io(Path::new("/d/log"), "write", io::Error::from(kind));
        for kind in [
            io::ErrorKind::PermissionDenied,
            io::ErrorKind::ReadOnlyFilesystem,
        ] {
            assert!(matches!(classify(kind), OpenError::NoAccess { .. }));
        }
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            let error = classify(kind);
            assert!(matches!(error, OpenError::NoSpace { .. }));
            assert!(error.to_string().contains("free some space"));
        }
        let error = classify(io::ErrorKind::NotADirectory);
        assert!(matches!(error, OpenError::NotADirectory { .. }));
        let error = classify(io::ErrorKind::TimedOut);
        assert!(matches!(error, OpenError::Io { .. }));
        assert!(error.to_string().starts_with("/d/log: cannot write"));
    }

    #[test]
    fn every_message_is_one_line() {
        let file = PathBuf::from("/d/log/00000001.seg");
        let messages = [
            OpenError::corrupt(&file, 4096, "damage").to_string(),
            OpenError::block(
                &file,
                BlockFault::Version {
                    found: 9,
                    kind: crate::format::SEGMENT,
                },
            )
            .to_string(),
            OpenError::block(&file, BlockFault::WrongMagic).to_string(),
            OpenError::Locked {
                dir: file.clone(),
                holder: None,
            }
            .to_string(),
            OpenError::WriteInFlight { file: file.clone() }.to_string(),
        ];
        for message in messages {
            assert!(
                !message.contains('\n') && message.contains("00000001.seg"),
                "{message}"
            );
        }
    }
}
