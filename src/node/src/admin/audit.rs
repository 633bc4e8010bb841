//! The audit log of admin commands: one line before each command runs, and one with its result.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use serde::Serialize;
use ticketing_console::escape;
use ticketing_console::time::rfc3339_millis;
use ticketing_core::channels::admin::AdminResult;

use super::commands::Submission;
use crate::limits::AUDIT_LOG_BYTES;

/// File name of the audit log in the data directory.
const AUDIT_FILE: &str = "audit.jsonl";
/// File name after rotation.
const ROTATED_FILE: &str = "audit.1.jsonl";

/// An append-only file with one JSON object per line.
#[derive(Debug)]
pub struct AuditLog {
    path: PathBuf,
    file: Mutex<Option<File>>,
}

/// Where a command came from.
#[derive(Serialize)]
pub(super) struct Origin {
    /// The address of the HTTP client.
    pub(super) from: SocketAddr,
    /// The ID of the node that received the request, if that node relayed it here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) via: Option<String>,
}

impl From<SocketAddr> for Origin {
    fn from(from: SocketAddr) -> Self {
        Self { from, via: None }
    }
}

#[derive(Serialize)]
struct Line<'a> {
    at: String,
    #[serde(flatten)]
    origin: &'a Origin,
    #[serde(flatten)]
    submission: &'a Submission,
    /// The command's result. `None` in the audit line that is written before the command runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    done: Option<&'a AdminResult>,
}

impl AuditLog {
    /// An audit log in `dir`. The file is opened on the first write.
    #[must_use]
    pub fn in_dir(dir: &Path) -> Self {
        Self {
            path: dir.join(AUDIT_FILE),
            file: Mutex::new(None),
        }
    }

    /// Appends a line and syncs it, rotating the file first if it is full.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn write(
        &self,
        submission: &Submission,
        origin: &Origin,
        done: Option<&AdminResult>,
    ) -> io::Result<()> {
        let at = rfc3339_millis(SystemTime::now()).to_string();
        let json = escape(serde_json::to_string(&submission.command)?);
        let result = done.map(escape);
        tracing::warn!(from = %origin.from, via = origin.via, by = escape(&submission.by), result, "admin command {json}");
        let line = Line {
            at,
            origin,
            submission,
            done,
        };
        let mut text = escape(serde_json::to_string(&line)?);
        text.push('\n');
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let mut open = match file.take() {
            Some(open) if open.metadata()?.len() < AUDIT_LOG_BYTES => open,
            Some(_) => {
                fs::rename(&self.path, self.path.with_file_name(ROTATED_FILE))?;
                self.open()?
            }
            None => self.open()?,
        };
        open.write_all(text.as_bytes())?;
        open.sync_data()?;
        *file = Some(open);
        Ok(())
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::CommandBody;

    #[test]
    fn records_command_and_result() {
        let dir = tempfile::tempdir().expect("temp dir");
        let audit = AuditLog::in_dir(dir.path());
        let submission = Submission {
            command: CommandBody::ForceRelease {
                key: "seat-1".to_owned(),
                token: 7,
                reason: "its host crashed".to_owned(),
            },
            by: "ann".to_owned(),
        };
        let from = &Origin::from(SocketAddr::from(([127, 0, 0, 1], 9)));
        audit.write(&submission, from, None).expect("written");
        audit
            .write(&submission, from, Some(&AdminResult::Accepted))
            .expect("written");
        let text = fs::read_to_string(dir.path().join(AUDIT_FILE)).expect("readable");
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect();
        assert_eq!(lines.len(), 2);
        for line in &lines {
            assert_eq!(
                (&line["command"], &line["key"]),
                (&"force-release".into(), &"seat-1".into())
            );
            assert_eq!(
                (&line["by"], &line["token"]),
                (&"ann".into(), &7_u64.into())
            );
            assert!(line["at"].as_str().is_some_and(|at| at.ends_with('Z')));
        }
        assert!(lines[0]["done"].is_null());
        assert_eq!(lines[1]["done"]["result"], "accepted");
    }

    #[test]
    fn rotates_when_full() {
        let dir = tempfile::tempdir().expect("temp dir");
        let audit = AuditLog::in_dir(dir.path());
        let submission = Submission {
            command: CommandBody::Drain,
            by: String::new(),
        };
        let from = &Origin::from(SocketAddr::from(([127, 0, 0, 1], 9)));
        audit.write(&submission, from, None).expect("written");
        let path = dir.path().join(AUDIT_FILE);
        let grow = |bytes| {
            let file = OpenOptions::new()
                .write(true)
                .open(&path)
                .expect("the audit log should exist");
            file.set_len(bytes).expect("grown");
        };
        grow(AUDIT_LOG_BYTES - 1);
        audit.write(&submission, from, None).expect("written");
        assert!(!dir.path().join(ROTATED_FILE).exists());
        audit.write(&submission, from, None).expect("written");
        assert!(dir.path().join(ROTATED_FILE).exists());
        assert_eq!(
            fs::read_to_string(&path).expect("readable").lines().count(),
            1
        );
    }
}
