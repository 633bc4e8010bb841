//! The audit log of admin commands: one line before each command runs, and one with its result.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

use super::commands::SignedOrder;
use crate::channels::admin::Done;
use crate::limits::ORDERS_RECORD_BYTES;

/// File name of the audit log in the data directory.
pub const ORDERS_FILE: &str = "orders.jsonl";
/// File name after rotation.
const EARLIER_FILE: &str = "orders.1.jsonl";
/// The audit log's files, oldest first.
pub const ORDER_FILES: [&str; 2] = [EARLIER_FILE, ORDERS_FILE];

/// An append-only file with one JSON object per line.
#[derive(Debug)]
pub struct Record {
    path: PathBuf,
    file: Mutex<Option<File>>,
}

#[derive(Serialize)]
struct Line<'a> {
    at: String,
    from: SocketAddr,
    #[serde(flatten)]
    signed: &'a SignedOrder,
    /// Absent from the line written before the command runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    done: Option<&'a Done>,
}

impl Record {
    /// An audit log in `dir`. The file is opened on the first write.
    #[must_use]
    pub fn in_folder(dir: &Path) -> Self {
        Self {
            path: dir.join(ORDERS_FILE),
            file: Mutex::new(None),
        }
    }

    /// Appends a line and syncs it, rotating the file first if it is full.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(
        &self,
        signed: &SignedOrder,
        from: SocketAddr,
        done: Option<&Done>,
    ) -> io::Result<()> {
        let at = jiff::Timestamp::now().to_string();
        let json = serde_json::to_string(&signed.order)?;
        let result = done.map(ToString::to_string);
        tracing::warn!(%from, by = signed.by, result, "admin command {json}");
        let line = Line {
            at,
            from,
            signed,
            done,
        };
        let mut text = serde_json::to_string(&line)?;
        text.push('\n');
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let mut open = match file.take() {
            Some(open) if open.metadata()?.len() < ORDERS_RECORD_BYTES => open,
            Some(_) => {
                fs::rename(&self.path, self.path.with_file_name(EARLIER_FILE))?;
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
    use crate::admin::OrderBody;

    #[test]
    fn records_command_and_result() {
        let dir = tempfile::tempdir().expect("temp dir");
        let record = Record::in_folder(dir.path());
        let signed = SignedOrder {
            order: OrderBody::ForceRelease {
                key: "seat-1".to_owned(),
                token: 7,
                reason: "its host crashed".to_owned(),
            },
            by: "ann".to_owned(),
        };
        let from = ([127, 0, 0, 1], 9).into();
        record.write(&signed, from, None).expect("written");
        record
            .write(&signed, from, Some(&Done::Accepted))
            .expect("written");
        let text = fs::read_to_string(dir.path().join(ORDERS_FILE)).expect("readable");
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect();
        assert_eq!(lines.len(), 2);
        for line in &lines {
            assert_eq!(
                (&line["order"], &line["key"]),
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
        let record = Record::in_folder(dir.path());
        let signed = SignedOrder {
            order: OrderBody::Drain,
            by: String::new(),
        };
        let from = ([127, 0, 0, 1], 9).into();
        record.write(&signed, from, None).expect("written");
        let path = dir.path().join(ORDERS_FILE);
        let grow = |bytes| {
            let file = OpenOptions::new().write(true).open(&path).expect("there");
            file.set_len(bytes).expect("grown");
        };
        grow(ORDERS_RECORD_BYTES - 1);
        record.write(&signed, from, None).expect("written");
        assert!(!dir.path().join(EARLIER_FILE).exists());
        record.write(&signed, from, None).expect("written");
        assert!(dir.path().join(EARLIER_FILE).exists());
        assert_eq!(
            fs::read_to_string(&path).expect("readable").lines().count(),
            1
        );
    }
}
