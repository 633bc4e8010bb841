//! Running the `ticketing` binary and other child processes.

use std::ffi::OsStr;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;
use std::{env, fs};

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use tempfile::TempDir;

use crate::time::poll_until_timeout;
use crate::{Result, crashes};

/// Exit code for invalid arguments or an invalid config.
pub const EXIT_USAGE: i32 = 2;
/// Exit code for an address that cannot be bound.
pub const EXIT_LISTEN: i32 = 11;
/// Exit code for an unusable data directory.
pub const EXIT_DATA_DIR: i32 = 12;
pub const EXIT_DATA_MISSING: i32 = 21;
/// Exit code of a node that has been replaced by another.
pub const EXIT_REPLACED: i32 = 18;
/// Exit code of a node whose peers have rejected its data directory.
pub const EXIT_REJECTED: i32 = 19;
/// Exit code of a node whose lock table differs from its peers'.
pub const EXIT_DIVERGED: i32 = 20;

/// Lets config files override the constants in `src/node/src/config/sections.rs`. Commands
/// without a config file take `name = value` lines from its value.
pub const OVERRIDES_VARIABLE: &str = "TICKETING_TEST_OVERRIDES";

/// A child process that is killed and reaped on drop, so that a failing test does not leak it.
pub struct Process(pub Child);

impl Process {
    /// Spawns `command`. Panics if that fails.
    pub fn spawn(command: &mut Command) -> Self {
        Self(
            command
                .spawn()
                .unwrap_or_else(|error| panic!("cannot run {command:?}: {error}")),
        )
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Sends `signal` without waiting for its effect.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("send signal");
    }

    /// The exit status, or `None` while the process is running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.0.try_wait().expect("poll child process");
        status.inspect(|_| crashes::forget(self))
    }

    /// Waits for the process to exit. Fails after [`TIMEOUT`](crate::TIMEOUT).
    pub fn wait(&mut self) -> Result<ExitStatus> {
        poll_until_timeout("the process exits", || self.exit_status())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        crashes::forget(self);
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `TEST_SERVER_BINARY` if set, else the `ticketing` binary built with the same profile as the
/// running test.
pub fn binary() -> &'static Path {
    static BINARY: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let prebuilt = env::var_os("TEST_SERVER_BINARY").map(PathBuf::from);
        prebuilt.or_else(|| find_above_executable("ticketing"))
    });
    BINARY
        .as_deref()
        .expect("the server binary is missing; run `cargo build` first")
}

/// Creates a directory under `target/tmp`, because `/tmp` is often a small tmpfs.
pub fn temp_dir() -> TempDir {
    // Cargo keeps this file in each profile's directory, such as `target/debug`.
    let parent = find_above_executable(".cargo-lock")
        .and_then(|lock| Some(lock.parent()?.with_file_name("tmp")))
        .unwrap_or_else(env::temp_dir);
    fs::create_dir_all(&parent)
        .and_then(|()| TempDir::with_prefix_in("test-", parent))
        .expect("create temporary directory")
}

/// Copies a directory recursively. It may be a running node's, whose temporary files come and go.
pub fn copy_dir(from: &Path, to: &Path) -> Result {
    let failed = |error: std::io::Error| format!("{}: {error}", from.display());
    fs::create_dir(to).map_err(failed)?;
    for entry in fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let target = to.join(entry.file_name());
        if entry.file_type().map_err(failed)?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if let Err(error) = fs::copy(entry.path(), target)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(failed(error));
        }
    }
    Ok(())
}

fn find_above_executable(name: &str) -> Option<PathBuf> {
    let executable = env::current_exe().ok()?;
    executable
        .ancestors()
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// A command that does not inherit `TICKETING_*` settings or Cargo's per-package variables.
///
/// Build scripts watch the latter, so a nested `cargo` would rebuild many dependencies.
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    const PREFIXES: [&str; 4] = [
        "TICKETING_",
        "CARGO_PKG_",
        "CARGO_MANIFEST_",
        "CARGO_BIN_EXE_",
    ];
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if PREFIXES
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command.env(OVERRIDES_VARIABLE, "");
    command.stdin(Stdio::null());
    command
}

/// A command whose process is killed when the spawning thread dies. Requires `setpriv`.
pub fn dying_with_parent(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// A [`clean_command`] for the `ticketing` binary, which creates small data directories.
pub fn ticketing() -> Command {
    let mut command = clean_command(binary());
    command.env(OVERRIDES_VARIABLE, crate::server::SMALL_LOG[0]);
    command
}

/// Like [`ticketing`], but in its own mount namespace, where the shell command `mount` runs first with
/// `path` as `$1`. If this machine allows no such namespace, calls [`crate::skip`] and returns `None`.
pub fn ticketing_with_mount(mount: &str, path: &Path) -> Option<Command> {
    let unshare = || {
        let mut command = clean_command("unshare");
        if !rustix::process::geteuid().is_root() {
            command.args(["--user", "--map-root-user"]);
        }
        command.arg("--mount");
        command
    };
    if !unshare().arg("true").status().is_ok_and(|it| it.success()) {
        crate::skip("cannot create a mount namespace");
        return None;
    }
    let (mut command, script) = (unshare(), format!(r#"{mount} && shift && exec "$@""#));
    command
        .args(["sh", "-c", &script, "sh"])
        .arg(path)
        .arg(binary());
    command.env(OVERRIDES_VARIABLE, crate::server::SMALL_LOG[0]);
    Some(command)
}

/// Runs `ticketing ARGS` to completion.
pub fn run(args: &[&str]) -> Output {
    run_to_exit(ticketing().args(args))
}

/// Like [`Command::output`], but panics after [`TIMEOUT`](crate::TIMEOUT).
pub fn run_to_exit(command: &mut Command) -> Output {
    let files = [(); 2].map(|()| tempfile::tempfile().expect("create temporary file"));
    let [stdout, stderr] = files.each_ref().map(|file| file.try_clone().expect("dup"));
    let status = Process::spawn(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr)).wait();
    let [stdout, stderr] = files.map(|mut file| {
        let mut bytes = Vec::new();
        file.rewind()
            .and_then(|()| file.read_to_end(&mut bytes))
            .expect("read output");
        bytes
    });
    match status {
        Ok(status) => Output {
            status,
            stdout,
            stderr,
        },
        Err(error) => panic!("{command:?}: {error}\n{}", String::from_utf8_lossy(&stderr)),
    }
}

/// Runs `command` with no time limit and returns its stdout. On failure, the error has all output.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    let words = [command.get_program()]
        .into_iter()
        .chain(command.get_args());
    let name = words
        .map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ");
    let output = command
        .output()
        .map_err(|error| format!("{name}: {error}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        return Err(format!(
            "{name}: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    Ok(stdout)
}

/// Writes an executable script. If this process wrote it, it could still be open in another test's fork, and fail to
/// run with ETXTBSY.
pub fn write_script(path: &Path, script: &str) {
    let write = r#"printf %s "$0" > "$1" && chmod 755 "$1""#;
    stdout_of(Command::new("sh").args(["-c", write, script]).arg(path)).expect("write the script");
}
