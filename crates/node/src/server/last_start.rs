//! A record of a single node's last start, kept on another disk than its data. Without it, a disk that is not
//! mounted looks like a first start, or uncovers an old copy. A cluster node has its peers for this.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};
use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_core::locks::limits::LEASE_S_MAX;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{DataDir, OpenError, Opened};

use crate::config::Config;

/// The service sets this, so that it outlasts any edit of the config or the command line.
const VARIABLE: &str = "TICKETING_LAST_START_FILE";

/// If this process is a service, its config file or data directory that should exist but does not. The
/// files that make the config invalid may then be on a disk that is yet to be mounted.
#[must_use]
pub fn awaited_path(config_file: &Path) -> Option<PathBuf> {
    let last_start = LastStart::load().ok()??;
    if !config_file.exists() {
        return Some(config_file.to_owned());
    }
    let (data_dir, is_member) = Config::peek_data_dir(config_file)?;
    let is_missing = match is_member {
        true => !matches!(DataDir::peek(&Fs::os(), &data_dir), Ok(Some(_))),
        false => last_start.check(&data_dir).is_err(),
    };
    is_missing.then_some(data_dir)
}

pub(super) struct LastStart {
    path: PathBuf,
    record: Option<Record>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    node_id: String,
    starts: u64,
    /// Only for messages: the directory may move.
    data_dir: String,
}

impl LastStart {
    /// Returns `None` if no record is to be kept.
    pub(super) fn load() -> Result<Option<Self>, FatalError> {
        let Some(path) = std::env::var_os(VARIABLE)
            .filter(|it| !it.is_empty())
            .map(PathBuf::from)
        else {
            return Ok(None);
        };
        let record = match fs::read(&path).and_then(|it| Ok(serde_json::from_slice(&it)?)) {
            Ok(record) => Some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                return Err(Fatal::DataDir.error(format_args!(
                    "{}: cannot read the record of the last start: {error}; make sure that the data \
                     directory's disk is mounted, then delete this file",
                    path.display()
                )));
            }
        };
        Ok(Some(Self { path, record }))
    }

    /// Fails unless `data_dir` has the data of the last start. Changes nothing.
    pub(super) fn check(&self, data_dir: &Path) -> Result<(), FatalError> {
        let Some(last) = &self.record else {
            return Ok(());
        };
        let finding = match DataDir::peek(&Fs::os(), data_dir) {
            Ok(None) => "is missing or empty".to_owned(),
            Ok(Some((found, _))) if found.node_id.to_string() != last.node_id => {
                "belongs to another node".to_owned()
            }
            Ok(Some((_, starts))) if starts < last.starts => "is an old copy".to_owned(),
            Ok(Some(_)) => return Ok(()),
            // An empty mount point is often inaccessible.
            Err(OpenError::NoAccess { .. }) => "is not accessible to the server's user".to_owned(),
            Err(error @ OpenError::Io { .. }) => return Err(Fatal::DataMissing.error(error)),
            Err(error) => return Err(error.into()),
        };
        Err(Fatal::DataMissing.error(format_args!(
            "{}: the data directory {finding}, and this service last ran with data in {}; mount its disk, \
             move the data here, or correct data_dir; to give up that data, wait {LEASE_S_MAX} s for its \
             leases to end, then delete {}",
            data_dir.display(),
            last.data_dir,
            self.path.display()
        )))
    }

    /// Records this start. Call it before serving.
    pub(super) fn store(&self, opened: &Opened) -> Result<(), FatalError> {
        let record = Record {
            node_id: opened.identity.node_id.to_string(),
            starts: opened.store.state().starts,
            data_dir: opened.data_dir.path().display().to_string(),
        };
        self.write(&record).or_else(|error| self.unwritable(&error))
    }

    /// Predicts the result of [`Self::store`].
    pub(super) fn check_writable(&self) -> Result<(), FatalError> {
        std::path::absolute(&self.path)
            .and_then(|path| Ok(access(path.with_file_name(""), Access::WRITE_OK)?))
            .or_else(|error| self.unwritable(&error))
    }

    fn unwritable(&self, error: &io::Error) -> Result<(), FatalError> {
        let problem = format!(
            "{}: cannot record this start: {error}; make its directory writable, or set {VARIABLE} to a \
             file on another disk than the data",
            self.path.display()
        );
        if self.record.is_none() {
            return Err(Fatal::DataDir.error(problem));
        }
        // The earlier record still detects a missing disk, so a full root disk need not stop the node.
        tracing::warn!("{problem}");
        Ok(())
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        let path = std::path::absolute(&self.path)?;
        let temporary = path.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        writeln!(file, "{}", serde_json::to_string(record)?)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(path.with_file_name(""))?.sync_all()
    }
}
