//! The operator's machine: its files, and the commands that run here.

pub(crate) mod edits;
pub(crate) mod executable;
pub(crate) mod files;
pub(crate) mod process;
pub(crate) mod release;
pub(crate) mod state_dir;
pub(crate) mod work_dir;

use std::io;
use std::path::{Path, PathBuf};

use self::process::ProcessError;

/// The largest binary or package, which has about 120 MiB. An operator may keep one in the state directory.
pub(crate) const BINARY_MIB_MAX: u64 = 512;
const BINARY_FORMS: &str = "a ticketing-*-linux.tar.gz, a ticketing_*.deb or a binary";

#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    #[error("{name} is not a file; set BINARY to {BINARY_FORMS}")]
    NotAFile { name: String },
    #[error("{cause}\ncannot use {name}; it is damaged, or is not {BINARY_FORMS}")]
    BadArchive { name: String, cause: ProcessError },
    #[error("cannot use {name}; it is damaged, or is not {BINARY_FORMS}")]
    UnknownFormat { name: String },
    #[error("{} does not match its checksum in {}; copy both files again", file.display(), sums.display())]
    ChecksumMismatch { file: PathBuf, sums: PathBuf },
    #[error(
        "this machine does not run a binary from memory: {0}; check the sysctl vm.memfd_noexec, and any SELinux or \
         AppArmor policy"
    )]
    ExecutionForbidden(io::Error),
    #[error(
        "{name} does not run as ticketing on this machine: {output}; this machine and the hosts must have the \
         architecture of the build, and at least its glibc version"
    )]
    NotTicketing { name: String, output: String },
    #[error("{} was edited while this command ran", .0.display())]
    InventoryEdited(PathBuf),
}

impl LocalError {
    /// For `map_err`: adds the path to an error.
    pub fn at(path: impl AsRef<Path>) -> impl Fn(io::Error) -> Self {
        move |source| Self::File {
            path: path.as_ref().to_owned(),
            source,
        }
    }
}

/// Random bytes in hex, which takes two characters for each.
pub(crate) fn random_hex(byte_count: usize) -> Result<String, LocalError> {
    let mut random = vec![0; byte_count];
    getrandom::fill(&mut random).map_err(LocalError::Random)?;
    Ok(hex::encode(random))
}
