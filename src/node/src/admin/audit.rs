//! The audit log of admin commands: one line before each command runs, and one with its result.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use ticketing_console::escape;
use ticketing_console::time::rfc3339_millis;
use ticketing_core::channels::admin::AdminResult;
use ticketing_core::rooms::redact_url;
use ticketing_raftlog::fs::{CallCounter, counted};

use super::commands::{CommandBody, Submission};
use crate::limits::{AUDIT_LINES_WAITING, AUDIT_LOG_BYTES, AUDIT_TIMEOUT};

/// File name of the audit log in the data directory.
const AUDIT_FILE: &str = "audit.jsonl";
/// File name after rotation.
const ROTATED_FILE: &str = "audit.1.jsonl";

/// An append-only file with one JSON object per line. A thread of its own writes it, so that a hung disk
/// cannot block the admin server's helpers.
#[derive(Debug)]
pub struct AuditLog {
    lines: SyncSender<(String, SyncSender<io::Result<()>>)>,
    timeout: Duration,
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
    /// Starts the writer of an audit log in `dir`. The file is opened on the first write.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(dir: &Path, disk_timeout_ms: u64, calls: CallCounter) -> io::Result<Self> {
        let (lines, queue) = sync_channel(AUDIT_LINES_WAITING);
        let timeout = AUDIT_TIMEOUT.max(Duration::from_millis(disk_timeout_ms));
        let (this, path) = (Self { lines, timeout }, dir.join(AUDIT_FILE));
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || {
                calls.attach();
                let mut file = None;
                for (text, reply) in queue {
                    // The command may have stopped waiting.
                    let _ = reply.send(counted(|| append(&path, &mut file, &text)));
                }
            })?;
        Ok(this)
    }

    /// Appends a line and syncs it.
    ///
    /// # Errors
    /// Any I/O error, or `TimedOut` if the disk hangs. The line may then still be written later.
    pub(super) fn write(
        &self,
        submission: &Submission,
        origin: &Origin,
        done: Option<&AdminResult>,
    ) -> io::Result<()> {
        let written = self
            .enqueue(submission, origin, done)?
            .recv_timeout(self.timeout);
        written.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Like [`Self::write`], but does not wait.
    pub(super) fn enqueue(
        &self,
        submission: &Submission,
        origin: &Origin,
        done: Option<&AdminResult>,
    ) -> io::Result<Receiver<io::Result<()>>> {
        let submission = &without_secrets(submission);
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
        let (reply, written) = sync_channel(1);
        self.lines
            .try_send((text, reply))
            .map_err(|_| io::ErrorKind::TimedOut)?;
        Ok(written)
    }
}

fn without_secrets(submission: &Submission) -> Submission {
    let mut submission = submission.clone();
    if let CommandBody::CreateRoom { settings, .. } | CommandBody::ChangeRoom { settings, .. } =
        &mut submission.command
    {
        settings.health_url = settings.health_url.as_deref().map(redact_url);
    }
    submission
}

/// Rotates the file first if it is full.
fn append(path: &Path, file: &mut Option<File>, text: &str) -> io::Result<()> {
    let reopen = || {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)
    };
    let mut open = match file.take() {
        Some(open) if open.metadata()?.len() < AUDIT_LOG_BYTES => open,
        Some(_) => {
            fs::rename(path, path.with_file_name(ROTATED_FILE))?;
            reopen()?
        }
        None => reopen()?,
    };
    open.write_all(text.as_bytes())?;
    open.sync_data()?;
    *file = Some(open);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(dir: &Path) -> AuditLog {
        AuditLog::start(dir, 60_000, CallCounter::default()).expect("started")
    }

    #[test]
    fn a_hung_file_times_out_and_queues_a_bounded_number_of_lines() {
        let dir = tempfile::tempdir().expect("temp dir");
        // Opening a FIFO blocks until it has a reader.
        rustix::fs::mkfifoat(rustix::fs::CWD, dir.path().join(AUDIT_FILE), 0o600.into())
            .expect("created");
        let audit = AuditLog {
            timeout: Duration::ZERO,
            ..start(dir.path())
        };
        let submission = Submission {
            command: CommandBody::Drain,
            by: String::new(),
        };
        let from = &Origin::from(SocketAddr::from(([127, 0, 0, 1], 9)));
        let error = audit.write(&submission, from, None).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let attempts = 0..2 * AUDIT_LINES_WAITING;
        let queued = attempts.filter(|_| audit.enqueue(&submission, from, None).is_ok());
        // The writer may or may not have taken the first line yet.
        assert!((AUDIT_LINES_WAITING - 1..=AUDIT_LINES_WAITING).contains(&queued.count()));
    }

    #[test]
    fn records_command_and_result() {
        let dir = tempfile::tempdir().expect("temp dir");
        let audit = start(dir.path());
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
        let audit = start(dir.path());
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
