//! A record of a service's last start, kept on another disk than its data. Without it, a disk that is not
//! mounted looks like a first start, or uncovers a single node's old copy.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};
use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_core::locks::limits::LEASE_S_MAX;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::FIRST_INDEX;
use ticketing_raftlog::{
    DataDir, InitialState, Mode, NewMember, NodeId, OpenError, OpenOptions, Opened,
};

use super::single_data::check_replaceable;
use crate::config::DataDirs;

/// The service sets this, so that it outlasts any edit of the config or the command line.
const VARIABLE: &str = "TICKETING_LAST_START_FILE";
/// The value of [`VARIABLE`] in the systemd unit.
const UNIT_FILE: &str = "/etc/ticketing-state/last-start";
/// The package's data directory for a single node, beside that for a cluster node.
const SINGLE_DIR: &str = "data";

/// The node that a service creates at its first start.
pub(super) type Installation = (NewMember, InitialState);

/// If this process is a service, its config file or data directory that should exist but does not. The
/// files that make the config invalid may then be on a disk that is yet to be mounted.
#[must_use]
pub fn awaited_path(config_file: &Path) -> Option<PathBuf> {
    let last_start = LastStart::load().ok()??;
    if !config_file.exists() {
        return Some(config_file.to_owned());
    }
    let dirs = DataDirs::peek(config_file)?;
    let unused = dirs.unused.as_deref().and_then(node_in);
    let is_missing = match dirs.is_member {
        true => node_in(&dirs.live).is_none() && unused.is_none_or(|it| last_start.was_of(it)),
        false => last_start.check(&dirs.live).is_err(),
    };
    is_missing.then_some(dirs.live)
}

/// Fails if `dir` is the unused directory of a node that this host's service has run. A node that is
/// started by hand with the service's config would use it.
pub(super) fn refuse_leftover(dir: &Path) -> Result<(), FatalError> {
    let record = LastStart::read(UNIT_FILE.into())
        .ok()
        .and_then(|it| it.record);
    match (record, DataDir::peek(&Fs::os(), dir)) {
        (Some(last), Ok(Some((found, 0)))) if last.node_id == found.node_id.to_string() => {
            Err(Fatal::DataDir.error(format_args!(
                "{}: this data directory is unused, but its node has run with data in {}; use \
                 `systemctl start ticketing` with that data, or replace the node if it is lost",
                dir.display(),
                last.data_dir
            )))
        }
        _ => Ok(()),
    }
}

/// Fails if `dir` is a copy of the single node that this host's service has run. A cluster that is founded on a copy
/// would lack the later grants, and leave the original able to start.
///
/// # Errors
/// As described.
pub fn refuse_copy(dir: &Path) -> Result<(), FatalError> {
    let path = std::env::var_os(VARIABLE).map_or(UNIT_FILE.into(), PathBuf::from);
    let record = LastStart::read(path).ok().and_then(|it| it.record);
    let (Some(last), Ok(Some((found, starts)))) = (record, DataDir::peek(&Fs::os(), dir)) else {
        return Ok(());
    };
    let original = Path::new(&last.data_dir);
    let inode = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    let is_old = last.node_id == found.node_id.to_string() && starts < last.starts;
    if is_old || (node_in(original) == Some(found.node_id) && inode(original) != inode(dir)) {
        return Err(Fatal::DataDir.error(format_args!(
            "{}: this is a copy of the data with which this host's service last ran in {}; use the original \
             (nothing was changed)",
            dir.display(),
            last.data_dir
        )));
    }
    Ok(())
}

/// Whether `unused` belongs to an earlier node of the same cluster than `live`. Configuration management may keep
/// copying the directory of a replaced node, which must not stop its successor.
///
/// # Errors
/// The directories belong to different nodes in any other way.
pub(super) fn is_predecessor(unused: &Path, live: &Path) -> Result<bool, String> {
    let identities = [unused, live].map(|dir| Some(DataDir::peek(&Fs::os(), dir).ok()??.0));
    let [Some(copied), Some(own)] = identities else {
        return Ok(false);
    };
    if copied.node_id == own.node_id {
        return Ok(false);
    }
    // `None` for a founding member.
    let [copied_s, own_s] =
        [&copied, &own].map(|it| (it.first_index.0 != FIRST_INDEX).then_some(it.created_unix_s));
    if copied.cluster_id == own.cluster_id && copied_s < own_s {
        return Ok(true);
    }
    let (from, to) = (unused.display(), live.display());
    Err(format!(
        "{from} was created for node {}, but this host has node {} in {to}; copy that node's own \
         directory (slot-K, or slot-K-XXXXXXXX from add-node) here again or, only if it is being \
         replaced, move {to} aside",
        copied.node_id, own.node_id
    ))
}

fn node_in(dir: &Path) -> Option<NodeId> {
    Some(DataDir::peek(&Fs::os(), dir).ok()??.0.node_id)
}

pub(super) struct LastStart {
    path: PathBuf,
    record: Option<Record>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    node_id: String,
    starts: u64,
    /// The directory may have moved since.
    data_dir: String,
    #[serde(default)]
    is_single: bool,
}

impl LastStart {
    /// Returns `None` if no record is to be kept.
    pub(super) fn load() -> Result<Option<Self>, FatalError> {
        let path = std::env::var_os(VARIABLE).filter(|it| !it.is_empty());
        path.map(|it| Self::read(it.into())).transpose()
    }

    fn read(path: PathBuf) -> Result<Self, FatalError> {
        ticketing_console::redact::watch_path(&path, VARIABLE);
        let record = match ticketing_input::file::read(&path)
            .and_then(|it| Ok(serde_json::from_slice(&it)?))
        {
            Ok(record) => Some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let failure = format!(
                    "{}: cannot read the record of the last start",
                    path.display()
                );
                return Err(
                    FatalError::if_transient(&error, &failure).unwrap_or_else(|| {
                        Fatal::DataDir.error(format_args!(
                        "{failure}: {error}; make sure that the data directory's disk is mounted, \
                         then delete this file"
                    ))
                    }),
                );
            }
        };
        Ok(Self { path, record })
    }

    fn was_of(&self, node: NodeId) -> bool {
        self.record
            .as_ref()
            .is_some_and(|it| it.node_id == node.to_string())
    }

    /// A cluster node's `unused` directory is installed at its first start, and never again: the node would
    /// forget its votes.
    pub(super) fn member_to_install(
        &mut self,
        unused: &Path,
        live: &Path,
        options: &OpenOptions,
    ) -> Result<Option<Installation>, FatalError> {
        let from = unused.display();
        if let Err(error @ OpenError::Pending { .. }) = DataDir::peek(&options.fs, unused)
            && node_in(live).is_none()
        {
            return Err(error.into());
        }
        if is_predecessor(unused, live).map_err(|it| Fatal::DataDir.error(it))? {
            tracing::warn!(
                "ignoring {from}, which is from an earlier node; from now on, copy this node's \
                 slot-K-XXXXXXXX directory to this host"
            );
            return Ok(None);
        }
        match (node_in(unused), node_in(live)) {
            (Some(new), _) if !self.was_of(new) => {
                let installation = DataDir::plan_install(unused, live, options)?;
                installation.iter().try_for_each(|it| self.check_replaced(it, live))?;
                // Another node's record is no substitute if this start cannot be recorded.
                self.record = None;
                Ok(installation)
            }
            (None, None) if !live.exists() => Err(Fatal::DataMissing.error(format_args!(
                "{from} is missing, incomplete or unreadable; for a new node, copy all of its slot-K \
                 directory; otherwise, {}",
                OpenError::NotInitialized { dir: live.to_owned() }
            ))),
            _ => Ok(None),
        }
    }

    /// Fails if the installation would drop the rooms or live leases of this service's single node.
    fn check_replaced(
        &self,
        (member, state): &Installation,
        live: &Path,
    ) -> Result<(), FatalError> {
        let check = |dir: &Path| check_replaceable(dir, Some(member.cluster_id));
        let Some(last) = self.record.as_ref().filter(|it| it.is_single) else {
            // Purging the package deletes the record, but not the data. If a member has run since, the single node
            // matters only if it was retired for a cluster, which may be running.
            let (fs, dir) = (Fs::os(), live.with_file_name(SINGLE_DIR));
            let is_single =
                matches!(DataDir::peek(&fs, &dir), Ok(Some((it, _))) if it.mode == Mode::Single);
            let matters =
                self.record.is_none() || matches!(DataDir::successor(&fs, &dir), Ok(Some(_)));
            return if is_single && matters {
                check(&dir)
            } else {
                Ok(())
            };
        };
        let dir = Path::new(&last.data_dir);
        match self.check(dir) {
            Ok(()) => check(dir).map_err(|it| {
                it.kind
                    .error(format_args!("{it}, along with {}", self.path.display()))
            }),
            // The cluster has a single node's data, whose old directory may have been deleted.
            Err(_) if state.token_offset > 0 => Ok(()),
            missing => missing,
        }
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
            is_single: opened.identity.mode == Mode::Single,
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
        let failure = format!("{}: cannot record this start", self.path.display());
        let problem = FatalError::if_transient(error, &failure).unwrap_or_else(|| {
            Fatal::DataDir.error(format_args!(
                "{failure}: {error}; make its directory writable, or set {VARIABLE} to a file on \
                 another disk than the data"
            ))
        });
        if self.record.is_none() {
            return Err(problem);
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

#[cfg(test)]
mod tests {
    #[test]
    fn the_records_of_every_release_are_read_and_written() {
        crate::released_json::check::<super::Record>("last-start");
    }
}
