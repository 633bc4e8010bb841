//! A `ticketing` binary that runs from memory, because the temporary directory may be mounted with `noexec`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;

use super::process::{self, ProcessError};
use super::{LocalError, files};
use crate::formats::Formats;
use crate::layout::{HostFile, is_version};

pub(crate) struct Executable {
    memory: File,
    /// The version number that it prints.
    pub release: String,
}

impl Executable {
    /// Fails unless the bytes run on this machine, and identify themselves as `ticketing`. `name` is for errors.
    pub fn load(bytes: &[u8], name: &str) -> Result<Self, LocalError> {
        let mut executable = Self {
            memory: write_to_memory(bytes).map_err(LocalError::ExecutionForbidden)?,
            release: String::new(),
        };
        let output = match process::run(executable.command().arg("--version"), &[]) {
            Ok(output) => output.text(),
            Err(ProcessError::Start { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied =>
            {
                return Err(LocalError::ExecutionForbidden(source));
            }
            Err(ProcessError::Start { source, .. }) => source.to_string(),
            Err(ProcessError::Failed { message }) => message,
        };
        match output.trim().strip_prefix("ticketing ") {
            Some(release) if is_version(release) => executable.release = release.to_owned(),
            _ => {
                let name = name.to_owned();
                return Err(LocalError::NotTicketing { name, output });
            }
        }
        Ok(executable)
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(self.path());
        command.arg0("ticketing");
        command
    }

    pub fn bytes(&self) -> Result<Vec<u8>, LocalError> {
        fs::read(self.path()).map_err(LocalError::at(self.path()))
    }

    /// Returns `None` if it does not report its formats.
    pub fn formats(&self) -> Option<Formats> {
        Formats::query(|args| {
            let output = process::run(self.command().args(args), &[]).ok()?;
            Some(output.text())
        })
    }

    /// Runs it with `args` in a new subdirectory of `work_dir` that has copies of a host's files. Returns its warnings.
    pub fn run_beside(
        &self,
        host_files: &[HostFile],
        args: &[String],
        work_dir: &Path,
    ) -> Result<String, LocalError> {
        let dir = tempfile::tempdir_in(work_dir).map_err(LocalError::at(work_dir))?;
        for file in host_files {
            let name = Path::new(&file.path).file_name().unwrap_or_default();
            files::write(&dir.path().join(name), &file.bytes, 0o600)?;
        }
        match process::run(self.command().args(args).current_dir(&dir), &[]) {
            Ok(output) => Ok(output.stderr),
            Err(ProcessError::Failed { message }) => {
                // The operator knows the files only by their names.
                let message = message.replace(&format!("{}/", dir.path().display()), "");
                Err(ProcessError::Failed { message }.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// A path of the memory file that is also valid in a child process, which inherits the descriptor.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.memory.as_raw_fd()).into()
    }
}

/// Creates an executable file in memory. It stays open across `exec`, because a script's interpreter has to read it.
fn write_to_memory(bytes: &[u8]) -> io::Result<File> {
    let descriptor = match memfd_create("ticketing", MemfdFlags::EXEC) {
        // Before Linux 6.3, there is no such flag, and every memory file is executable.
        Err(Errno::INVAL) => memfd_create("ticketing", MemfdFlags::empty())?,
        created => created?,
    };
    let mut file = File::from(descriptor);
    file.write_all(bytes)?;
    Ok(file)
}
