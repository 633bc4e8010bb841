//! Where a node's data is. The packaged service keeps it out of the config's directory, which
//! configuration management overwrites.

use std::path::{Path, PathBuf};

use super::{FileConfig, FileMode, Source};

/// The service sets this to the path that replaces [`GENERATED`].
const VARIABLE: &str = "TICKETING_CLUSTER_DATA_DIR";
/// The `data_dir` that `cluster init` and `cluster add-node` write.
const GENERATED: &str = "data";

pub(crate) struct DataDirs {
    pub(crate) live: PathBuf,
    /// The directory from which the service installs a cluster node's data at its first start.
    pub(crate) unused: Option<PathBuf>,
    pub(crate) is_member: bool,
}

impl DataDirs {
    /// Reads them from a config that may be invalid.
    pub(crate) fn peek(config: &Path) -> Option<Self> {
        Some(Self::of(
            &Source::read(config).ok()?.parse().ok()?,
            config.parent()?,
        ))
    }

    pub(super) fn of(config: &FileConfig, base: &Path) -> Self {
        let is_member = matches!(config.mode, FileMode::Cluster);
        let (written, generated) = (base.join(&config.data_dir), base.join(GENERATED));
        let of_service = std::env::var_os(VARIABLE).filter(|it| is_member && !it.is_empty());
        if let Some(dir) = &of_service {
            ticketing_console::redact::watch_path(&base.join(dir), VARIABLE);
        }
        let live = match &of_service {
            Some(dir) if written == generated && !written.is_symlink() => base.join(dir),
            _ => written,
        };
        Self {
            live,
            unused: of_service.map(|_| generated),
            is_member,
        }
    }
}
