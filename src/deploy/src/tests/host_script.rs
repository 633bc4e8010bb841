//! Runs the real `host.sh` on this machine, behind a stand-in for `ssh`. The suite `deploy-environments` runs it on
//! real hosts.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::assert_contains;
use crate::facts::{Data, Machine};
use crate::host::HostError;
use crate::host::call::Call;
use crate::host::connection::{Connection, LockOutcome};
use crate::host::frames::{self, Frame, Piece};
use crate::host::probe::{machine, service};
use crate::host::ssh::Ssh;
use crate::inventory::Login;
use crate::layout::{sha256, version_name};

/// Has a login shell run the remote command, which is the last argument of `ssh`.
const LOGIN: &str = r#"sh -c "${@: -1}""#;
/// A login script that prints to both outputs, without a final newline, and exports settings for Bash and coreutils.
const NOISE: &str =
    "printf welcome; printf 'ticketing-frame' >&2; export SHELLOPTS QUOTING_STYLE=c; set -o noglob";

/// A directory that stands for a host's file system.
struct TestHost(TempDir);

impl TestHost {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.0.path().display())
    }

    fn write(&self, name: &str, contents: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }

    /// Connects with a noisy login.
    fn connect(&self) -> Connection {
        self.connect_with(&format!("{NOISE}; exec {LOGIN}"))
            .unwrap()
    }

    /// Connects as root, with this Bash script in place of `ssh`.
    fn connect_with(&self, script: &str) -> Result<Connection, HostError> {
        let ssh = Ssh {
            program: "bash".into(),
            options: vec!["-c".into(), script.into()],
            host: "a".to_owned(),
            user: "root".to_owned(),
            manual_login: "ssh root@a".to_owned(),
        };
        Connection::open(ssh, &self.path("lock"))
    }

    /// A call that installs `bytes` under this name, for the user who runs the test.
    fn install<'a>(&self, name: &str, bytes: &'a [u8]) -> Call<'a> {
        let uid = rustix::process::getuid().as_raw();
        let call = Call::new("install_file").arg(self.path(name));
        call.arg(uid).arg("600").upload(bytes)
    }
}

/// Waits until the script has created this file, but not for ever.
fn await_file(path: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !fs::exists(path).unwrap() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
}

/// A call that runs any command, as `ask_binary` runs a binary.
fn run_command(words: &[&str]) -> Call<'static> {
    Call::new("ask_binary").args(words)
}

#[test]
fn arguments_and_files_arrive_unchanged() {
    let host = TestHost::new();
    let connection = host.connect();
    let words = [
        "",
        "two words",
        "$(reboot) `id` 'a' \"b\" \\ !",
        "*",
        "line\nbreak",
        "-n",
        "é",
    ];
    let reply = connection
        .run(&run_command(&["printf", "<%s>"]).args(words))
        .unwrap();
    assert_eq!(reply.text("output"), format!("<{}>", words.join("><")));

    let mut bytes = b"\nticketing-end\nticketing-frame exit 1\n0\n".to_vec();
    bytes.extend((0..=255).cycle().take(1 << 20));
    for (name, bytes) in [("etc/a b", &bytes[..]), ("etc/empty", &[])] {
        connection.run(&host.install(name, bytes)).unwrap();
        let reply = connection
            .run(&Call::new("download").arg(host.path(name)))
            .unwrap();
        assert!(reply.into_bytes("contents").unwrap() == bytes);
    }
}

#[test]
fn an_error_has_the_functions_stderr_and_no_noise() {
    let host = TestHost::new();
    let error = host
        .connect()
        .run(&run_command(&["sh", "-c", "echo broken >&2; exit 12"]));
    let message = "broken".to_owned();
    assert_eq!(error.unwrap_err(), HostError::Failed { code: 12, message });
}

#[test]
fn an_upload_that_was_not_read_is_not_taken_for_a_request() {
    let host = TestHost::new();
    let connection = host.connect();
    host.write("file", "");
    let request = format!("\0touch\0\0\x001\0{}\0", host.path("ran"));
    connection
        .run(&host.install("file/below", request.as_bytes()))
        .unwrap_err();
    connection.run(&host.install("other", b"")).unwrap();
    assert!(!fs::exists(host.path("ran")).unwrap());
}

#[test]
fn a_session_is_reused_until_it_ends_or_hangs() {
    let host = TestHost::new();
    let logins = host.path("logins");
    let connection = host
        .connect_with(&format!("echo $$ >> {logins}; exec {LOGIN}"))
        .unwrap();
    let session_count = || fs::read_to_string(&logins).unwrap().lines().count();
    let ask_pid = || {
        let call = Call::new("eval").arg("send pid $$");
        connection.run(&call).unwrap().text("pid")
    };
    let pid = ask_pid();
    assert_eq!((ask_pid(), session_count()), (pid.clone(), 2));

    let pid = rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    ask_pid();
    let hang = run_command(&["sleep", "4"]).timeout(Duration::from_millis(50));
    assert_eq!(connection.run(&hang).unwrap_err(), HostError::Timeout(0));
    ask_pid();
    assert_eq!(session_count(), 4);
}

#[test]
fn a_truncated_upload_leaves_the_old_file() {
    let host = TestHost::new();
    host.write("file", "old");
    let call = Call::new("install_file").args([
        &host.path("file"),
        &rustix::process::getuid().as_raw().to_string(),
    ]);
    let call = call.args(["600", "0", &sha256(b"new")]);
    assert_contains(
        &host.connect().run(&call).unwrap_err().to_string(),
        "is incomplete",
    );
    assert_eq!(fs::read_to_string(host.path("file")).unwrap(), "old");
}

#[test]
fn a_truncated_download_is_not_taken_for_the_file() {
    let host = TestHost::new();
    host.write("large", &"x".repeat(100_000));
    let truncating =
        format!("exec 3<&0; exec dd bs=1 count=50000 status=none < <({LOGIN} <&3 2> /dev/null)");
    let connection = host.connect_with(&truncating).unwrap();
    let error = connection.run(&Call::new("download").arg(host.path("large")));
    assert!(matches!(error, Err(HostError::Truncated(_))), "{error:?}");
}

#[test]
fn a_frame_that_has_lost_or_gained_bytes_is_noticed() {
    let whole = b"ticketing-frame name 3\nabc\nticketing-end\n";
    let frame = Frame {
        name: "name".to_owned(),
        bytes: b"abc".to_vec(),
    };
    assert_eq!(
        frames::read_piece(&mut &whole[..]).unwrap(),
        Piece::Frame(frame)
    );
    for length in 0..whole.len() {
        assert!(!matches!(
            frames::read_piece(&mut &whole[..length]),
            Ok(Piece::Frame(_))
        ));
    }
    assert!(
        frames::read_piece(&mut &b"ticketing-frame name 3\nanoise\nbc\nticketing-end\n"[..])
            .is_err()
    );
}

#[test]
fn a_login_that_runs_no_command_is_explained() {
    let host = TestHost::new();
    let hint = r#"Please login as the user "ubuntu" rather than the user "root""#;
    for (script, parts) in [
        (
            format!("echo '{hint}.'; echo; exit 142"),
            [hint, "set user="],
        ),
        (
            "echo 'Host key verification failed.' >&2; exit 255".to_owned(),
            ["failed; `ssh root@a`", "host's key"],
        ),
        (
            "echo 'Permission denied (publickey).' >&2; exit 255".to_owned(),
            ["(publickey)", "ssh-copy-id"],
        ),
    ] {
        let error = host.connect_with(&script).err().unwrap().to_string();
        parts.iter().for_each(|part| assert_contains(&error, part));
    }
}

#[test]
fn the_ssh_config_decides_the_port_and_the_user_unless_the_inventory_does() {
    let host = TestHost::new();
    host.write("config", "Host aliased\nPort 2200\nUser someone-else\n");
    for (name, port, user, expected) in [
        ("aliased", None, None, "user someone-else, port 2200"),
        ("aliased", Some("22"), Some("root"), "user root, port 22"),
        ("other", None, None, "user root, port 22"),
    ] {
        let login = Login::new(name, port, user).unwrap();
        let ssh = match Ssh::new(
            &login,
            Some(host.path("config").as_ref()),
            "socket".as_ref(),
        ) {
            Err(HostError::NoSsh(_)) => return println!("skipped: ssh is not installed"),
            ssh => ssh.unwrap(),
        };
        let output = Command::new("ssh")
            .args(&ssh.options)
            .args(["-G", name])
            .output();
        let settings = String::from_utf8(output.unwrap().stdout).unwrap();
        let lines = settings
            .lines()
            .filter(|line| line.starts_with("user ") || line.starts_with("port "));
        assert_eq!(Vec::from_iter(lines).join(", "), expected);
    }
}

#[test]
fn the_lock_admits_one_run_and_ends_with_its_connection() {
    let host = TestHost::new();
    let wait = Duration::from_secs(5);
    let [mut node, mut gateway, mut rival] = [host.connect(), host.connect(), host.connect()];
    assert_eq!(node.lock("ana's run", wait), Ok(LockOutcome::Taken));
    assert_eq!(gateway.lock("ana's run", wait), Ok(LockOutcome::Taken));
    assert_eq!(
        rival.lock("bob", wait),
        Ok(LockOutcome::HeldBy("ana's run".to_owned()))
    );
    gateway.run(&host.install("first", b"")).unwrap();

    // The gateway's connection now stands for a run whose lease has ended while it slept.
    drop(node);
    let mut rival = host.connect();
    assert_eq!(rival.lock("bob", wait), Ok(LockOutcome::Taken));
    let last_owner = Some("bob".to_owned());
    assert_eq!(
        gateway.run(&host.install("second", b"")).unwrap_err(),
        HostError::LockLost { last_owner }
    );
    fs::remove_dir_all(host.path("lock")).unwrap();
    let error = rival.run(&host.install("second", b"")).unwrap_err();
    assert_eq!(error, HostError::LockLost { last_owner: None });
    assert!(!fs::exists(host.path("second")).unwrap());
}

#[test]
fn the_next_run_waits_for_the_last_step_of_an_interrupted_one() {
    let host = TestHost::new();
    let [mut holder, mut stepper] = [host.connect(), host.connect()];
    for connection in [&mut holder, &mut stepper] {
        assert_eq!(
            connection.lock("ana", Duration::ZERO),
            Ok(LockOutcome::Taken)
        );
    }
    // The step lasts until the test creates the file `end`.
    let step = r#"touch "$0/began"; until [ -e "$0/end" ]; do sleep 0.02; done"#;
    let step = Call::new("send_output").args(["output", "sh", "-c", step, &host.path("")]);
    thread::scope(|scope| {
        scope.spawn(|| stepper.run(&step).unwrap());
        await_file(&host.path("began"));
        drop(holder);
        let outcome = host.connect().lock("bob", Duration::ZERO);
        host.write("end", "");
        assert_eq!(outcome, Ok(LockOutcome::StepInProgress));
    });
    assert_eq!(
        host.connect().lock("bob", Duration::from_secs(5)),
        Ok(LockOutcome::Taken)
    );
}

#[test]
fn a_stalled_upload_neither_holds_up_the_next_run_nor_takes_effect() {
    let host = TestHost::new();
    let mut holder = host.connect();
    assert_eq!(holder.lock("ana", Duration::ZERO), Ok(LockOutcome::Taken));
    let mut uploader = host.connect();
    assert_eq!(uploader.lock("ana", Duration::ZERO), Ok(LockOutcome::Taken));
    // The call announces one byte, but only the next heartbeat brings one.
    let uid = rustix::process::getuid().as_raw();
    let upload = Call::new("install_file").arg(host.path("file")).arg(uid);
    let upload = upload.args(["600", "1", &sha256(&[0])]);
    thread::scope(|scope| {
        let stalled = scope.spawn(|| uploader.run(&upload));
        await_file(&host.path("file.new"));
        drop(holder);
        let mut next = host.connect();
        assert_eq!(
            next.lock("bob", Duration::from_secs(20)),
            Ok(LockOutcome::Taken)
        );
        let error = stalled.join().unwrap().unwrap_err();
        assert!(matches!(error, HostError::LockLost { .. }), "{error}");
    });
    assert!(!fs::exists(host.path("file")).unwrap());
}

#[test]
fn the_machine_probe_describes_this_machine() {
    let host = TestHost::new();
    host.write("var/data/identity", "");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string().parse().unwrap();
    let call = Call::new("probe_machine").args([
        "no-such-service",
        &host.path("var"),
        &host.path("opt/missing"),
    ]);
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let before_ms = now_ms();
    let mut reply = host.connect().run(&call).unwrap();
    // The test may not run as root.
    reply.0.push(Frame {
        name: "writable".to_owned(),
        bytes: "/etc".into(),
    });
    let listeners = [crate::inventory::Listener::new("client", &taken)];
    let machine = machine::parse(&reply, &listeners, before_ms..=now_ms()).unwrap();
    assert!(
        machine.clock_skew_ms.abs() <= 1,
        "{}",
        machine.clock_skew_ms
    );
    assert_eq!(machine.taken_addresses, [taken]);
    assert!(machine.single_nodes.contains(&host.path("var/data")));
    assert!(machine.open_files > 0 && machine.binary_file_system.free_mib > 0);
}

#[test]
fn the_node_probe_finds_files_links_data_and_damaged_binaries() {
    let host = TestHost::new();
    let connection = host.connect();
    let [intact, changed, not_executable] =
        ["1", "2", "3"].map(|release| version_name(release, &sha256(b"binary")));
    for (version, contents, mode) in [
        (&intact, "binary", 0o755),
        (&changed, "bin", 0o755),
        (&not_executable, "binary", 0o744),
    ] {
        let name = format!("opt/versions/{version}/ticketing");
        host.write(&name, contents);
        fs::set_permissions(
            host.path(&name),
            std::os::unix::fs::PermissionsExt::from_mode(mode),
        )
        .unwrap();
    }
    symlink(format!("versions/{intact}"), host.path("opt/current")).unwrap();
    let config = format!("data_dir = \"{}\"\n\n", host.path("var/node-1"));
    host.write("etc/ticketing.toml", &config);
    host.write("var/node-1/identity", "");
    host.write("var/incoming-node-2/lock", "");
    let odd_name = "etc/it's \\ odd\n.token";
    connection.run(&host.install(odd_name, b"secret")).unwrap();

    let binaries = connection
        .run(&Call::new("probe_binaries").arg(host.path("opt")))
        .unwrap();
    let damaged_versions = machine::parse_binaries(&binaries).damaged;
    let machine = Machine {
        damaged_versions,
        ..Machine::default()
    };
    let paths = ["etc", "no-unit", "opt", "var"].map(|name| host.path(name));
    let reply = connection.run(&Call::new("probe_node").arg("no-such-service").args(paths));
    let facts = service::parse(&reply.unwrap(), &machine).unwrap();
    assert!(facts.process.is_none() && !facts.has_user);
    assert_eq!(facts.versions, [intact.clone()].into());
    assert_eq!(
        facts.linked_version(&host.path("opt/current")),
        Some(&*intact)
    );
    assert_eq!(facts.config.unwrap().text, config);
    assert_eq!(
        Vec::from_iter(facts.data.into_values()),
        [Data::NoIdentity, Data::Present]
    );
    let token = &facts.files[&host.path(odd_name)];
    assert_eq!((&token.sha256, &*token.mode), (&sha256(b"secret"), "600"));
}
