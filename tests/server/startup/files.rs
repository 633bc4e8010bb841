//! Unusable config files and data directories. Each failure must print a one-line error with a
//! remedy, exit with the right code and modify nothing.

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::geteuid;
use tempfile::TempDir;
use ticketing_harness::process::{
    EXIT_DATA_DIR, EXIT_DATA_MISSING, EXIT_USAGE, binary, clean_command, copy_dir, run_to_exit,
    stdout_of, temp_dir, ticketing, ticketing_with_mount,
};
use ticketing_harness::{
    Certificate, Cluster, Memlock, Options, Process, RawClient, Server, wait_until,
};

/// The conventional UID and GID of the unprivileged user `nobody`.
const NOBODY: u32 = 65_534;
/// Remounts the directory `$1` read-only.
const READ_ONLY: &str = "mount --bind \"$1\" \"$1\" && mount -o remount,bind,ro \"$1\"";

fn serve(data_dir: &Path) -> Command {
    let mut command = ticketing();
    add_serve(&mut command, data_dir);
    command
}

fn add_serve(command: &mut Command, data_dir: &Path) {
    command
        .args(["serve", "--listen", "127.0.0.1:0", "--shards", "1"])
        .arg("--data-dir")
        .arg(data_dir);
}

/// Asserts that `command` exits with `code` and an error line that contains all of `parts`.
fn assert_refused(command: &mut Command, code: i32, parts: &[&str]) {
    let output = run_to_exit(command);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{command:?}: {stderr}");
    assert!(output.stdout.is_empty(), "{output:?}");
    let is_error = |line: &&str| line.starts_with("ticketing: ") || line.starts_with("error: ");
    let line = stderr.lines().find(is_error).unwrap_or_default();
    for part in parts {
        assert!(line.contains(part), "no {part:?} in: {stderr}");
    }
}

fn entries(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("read");
    let name = |entry: std::io::Result<fs::DirEntry>| entry.expect("directory entry").file_name();
    let mut names: Vec<String> = entries
        .map(|entry| name(entry).to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// A world-readable directory with a copy of the binary, since `nobody` may be unable to read
/// `target/`.
struct PublicDir {
    dir: TempDir,
    binary: PathBuf,
}

impl PublicDir {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        set_mode(dir.path(), 0o755);
        let binary = dir.path().join("ticketing");
        // Copy the binary with `cp`. If this process wrote it, another test's fork could inherit
        // the open file, and executing the copy would fail with ETXTBSY.
        stdout_of(
            Command::new("cp")
                .arg(ticketing_harness::process::binary())
                .arg(&binary),
        )
        .expect("copied");
        set_mode(&binary, 0o755);
        Self { dir, binary }
    }

    fn join(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command that runs the copied server binary, as `nobody` if the test runs as root.
    fn command(&self) -> Command {
        let mut command = clean_command(&self.binary);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
}

#[test]
fn rejects_malformed_addresses() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let remedy = ["\"tcp://localhost:5225\"", "node-1:5225", "is a URL"];
    for flag in ["--listen", "--admin"] {
        let mut command = ticketing();
        command.args(["serve", flag, "tcp://localhost:5225", "--data-dir"]);
        assert_refused(command.arg(&data), EXIT_USAGE, &remedy);
    }
    let mut status = ticketing();
    status.args(["status", "--admin", "tcp://localhost:5225"]);
    assert_refused(&mut status, EXIT_USAGE, &remedy);
    let config = dir.path().join("ticketing.toml");
    for (line, text) in [
        (
            "line 2",
            "mode = \"single\"\nlisten = \"tcp://localhost:5225\"\n",
        ),
        (
            "line 3",
            "mode = \"single\"\nlisten = \"127.0.0.1:0\"\nadmin = \"tcp://localhost:5225\"\n",
        ),
    ] {
        fs::write(&config, format!("{text}data_dir = \"data\"\n")).expect("write file");
        let parts = [&remedy[..], &[line]].concat();
        let mut command = ticketing();
        command.arg("serve").arg("--config").arg(&config);
        assert_refused(&mut command, EXIT_USAGE, &parts);
        let mut command = ticketing();
        command.arg("check-config").arg(&config);
        assert_refused(&mut command, EXIT_USAGE, &parts);
    }
    assert!(!data.exists(), "a failed start created the data directory");
}

#[test]
fn names_missing_or_unreadable_config_files() {
    let public = PublicDir::new();
    let config = public.join("ticketing.toml");
    let check = |command: &mut Command, parts: &[&str]| {
        command.arg("check-config").arg(&config);
        assert_refused(command, EXIT_USAGE, parts);
    };
    check(
        &mut public.command(),
        &["configuration file", "correct the path"],
    );
    let with_token = "client_token_file = \"client.token\"\n";
    let with_tls = "[tls]\ncertificate_file = \"server.pem\"\nkey_file = \"server.key\"\n";
    let write = |rest: &str| {
        let text =
            format!("mode = \"single\"\nlisten = \"127.0.0.1:0\"\ndata_dir = \"data\"\n{rest}");
        fs::write(&config, text).expect("write file");
        set_mode(&config, 0o644);
    };
    let pem = fs::read(&Certificate::loopback().file).expect("read certificate");
    for (rest, label, file) in [
        (with_token, "token file", "client.token"),
        (with_tls, "certificate file", "server.pem"),
        (with_tls, "key file", "server.key"),
    ] {
        write(rest);
        let file = public.join(file);
        let path_text = file.display().to_string();
        check(
            &mut public.command(),
            &[label, &path_text, "correct the path"],
        );
        fs::create_dir(&file).expect("create directory");
        set_mode(&file, 0o755);
        check(&mut public.command(), &[label, &path_text, "name a file"]);
        fs::remove_dir(&file).expect("removed");
        fs::write(&file, &pem).expect("write file");
        set_mode(&file, 0o000);
        check(&mut public.command(), &[label, &path_text, "give the user"]);
        // Restore read access, so that the server gets past this file in the remaining cases.
        set_mode(&file, 0o644);
    }
    set_mode(&config, 0o000);
    check(
        &mut public.command(),
        &["configuration file", "give the user"],
    );
}

#[test]
fn rejects_non_directory_or_missing_parent() {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("file");
    fs::write(&file, "user data").expect("write file");
    let dangling = dir.path().join("dangling");
    symlink("nowhere", &dangling).expect("linked");
    for path in [file.clone(), file.join("below"), dangling] {
        let path_text = path.display().to_string();
        assert_refused(
            &mut serve(&path),
            EXIT_DATA_DIR,
            &[&path_text, "specify a directory"],
        );
    }
    let orphan = dir.path().join("absent/data");
    let path_text = orphan.display().to_string();
    assert_refused(
        &mut serve(&orphan),
        EXIT_DATA_DIR,
        &[&path_text, "create it or correct the path"],
    );
    assert_eq!(entries(dir.path()), ["dangling", "file"]);
    assert_eq!(fs::read_to_string(&file).expect("read file"), "user data");
}

#[test]
fn rejects_inaccessible_data_dir() {
    let public = PublicDir::new();
    let remedy = ["read and write access"];
    // `parent` is read-only, and `closed` allows no access at all.
    let parent = public.join("parent");
    let closed = public.join("closed");
    for (dir, mode) in [(&parent, 0o555), (&closed, 0o000)] {
        fs::create_dir(dir).expect("create directory");
        set_mode(dir, mode);
    }
    for path in [parent.join("data"), closed.clone()] {
        let mut command = public.command();
        add_serve(&mut command, &path);
        let path_text = path.display().to_string();
        assert_refused(&mut command, EXIT_DATA_DIR, &[&path_text, remedy[0]]);
    }
    // Restore access for the check and for cleanup.
    for dir in [&parent, &closed] {
        set_mode(dir, 0o755);
        assert!(entries(dir).is_empty());
    }
}

#[test]
fn rejects_read_only_mount() {
    let mut server = Server::start(Options::shards(1));
    RawClient::connect(server.address).hold("key", 60);
    server.terminate();
    server.wait_exit();
    let data = server.data_dir();
    let empty = data.with_file_name("empty");
    fs::create_dir(&empty).expect("create directory");
    for dir in [&data, &empty] {
        let before = entries(dir);
        let Some(mut command) = ticketing_with_mount(READ_ONLY, dir) else {
            return;
        };
        add_serve(&mut command, dir);
        let path_text = dir.display().to_string();
        assert_refused(
            &mut command,
            EXIT_DATA_DIR,
            &[&path_text, "ReadWritePaths", "mounted read-write"],
        );
        assert_eq!(entries(dir), before);
    }
    server.restart();
    RawClient::connect(server.address).assert_usable();
}

#[test]
fn only_one_concurrent_start_gets_the_data_dir() {
    let _memlock = Memlock::reserve(2);
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    for _ in 0..5 {
        let mut running: Vec<Process> = (0..2)
            .map(|_| {
                let mut command = serve(&data);
                command.stdin(Stdio::null()).stdout(Stdio::null());
                Process(command.stderr(Stdio::piped()).spawn().expect("spawn"))
            })
            .collect();
        let mut refused = None;
        wait_until("one server has exited", || {
            refused = running
                .iter_mut()
                .position(|started| started.exit_status().is_some());
            refused.is_some()
        });
        let refused = refused.expect("the loop above ends only after a server has exited");
        let other = running[1 - refused].exit_status();
        assert_eq!(other, None, "both servers exited");
        let Process(child) = &mut running[refused];
        let mut stderr = String::new();
        let mut pipe = child.stderr.take().expect("piped");
        std::io::Read::read_to_string(&mut pipe, &mut stderr).expect("valid string");
        let status = child.wait().expect("wait for exit");
        assert_eq!(status.code(), Some(EXIT_DATA_DIR), "{stderr}");
        assert!(stderr.contains("stop that process"), "{stderr}");
    }
}

#[test]
fn signal_during_recovery_exits_cleanly() {
    let mut server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("key", 250);
    server.kill();
    // Replace the identity file with a FIFO, so that startup blocks while opening it.
    let file = server.data_dir().join("identity");
    let backup = file.with_file_name("../identity");
    fs::rename(&file, &backup).expect("move file");
    mknodat(CWD, &file, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("create pipe");
    for signal in [rustix::process::Signal::TERM, rustix::process::Signal::INT] {
        let mut started = Process(
            serve(&server.data_dir())
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()
                .expect("spawn"),
        );
        // Opening the FIFO's other end would let startup continue, and race with the signal.
        wait_until("the server handles the signal", || {
            let status = fs::read_to_string(format!("/proc/{}/status", started.pid()));
            let status = status.expect("read the process status");
            let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
            let mask = u64::from_str_radix(mask.expect("a signal mask").trim(), 16);
            mask.expect("a hex mask") >> (signal.as_raw() - 1) & 1 == 1
        });
        started.signal(signal);
        assert_eq!(started.wait().map(|status| status.code()), Ok(Some(0)));
        assert!(fs::metadata(&file).expect("stat").file_type().is_fifo());
    }
    fs::remove_file(&file).expect("remove pipe");
    fs::rename(&backup, &file).expect("restore file");
    server.restart();
    RawClient::connect(server.address).release_held("key", token);
}

/// The command of the systemd unit.
fn service(config: &Path, record: &Path) -> Command {
    let mut command = ticketing();
    command
        .args(["serve", "--config"])
        .arg(config)
        .env("TICKETING_LAST_START_FILE", record);
    command
}

#[test]
fn a_service_starts_only_with_the_data_of_its_last_start() {
    let root = temp_dir();
    let [record, disk, copy] = ["last-start", "disk", "copy"].map(|it| root.path().join(it));
    let variable = format!("TICKETING_LAST_START_FILE={}", record.display());
    let mut other = Server::start(Options::shards(1));
    other.kill();
    let mut server = Server::start(Options::shards(8).launcher(vec![
        "env".into(),
        variable.into(),
        binary().into(),
    ]));
    let data = server.data_dir();
    server.kill();
    copy_dir(&data, &copy).expect("copy");
    server.restart();
    let token = RawClient::connect(server.address).hold("seat", 250);
    server.kill();

    let refuses = |dir: &Path, code, finding| {
        let mut command = serve(dir);
        command.env("TICKETING_LAST_START_FILE", &record);
        assert_refused(&mut command, code, &[finding, "last-start", "delete"]);
    };
    let config = root.path().join("ticketing.toml");
    let settings = format!(
        "mode = 'single'\nlisten = '127.0.0.1:0'\ndata_dir = {data:?}\nclient_token_file = {:?}",
        data.join("token")
    );
    assert_refused(
        &mut service(&config, &record),
        EXIT_DATA_MISSING,
        &["ticketing.toml", "mount"],
    );
    fs::write(&config, settings).expect("write file");
    assert_refused(&mut service(&config, &record), EXIT_USAGE, &["token file"]);
    fs::rename(&data, &disk).expect("rename");
    assert_refused(
        &mut service(&config, &record),
        EXIT_DATA_MISSING,
        &["token file", "mount"],
    );
    refuses(&data, EXIT_DATA_MISSING, "missing or empty");
    refuses(&data.join("below"), EXIT_DATA_MISSING, "missing or empty");
    fs::create_dir(&data).expect("nothing was created");
    refuses(&data, EXIT_DATA_MISSING, "missing or empty");
    refuses(&other.data_dir(), EXIT_DATA_MISSING, "another node");
    // Retries must not add up to the recorded number of starts.
    (0..3).for_each(|_| refuses(&copy, EXIT_DATA_MISSING, "an old copy"));
    fs::rename(&disk, &data).expect("the mount point is still empty");
    server.restart();
    RawClient::connect(server.address).release_held("seat", token);
    server.kill();

    fs::remove_dir_all(&data).expect("delete");
    fs::write(&record, "").expect("write file");
    refuses(&data, EXIT_DATA_DIR, "cannot read the record");
    fs::remove_file(&record).expect("delete");
    server.restart();
}

#[test]
fn a_member_without_its_disk_exits_with_a_code_that_restarts_it() -> Result<(), String> {
    let mut cluster = Cluster::create()?;
    fs::remove_dir_all(cluster.node_dir(0).join("data")).expect("delete");
    cluster.spawn(0)?;
    assert_eq!(cluster.wait_exit(0)?.code(), Some(EXIT_DATA_MISSING));

    for (slot, code) in [(0, EXIT_DATA_MISSING), (1, EXIT_USAGE)] {
        let dir = cluster.node_dir(slot);
        fs::remove_file(dir.join("admin.token")).expect("delete");
        let mut command = service(&dir.join("ticketing.toml"), &dir.join("last-start"));
        assert_refused(&mut command, code, &["admin.token"]);
    }
    Ok(())
}

#[test]
fn a_service_installs_the_directory_of_a_cluster_node_once() -> Result<(), String> {
    const LIVE: (&str, &str) = ("TICKETING_CLUSTER_DATA_DIR", "live");
    let mut cluster = Cluster::create()?;
    let start = |cluster: &mut Cluster| {
        for slot in 0..3 {
            let record = cluster
                .node_dir(slot)
                .join("last-start")
                .display()
                .to_string();
            let variables = [LIVE, ("TICKETING_LAST_START_FILE", &record)];
            cluster.env = variables
                .map(|(name, value)| (name.into(), value.into()))
                .into();
            cluster.check_files_often();
            cluster.spawn(slot)?;
        }
        let leader = cluster.leader()?;
        cluster.wait_listening(leader)?;
        cluster.connect(leader)
    };
    let [config, record, unused, live, aside] =
        ["ticketing.toml", "last-start", "data", LIVE.1, "aside"]
            .map(|it| cluster.node_dir(0).join(it));
    let refuses =
        |code, finding| assert_refused(service(&config, &record).envs([LIVE]), code, &[finding]);
    let rename = |from: &Path, to: &Path| fs::rename(from, to).expect("rename");

    // Before the first start, a config error is not blamed on a missing disk.
    for (name, code, finding) in [
        ("peer.token", EXIT_USAGE, "peer.token"),
        ("data", EXIT_DATA_MISSING, "copy all of"),
    ] {
        rename(&config.with_file_name(name), &aside);
        refuses(code, finding);
        rename(&aside, &config.with_file_name(name));
    }

    let mut check = ticketing();
    check.envs([LIVE]).env("TICKETING_LAST_START_FILE", &record);
    stdout_of(check.arg("check-config").arg(&config))?;
    assert!(!live.exists());

    let before = entries(&unused);
    let token = start(&mut cluster)?.hold("seat", 250);
    (0..3).try_for_each(|slot| cluster.kill(slot))?;
    assert_eq!(entries(&unused), before);

    rename(&live, &aside);
    refuses(EXIT_DATA_MISSING, "mount its disk");
    assert!(!live.exists());
    rename(&aside, &live);

    rename(&unused, &aside);
    copy_dir(&cluster.node_dir(1).join("data"), &unused)?;
    refuses(EXIT_DATA_DIR, "but this host has node");
    fs::remove_dir_all(&unused).expect("remove directory");

    // A node that has run by hand is moved to the service.
    fs::remove_file(&record).expect("remove file");
    rename(&live, &unused);
    refuses(EXIT_DATA_DIR, "move the original");
    rename(&unused, &live);
    start(&mut cluster)?.release_held("seat", token);

    // A running node reports the copy that would stop its next start.
    copy_dir(&cluster.node_dir(1).join("data"), &unused)?;
    cluster.wait_reported(0, "config_invalid", &[0])?;

    // The directory of the node that it replaced does not stop it.
    cluster.kill(0)?;
    let successor = cluster.add_node(0)?.dir().join("data");
    for (from, to) in [(&successor, &live), (&aside, &unused)] {
        fs::remove_dir_all(to).expect("remove directory");
        rename(from, to);
    }
    stdout_of(&mut check)?;
    Ok(())
}
