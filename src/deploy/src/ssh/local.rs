//! The operator's machine: the binary, the state directory, and the commands that run here.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::{env, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tempfile::TempDir;
use ticketing_console::redact;
use ticketing_input::file::read_up_to;
use ticketing_security::files;

use crate::formats::{self, Formats};
use crate::goal::{Goal, Supplied};
use crate::layout::{HostFile, is_version, sha256};
use crate::state::{Files, is_token};
use crate::step::Edit;
use crate::{Result, bail};

/// The largest binary or package, which has about 120 MiB. An operator may keep one in the state directory.
const BINARY_MIB_MAX: u64 = 512;

pub(crate) struct Local {
    /// Private, and removed at exit.
    pub work: TempDir,
    /// In a dry run, a copy of the real one.
    pub state_dir: PathBuf,
    /// The binary that the operator has supplied.
    supplied: PathBuf,
    /// The binary for the hosts. It also creates and checks their files, which need its formats.
    pub binary: PathBuf,
}

pub(crate) struct Output {
    pub stdout: Vec<u8>,
    pub stderr: String,
}

pub(crate) struct Failure {
    /// `None` if the command did not start, or was killed.
    pub code: Option<i32>,
    pub message: String,
}

impl Local {
    pub fn new(state_dir: &Path, is_dry_run: bool) -> Result<Self> {
        let private = Permissions::from_mode(0o700);
        let work = tempfile::Builder::new().permissions(private).tempdir();
        let work = work.map_err(at(env::temp_dir()))?;
        let (dir, copy) = (work.path().to_owned(), work.path().join("state"));
        let local = Self {
            work,
            state_dir: if is_dry_run { &copy } else { state_dir }.to_owned(),
            supplied: dir.join("ticketing"),
            binary: dir.join("ticketing"),
        };
        let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(at("sigaction"))?;
        // The directory may have secrets.
        thread::spawn(move || {
            let signal = signals.forever().next().unwrap_or_default();
            let _ = fs::remove_dir_all(dir);
            process::exit(128 + signal)
        });
        if is_dry_run && state_dir.exists() {
            run(Command::new("cp").arg("-RLp").args([state_dir, &copy]), &[])?;
        }
        Ok(local)
    }

    /// Fails if the state directory has a node or a client of another cluster.
    pub fn check_own_files(&self, own_binary: &Path) -> Result {
        if self.state_dir.join("cluster.json").exists() {
            let mut command = Command::new(own_binary);
            command.args(["cluster", "fingerprint", "--dir"]);
            run(command.arg(&self.state_dir), &[])?;
        }
        Ok(())
    }

    /// Takes the binary from an archive, a Debian package or the file itself.
    pub fn unpack(&self, file: &Path) -> Result<Supplied> {
        let name = redact::path(file, "BINARY").display().to_string();
        let expected = "a ticketing-*-linux.tar.gz, a ticketing_*.deb or a binary";
        if !file.is_file() {
            bail!("{name} is not a file; set BINARY to {expected}");
        }
        let bytes = read_up_to(file, BINARY_MIB_MAX).map_err(at(file))?;
        check_checksum(file, &bytes)?;
        let binary = if name.ends_with(".tar.gz") {
            pipe("tar -xzOf- --wildcards */bin/ticketing", &bytes)
        } else if name.ends_with(".deb") {
            let files = pipe("dpkg-deb --fsys-tarfile -", &bytes);
            files.and_then(|files| pipe("tar -xOf- ./usr/bin/ticketing", &files))
        } else if bytes.starts_with(b"\x7fELF") || bytes.starts_with(b"#!") {
            Ok(bytes)
        } else {
            Err("unknown format".to_owned())
        };
        let binary = binary.map_err(|error| {
            format!("{error}\ncannot use {name}; it is damaged, or is not {expected}")
        })?;
        write_executable(&self.supplied, &binary)?;
        let sha256 = sha256(&binary);
        Ok(Supplied {
            version: format!("{}-{sha256:.12}", self.release(&name)?),
            sha256,
            is_default: false,
        })
    }

    pub fn read_supplied(&self) -> Result<Vec<u8>> {
        fs::read(&self.supplied).map_err(at(&self.supplied))
    }

    /// Reads the binary for the hosts.
    pub fn read_binary(&self) -> Result<Vec<u8>> {
        fs::read(&self.binary).map_err(at(&self.binary))
    }

    /// Runs the later commands with a binary from a host, whose checksum the caller has verified.
    pub fn use_download(&mut self, version: &str, bytes: &[u8]) -> Result {
        self.binary = self.work.path().join("download/ticketing");
        write_executable(&self.binary, bytes)?;
        self.release(version).and(Ok(()))
    }

    /// The release that the binary for the hosts reports. `name` is for errors.
    fn release(&self, name: &str) -> Result<String> {
        let output = run(Command::new(&self.binary).arg("--version"), &[]);
        let output = output.map_or_else(String::from, |output| output.text());
        match output.trim().strip_prefix("ticketing ") {
            Some(own) if is_version(own) => Ok(own.to_owned()),
            _ => bail!(
                "{name} does not run as ticketing on this machine: {output}; this machine and the \
                 hosts must have the architecture of the build, and at least its glibc version"
            ),
        }
    }

    /// Returns `None` if the binary for the hosts does not report its formats.
    pub fn formats(&self) -> Option<Formats> {
        let mut shell = Command::new("sh");
        shell.args(["-c", formats::QUERY, "sh"]).arg(&self.binary);
        Formats::parse(&run(&mut shell, &[]).ok()?.text())
    }

    pub fn read_state(&self) -> Result<Files> {
        let mut files = Files::new();
        if !files::is_deleted(&self.state_dir) {
            for name in list(&self.state_dir, 2)? {
                let path = self.state_dir.join(&name);
                if path.is_file() {
                    files.insert(name, read_up_to(&path, BINARY_MIB_MAX).map_err(at(&path))?);
                } else if name.ends_with("/data") {
                    files.insert(name, Vec::new());
                }
            }
        }
        Ok(files)
    }

    pub fn edit(&self, goal: &Goal, edit: &Edit) -> Result {
        let (dir, nodes) = (&self.state_dir, &goal.inventory.nodes);
        let args = match edit {
            Edit::CreateCluster => return self.create_cluster(goal),
            Edit::AddNode(slot, model) => {
                let (peer, admin) = (&nodes[*slot].peer, nodes[*slot].admin.port);
                let ports = format!("--peer-port {} --admin-port {admin}", peer.port);
                let host = &peer.host;
                format!("cluster add-node --slot {slot} --host {host} {ports} --from {model}")
            }
            Edit::Certify(subject, hosts) => {
                let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string)).join(",");
                match subject.strip_prefix("gateway-") {
                    Some(name) => format!("cluster renew-certs --gateway {name} --hosts {hosts}"),
                    None => format!("cluster renew-certs --node {subject} --hosts {hosts}"),
                }
            }
            Edit::AddCredential(name, prefixes) => {
                format!(
                    "credential add {name} --prefix={}",
                    prefixes.join(" --prefix=")
                )
            }
            Edit::CreateToken(path) => {
                return write(&dir.join(path), (random_hex(32)? + "\n").as_bytes(), 0o600);
            }
            Edit::Save(path, bytes) => {
                let mode = if is_token(path) { 0o600 } else { 0o644 };
                return write(&dir.join(path), bytes, mode);
            }
            Edit::Delete(path) => {
                return match dir.join(path) {
                    path if path.is_dir() => fs::remove_dir_all(&path).map_err(at(path)),
                    path => fs::remove_file(&path).map_err(at(path)),
                };
            }
        };
        let dir = std::path::absolute(dir).map_err(at(dir))?;
        let output = run(self.ticketing(&args, &dir).arg("--dir").arg(&dir), &[])?;
        let warnings = (output.stderr.lines()).filter(|line| line.contains("the CA expires"));
        warnings.for_each(ticketing_console::report);
        Ok(())
    }

    fn create_cluster(&self, Goal { inventory, .. }: &Goal) -> Result {
        let hosts = inventory
            .nodes
            .iter()
            .map(|node| node.peer.host.to_string());
        let (size, hosts) = (hosts.len(), Vec::from_iter(hosts).join(","));
        let tls = match inventory.uses_cluster_ca() {
            true => "--tls",
            false => "--allow-cleartext",
        };
        let args = format!("cluster init --nodes {size} --hosts {hosts} {tls} --dir");
        let new = self.state_dir.with_added_extension("new");
        let _ = fs::remove_dir_all(&new);
        run(self.ticketing(&args, ".".as_ref()).arg(&new), &[])?;
        fs::rename(&new, &self.state_dir).map_err(at(&self.state_dir))
    }

    /// Runs the binary beside copies of `files`, and returns its warnings.
    pub fn check(&self, files: &[HostFile], args: &str) -> Result<String> {
        let copy = tempfile::tempdir_in(&self.work).map_err(at(&self.work))?;
        for HostFile { path, bytes, .. } in files {
            let name = Path::new(path).file_name().unwrap_or_default();
            write(&copy.path().join(name), bytes, 0o600)?;
        }
        match run(&mut self.ticketing(args, copy.path()), &[]) {
            Ok(output) => Ok(output.stderr),
            Err(failure) => {
                Err((failure.message).replace(&format!("{}/", copy.path().display()), ""))
            }
        }
    }

    fn ticketing(&self, args: &str, dir: &Path) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args.split(' ')).current_dir(dir);
        command
    }
}

/// Fails if the file has changed since it was read.
pub(super) fn save_inventory(goal: &Goal) -> Result {
    let path = fs::canonicalize(&goal.inventory.path).map_err(at(&goal.inventory.path))?;
    if Some(&read_text(&path)?) != goal.replacement().map(|own| &own.before.text) {
        bail!("{} was edited while this command ran", path.display());
    }
    let mode = path.metadata().map_err(at(&path))?.permissions().mode();
    write(&path, goal.inventory.text.as_bytes(), mode)
}

/// Checks `file` against a `SHA256SUMS` beside it.
fn check_checksum(file: &Path, bytes: &[u8]) -> Result {
    let path = file.with_file_name("SHA256SUMS");
    if files::is_deleted(&path) {
        return Ok(());
    }
    let (text, shown, sums) = (read_text(&path)?, file.display(), path.display());
    let mut entries = text.lines().filter_map(|line| line.split_once(' '));
    match entries.find(|(_, name)| file.ends_with(name.trim().trim_start_matches('*'))) {
        Some((sum, _)) if sum.eq_ignore_ascii_case(&sha256(bytes)) => {}
        Some(_) => bail!("{shown} does not match its checksum in {sums}; copy both files again"),
        None => ticketing_console::report(format_args!(
            "warning: {shown} was not checked, because {sums} does not list it"
        )),
    }
    Ok(())
}

/// Packs the files that the guides expect in `/usr/share/ticketing`, always into the same bytes.
pub(crate) fn pack_shared_files(dir: &Path) -> Result<Vec<u8>> {
    let args = "-cf- --format=gnu --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner \
                --mode=u=rwX,go=rX proxies grafana alerts/ticketing.yml";
    let mut tar = Command::new("tar");
    tar.args(args.split(' ')).current_dir(dir);
    // The source has the page elsewhere than a release.
    if !dir.join("page.html").exists() {
        tar.args(["-C", "../src/gateway/src/rooms"]);
    }
    Ok(run(tar.arg("page.html"), &[])?.stdout)
}

/// The relative paths below `dir`, down to `depth`. A directory precedes its contents.
pub(super) fn list(dir: &Path, depth: usize) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        let name = entry.map_err(at(dir))?.file_name().display().to_string();
        paths.push(name.clone());
        if depth > 1 && dir.join(&name).is_dir() && !name.starts_with('.') && name != "lost+found" {
            let inner = list(&dir.join(&name), depth - 1)?;
            paths.extend(inner.iter().map(|inner| format!("{name}/{inner}")));
        }
    }
    Ok(paths)
}

pub(crate) fn read_text(path: &Path) -> Result<String> {
    ticketing_input::file::read_text(path).map_err(at(path))
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> Result {
    let dir = path.parent().unwrap_or(path);
    (DirBuilder::new().recursive(true).mode(0o700).create(dir)).map_err(at(dir))?;
    files::write(path, bytes, mode).map_err(at(path))
}

/// A file that this process wrote could still be open in another thread's fork, and then fail to run with ETXTBSY. So
/// `cp` writes the executable.
fn write_executable(path: &Path, bytes: &[u8]) -> Result {
    let source = path.with_added_extension("source");
    write(&source, bytes, 0o700)?;
    run(Command::new("cp").arg("-fp").arg(&source).arg(path), &[])?;
    fs::remove_file(&source).map_err(at(&source))
}

pub(crate) fn random_hex(bytes: usize) -> Result<String> {
    let mut random = vec![0; bytes];
    getrandom::fill(&mut random).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(hex::encode(random))
}

pub(crate) fn at(path: impl AsRef<Path>) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.as_ref().display())
}

fn pipe(command: &str, input: &[u8]) -> Result<Vec<u8>> {
    let (program, args) = command.split_once(' ').unwrap_or_default();
    Ok(run(Command::new(program).args(args.split(' ')), input)?.stdout)
}

/// Runs a command to its end. The failure's message is its stderr.
pub(super) fn run(command: &mut Command, input: &[u8]) -> Result<Output, Failure> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = command.stdin(Stdio::piped()).spawn().and_then(|mut child| {
        let stdin = child.stdin.take();
        thread::scope(|scope| {
            // A command that stops reading says why by its exit code.
            scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input)));
            child.wait_with_output()
        })
    });
    let output = output.map_err(|error| Failure {
        code: None,
        message: format!("cannot run {}: {error}", command.get_program().display()),
    })?;
    let (stdout, status, code) = (output.stdout, output.status, output.status.code());
    let stderr = (String::from_utf8_lossy(&output.stderr).trim()).replace('\r', "");
    let message = match code {
        Some(0) => return Ok(Output { stdout, stderr }),
        _ if stderr.is_empty() => format!("the command ended with {status}"),
        _ => stderr,
    };
    Err(Failure { code, message })
}

impl Output {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.message
    }
}
