//! Invalid arguments, and ports or data directories that are already in use.

use std::ffi::OsStr;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use socket2::{Domain, Socket, Type};
use ticketing_harness::process::{
    EXIT_DATA_DIR, EXIT_LISTEN, EXIT_USAGE, run, run_to_exit, ticketing,
};
use ticketing_harness::{Options, RawClient, Server, wait_until};

#[test]
fn rejects_client_port_in_use() {
    let first = Server::start(Options::shards(2));
    let address = first.address.to_string();
    let dir = tempfile::tempdir().expect("create directory");
    assert_refused(
        &address,
        dir.path(),
        EXIT_LISTEN,
        "another process is listening",
    );
    RawClient::connect(first.address).assert_usable();

    let foreign = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = foreign.local_addr().expect("local address").to_string();
    assert_refused(
        &address,
        dir.path(),
        EXIT_LISTEN,
        "another process is listening",
    );

    // The server must also refuse a port that another program opened with SO_REUSEPORT, although
    // the kernel would allow sharing it.
    let sharing = Socket::new(Domain::IPV4, Type::STREAM, None).expect("socket");
    sharing.set_reuse_port(true).expect("set socket option");
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    sharing.bind(&any_port.into()).expect("bind");
    sharing.listen(1).expect("listening");
    let address = sharing.local_addr().expect("local address").as_socket();
    let address = address.expect("internet address").to_string();
    assert_refused(
        &address,
        dir.path(),
        EXIT_LISTEN,
        "another process is listening",
    );
}

#[test]
fn rejects_admin_port_in_use() {
    let foreign = TcpListener::bind("127.0.0.1:0").expect("bind");
    let admin = foreign.local_addr().expect("local address").to_string();
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let data = data.to_str().expect("valid string");
    let output = run(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        data,
        "--admin",
        &admin,
    ]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(EXIT_LISTEN), "{stderr}");
    assert!(
        stderr.contains(&admin) && stderr.contains("choose another"),
        "{stderr}"
    );
}

#[test]
fn rejects_data_dir_in_use() {
    let first = Server::start(Options::shards(2));
    let mut client = RawClient::connect(first.address);
    let token = client.hold("key", 60);
    let stderr = assert_refused("127.0.0.1:0", &first.data_dir(), EXIT_DATA_DIR, "stop");
    assert!(
        stderr.contains(&first.data_dir().display().to_string()),
        "{stderr}"
    );
    client.release_held("key", token);
}

#[test]
fn rejects_directory_with_foreign_files() {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("precious.txt");
    fs::write(&file, "user data").expect("write file");
    assert_refused("127.0.0.1:0", dir.path(), EXIT_DATA_DIR, "directory");
    assert_eq!(fs::read_to_string(&file).expect("read file"), "user data");
    let entries: Vec<_> = fs::read_dir(dir.path()).expect("read").collect();
    assert_eq!(entries.len(), 1, "{entries:?}");
}

#[test]
fn usage_errors_exit_with_code_2() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let data = data.to_str().expect("valid string");
    let config = dir.path().join("bad.toml");
    fs::write(
        &config,
        "mode = \"single\"\nlisten = \"127.0.0.1:0\"\ndata_dir = \"data\"\nshards = 0\n\
         [limits]\nqueue_delay_ms = 0\n",
    )
    .expect("write file");
    let config = config.to_str().expect("valid string");
    let cases: [(&[&str], &str); 13] = [
        (&[], "Usage"),
        (&["serv"], "serv"),
        (&["serve"], "--data-dir"),
        (
            &["serve", "--data-dir", data, "--frobnicate"],
            "--frobnicate",
        ),
        (
            &["serve", "--data-dir", data, "--listen", "nowhere"],
            "nowhere",
        ),
        (
            &["serve", "--data-dir", data, "--shards", "0"],
            "shards = 0",
        ),
        (
            &["serve", "--data-dir", data, "--shards", "65"],
            "shards = 65",
        ),
        (
            &["serve", "--data-dir", data, "--durability", "maybe"],
            "maybe",
        ),
        (
            &["serve", "--data-dir", data, "--admin", "0.0.0.0:7225"],
            "loopback",
        ),
        (&["serve", "--config", config, "--shards", "2"], "--shards"),
        (&["serve", "--config", config], "queue_delay_ms = 0"),
        (&["check-config", config], "shards = 0"),
        (&["status"], "--admin"),
    ];
    for (args, expected) in cases {
        let output = run(args);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EXIT_USAGE), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
        assert!(output.stdout.is_empty(), "{args:?}: {output:?}");
    }
    assert!(
        !Path::new(data).exists(),
        "a failed start created the data directory"
    );
    println!("{} kinds of bad usage", cases.len());
}

#[test]
fn public_address_requires_a_16_byte_token() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let serve = |token: Option<&str>| {
        let mut command = ticketing();
        command
            .args(["serve", "--listen", "0.0.0.0:0", "--data-dir"])
            .arg(&data);
        if let Some(token) = token {
            command.env("TICKETING_CLIENT_TOKEN", token);
        }
        let output = run_to_exit(&mut command);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(
            output.status.code(),
            Some(EXIT_USAGE),
            "{token:?}: {stderr}"
        );
        assert!(
            stderr.contains("TICKETING_CLIENT_TOKEN"),
            "{token:?}: {stderr}"
        );
    };
    serve(None);
    serve(Some(""));
    serve(Some("15-bytes-is-bad"));
    assert!(!data.exists(), "a failed start created the data directory");

    // A non-UTF-8 token must not be treated as absent, which would disable authentication on
    // loopback.
    let mut command = ticketing();
    command
        .args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--shards",
            "0",
            "--data-dir",
        ])
        .arg(&data)
        .env("TICKETING_CLIENT_TOKEN", OsStr::from_bytes(b"\xff\xfe"));
    let output = run_to_exit(&mut command);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(EXIT_USAGE), "{stderr}");
    assert!(stderr.contains("has 2 bytes"), "{stderr}");

    let token = "16-bytes-is-fine";
    let server = Server::start(
        Options::shards(1)
            .listen("0.0.0.0:0")
            .token(token)
            .settings("allow_cleartext = true"),
    );
    let address = ([127, 0, 0, 1], server.address.port()).into();
    RawClient::connect_with(address, token.as_bytes()).assert_usable();
    // Listening on a public address without TLS logs a warning; listening on loopback does not.
    wait_until("the missing TLS is logged", || {
        let stderr = server.stderr();
        stderr.contains("WARN") && stderr.contains("not encrypted")
    });
    let loopback = Server::start(Options::shards(1));
    assert!(
        !loopback.stderr().contains("not encrypted"),
        "{}",
        loopback.stderr()
    );
}

#[test]
fn check_config_and_status_describe_a_running_server() {
    let server = Server::start(Options::shards(3).limits("waiters_per_key = 9"));
    let config = server.data_dir().with_file_name("ticketing.toml");
    let output = run(&["check-config", config.to_str().expect("valid string")]);
    assert_eq!(output.stdout, b"ok\n", "{output:?}");
    RawClient::connect(server.address).hold("key", 60);
    server.wait_metric("locks_held", 1);
    server.wait_metric("connections", 0);

    let admin = server.admin.to_string();
    let output = run(&["status", "--admin", &admin, "--json"]);
    assert!(output.status.success(), "{output:?}");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    for (field, expected) in [
        ("mode", serde_json::json!("single")),
        ("durability", serde_json::json!("sync")),
        ("phase", serde_json::json!("serving")),
        ("shards", serde_json::json!(3)),
        ("locks_held", serde_json::json!(1)),
        ("waiting", serde_json::json!(0)),
    ] {
        assert_eq!(status[field], expected, "{field} of {status}");
    }
    let output = run(&["status", "--admin", &admin]);
    assert!(output.status.success(), "{output:?}");

    // An unreachable node is reported once and counted in the summary.
    let unreachable = "127.0.0.1:1";
    let output = run(&["status", "--admin", &format!("{unreachable},{admin}")]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("locks held 1"), "{stdout}");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr: Vec<&str> = stderr.lines().collect();
    assert_eq!(stderr.len(), 2, "{stderr:?}");
    assert!(stderr[0].contains("cannot fetch 127.0.0.1:1/status"));
    assert_eq!(stderr[1], "ticketing: 1 of 2 nodes did not report a status");

    drop(server);
    let output = run(&["status", "--admin", &admin]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

/// Asserts that `serve` exits with `code` and mentions `remedy`. Returns its stderr.
fn assert_refused(listen: &str, data_dir: &Path, code: i32, remedy: &str) -> String {
    let data_dir = data_dir.to_str().expect("valid string");
    let output = run(&["serve", "--listen", listen, "--data-dir", data_dir]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(remedy), "no remedy in: {stderr}");
    assert!(output.stdout.is_empty(), "{output:?}");
    stderr
}
