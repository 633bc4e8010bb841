//! `check-config` must agree with `serve` about this host.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ticketing_core::fatal::Fatal;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{
    binary, clean_command, run_to_exit, stdout_of, temp_dir, ticketing,
};
use ticketing_harness::{Cluster, Memlock, Options, RawClient, Server};

use crate::sandbox::denying;

/// Runs `ticketing COMMAND` after the shell command `setup`, and returns its exit code and last line.
fn outcome(setup: &str, command: &str, config: &Path) -> (Option<i32>, String) {
    let script = format!("{setup}; exec \"$0\" {command} --config \"$1\"");
    let mut shell = clean_command("sh");
    shell.env("TICKETING_TEST_OVERRIDES", "claim_timeout_ms = 0");
    let output = run_to_exit(shell.args(["-c", &script]).arg(binary()).arg(config));
    let stderr = String::from_utf8_lossy(&output.stderr);
    (
        output.status.code(),
        stderr.lines().last().unwrap_or_default().to_owned(),
    )
}

#[track_caller]
fn assert_both_refuse(setup: &str, config: &Path, kind: Fatal) {
    let checked = outcome(setup, "check-config", config);
    assert_eq!(checked.0, Some(kind.code()), "{}", checked.1);
    assert_eq!(checked, outcome(setup, "serve", config));
    assert_eq!(
        outcome(setup, "check-config --file-only", config).0,
        Some(0)
    );
}

#[track_caller]
fn assert_ok(config: &Path) {
    assert_eq!(
        stdout_of(ticketing().arg("check-config").arg(config)).unwrap(),
        "ok\n"
    );
}

fn single(dir: &Path, listen: &str, admin: &str, data_dir: impl AsRef<Path>) -> PathBuf {
    let file = dir.join("single.toml");
    fs::write(dir.join("client"), "a client token for this test").unwrap();
    fs::set_permissions(dir.join("client"), fs::Permissions::from_mode(0o600)).unwrap();
    let text = format!(
        "mode = 'single'\nshards = 1\nlisten = '{listen}'\nadmin = '{admin}'\ndata_dir = '{}'\n\
         allow_cleartext = true\nclient_token_file = 'client'\n",
        data_dir.as_ref().display()
    );
    fs::write(&file, text).unwrap();
    file
}

const ANY: &str = "127.0.0.1:0";

#[test]
fn checks_the_kernel_and_the_limits() {
    let (_memlock, dir) = (Memlock::reserve(2), temp_dir());
    let config = single(dir.path(), ANY, ANY, "data");
    assert_ok(&config);
    assert!(!dir.path().join("data").exists());
    for setup in ["ulimit -l 64", "ulimit -n 100"] {
        assert_both_refuse(setup, &config, Fatal::Environment);
    }
    denying(libc::SYS_io_uring_setup, libc::EPERM, || {
        assert_both_refuse(":", &config, Fatal::Environment)
    });
    // Only starting an executor reveals this.
    let checked = denying(libc::SYS_eventfd2, libc::EPERM, || {
        outcome(":", "check-config", &config)
    });
    assert_eq!(checked.0, Some(Fatal::Environment.code()), "{}", checked.1);
}

#[test]
fn checks_the_addresses_and_a_new_data_dir() {
    let (_memlock, dir) = (Memlock::reserve(2), temp_dir());
    let listener = TcpListener::bind(ANY).unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    std::os::unix::fs::symlink("nowhere", dir.path().join("dangling")).unwrap();
    for (listen, admin, data_dir, kind) in [
        ("203.0.113.77:5225", ANY, "data", Fatal::Listen),
        (&taken, ANY, "data", Fatal::Listen),
        (ANY, &taken, "data", Fatal::Listen),
        (ANY, ANY, "absent/data", Fatal::DataDir),
        (ANY, ANY, "client", Fatal::DataDir),
        (ANY, ANY, "dangling", Fatal::DataDir),
        (ANY, ANY, ".", Fatal::DataDir),
    ] {
        assert_both_refuse(":", &single(dir.path(), listen, admin, data_dir), kind);
    }
    let config = single(dir.path(), ANY, ANY, "data");
    assert_both_refuse(
        "export TICKETING_LAST_START_FILE=$1.d/record",
        &config,
        Fatal::DataDir,
    );
}

#[test]
fn tells_a_running_node_from_other_listeners() {
    let (server, dir) = (Server::start(Options::shards(1)), temp_dir());
    let (listen, data) = (server.address.to_string(), server.data_dir());
    assert_ok(&data.with_file_name("ticketing.toml"));
    assert_ok(&single(
        dir.path(),
        &listen,
        &server.admin.to_string(),
        &data,
    ));
    let listener = TcpListener::bind(ANY).unwrap();
    let config = single(
        dir.path(),
        &listener.local_addr().unwrap().to_string(),
        ANY,
        &data,
    );
    assert_both_refuse(":", &config, Fatal::Listen);
    assert_both_refuse(
        ":",
        &single(dir.path(), &listen, ANY, "other"),
        Fatal::Listen,
    );
    RawClient::connect(server.address).assert_usable();
}

#[test]
fn checks_the_data_of_a_cluster_node() -> ticketing_harness::Result {
    let mut cluster = Cluster::start()?;
    let dir = cluster.node_dir(0);
    let (config, data) = (dir.join("ticketing.toml"), dir.join("data"));
    assert_ok(&config);
    cluster.wait_caught_up(0)?;
    (0..3).try_for_each(|slot| cluster.kill(slot))?;
    assert_ok(&config);
    assert_both_refuse(":", &single(&dir, ANY, ANY, &data), Fatal::DataDir);
    let first_in = |name| {
        fs::read_dir(data.join(name))
            .unwrap()
            .map(|it| it.unwrap().path())
            .min()
            .unwrap()
    };
    for (path, kind) in [
        (data.clone(), Fatal::DataMissing),
        (data.join("state"), Fatal::Corrupt),
        (data.join("peers"), Fatal::Corrupt),
        (data.join("incarnation"), Fatal::Corrupt),
        (first_in("snapshots"), Fatal::Corrupt),
    ] {
        fs::rename(&path, dir.join("aside")).unwrap();
        assert_both_refuse(":", &config, kind);
        fs::rename(dir.join("aside"), &path).unwrap();
    }
    let mut segment = fs::read(first_in("log")).unwrap();
    segment[4_096 + 20] ^= 1;
    fs::write(first_in("log"), segment).unwrap();
    assert_both_refuse(":", &config, Fatal::Corrupt);
    edit_config(&dir, &[("\"data\"", "\"../slot-1/data\"")])?;
    assert_both_refuse(":", &config, Fatal::DataDir);
    Ok(())
}

/// The debugger acts as a busy machine: it pauses the executor for longer than glommio's preemption interval,
/// just before it runs its tasks. No watchdog runs at that time, in `check-config` or in a starting node.
#[test]
#[ignore = "needs gdb: make slow-tests"]
fn a_descheduled_executor_still_starts() {
    let (_memlock, dir) = (Memlock::reserve(2), temp_dir());
    let config = single(dir.path(), ANY, ANY, "data");
    let script = [
        "rbreak LocalExecutor::run_task_queues::h",
        "run",
        "shell sleep 0.2",
        "delete",
        "continue",
    ];
    let mut gdb = clean_command("gdb");
    gdb.args(["--batch", "--nx", "--readnever"]);
    gdb.args(script.map(|it| format!("--eval-command={it}")));
    let output = run_to_exit(
        gdb.arg("--args")
            .arg(binary())
            .arg("check-config")
            .arg(&config),
    );
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        stdout.contains("hit Breakpoint") && stdout.contains("exited normally"),
        "{output:?}"
    );
}

#[test]
fn names_lazytime_only_on_ext4_that_lacks_it() {
    let dir = temp_dir();
    let mut findmnt = clean_command("findmnt");
    findmnt.args(["--noheadings", "--output", "FSTYPE,OPTIONS", "--target"]);
    let Ok(mount) = stdout_of(findmnt.arg(dir.path())) else {
        return ticketing_harness::skip("findmnt is missing");
    };
    let config = single(dir.path(), "127.0.0.1:0", "127.0.0.1:0", "data");
    let output = run_to_exit(ticketing().arg("check-config").arg(config));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stderr).contains("add lazytime"),
        mount.starts_with("ext4") && !mount.contains("lazytime"),
        "{mount}"
    );
}
