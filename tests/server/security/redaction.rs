//! A cluster's tokens and private keys must not appear in any output, even at trace level.

use std::fs;

use rustix::process::Signal;
use ticketing_core::peers::wire::hello::Decision;
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::{run_to_exit, ticketing};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Certificate, Cluster, Result, wait_until};

use super::peer_port::{handshake, hello};
use super::wire::{client_config, connect};

/// The ways a secret could be printed: as text, as hex and as a list of bytes.
fn forms(secret: &str) -> [String; 3] {
    let bytes = secret.as_bytes();
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    let hex = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    [secret.to_owned(), hex, numbers.join(", ")]
}

#[test]
fn trace_output_contains_no_secrets() -> Result {
    let certificate = Certificate::loopback();
    let mut cluster = Cluster::create()?;
    cluster.env.push(("RUST_LOG".into(), "trace".into()));
    for slot in 0..3 {
        extend_config(
            &cluster.node_dir(slot),
            &(certificate.peer_section(true) + &certificate.client_section()),
        )?;
    }
    let key = fs::read_to_string(&certificate.key_file).expect("read key");
    let mut secrets: Vec<String> = ["client", "peer", "admin", "read"]
        .map(|kind| cluster.token(kind))
        .into();
    // Each line of the private key counts as a secret.
    secrets.extend(
        key.lines()
            .filter(|line| !line.starts_with("--"))
            .map(str::to_owned),
    );
    assert!(
        secrets.len() >= 5,
        "expected at least 5 secrets to search the output for, but found {}",
        secrets.len()
    );
    cluster.start_all()?;
    let config = cluster.node_dir(0).join("ticketing.toml");
    let config = config.to_str().expect("valid string");
    let admin = cluster.admin(0).to_string();
    let cli = |args: &[&str]| {
        let mut command = ticketing();
        let output = run_to_exit(command.args(args).env("RUST_LOG", "trace"));
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    wait_until("a leader is elected", || {
        cli(&["status", "--admin", &admin]).contains("leader slot")
    });

    // Exercise every use of a secret: a client, a rejected peer, admin commands and config reloads.
    let client = cluster.node_dir(0).join("../client/client.toml");
    let ca_file = certificate.file.clone();
    let mut captured = cli(&[
        "lock",
        "seat",
        "--config",
        client.to_str().expect("valid string"),
        "--tls-ca",
        ca_file.to_str().expect("valid string"),
        "--",
        "true",
    ]);
    let local = hello(&cluster);
    let tls = client_config(&certificate, Some(&certificate));
    let mut sent = Vec::new();
    let decision = handshake(
        &mut *connect(cluster.peer(0), Some(&tls), &mut sent),
        &local,
        secrets[1].as_bytes(),
    );
    assert!(
        matches!(decision, Some(Decision::Refused(_))),
        "{decision:?}"
    );
    captured += &cli(&[
        "force-release",
        "seat",
        "--token",
        "7",
        "--reason",
        "x",
        "--config",
        config,
    ]);
    captured += &cli(&["status", "--config", config, "--json"]);
    captured += &cli(&["locks", "--config", config, "--json"]);
    captured += &cli(&["member", "list", "--config", config]);
    for path in [
        "/",
        "/status",
        "/metrics",
        "/locks",
        "/events",
        "/history",
        "/commands",
        "/readyz",
    ] {
        captured += &http_get(cluster.admin(0), path).unwrap_or_else(|error| error.to_string());
    }

    for wrong in [false, true] {
        if wrong {
            // Reusing the client token as the admin token makes the config invalid.
            fs::write(cluster.node_dir(0).join("admin.token"), &secrets[0]).expect("write file");
            captured += &cli(&["check-config", config]);
        }
        let before = cluster.log(0).len();
        cluster.signal(0, Signal::HUP)?;
        let expected = match wrong {
            true => "config reload failed",
            false => "reloaded tokens",
        };
        wait_until("the config reload is logged", || {
            cluster.log(0)[before..].contains(expected)
        });
    }
    captured += &inspect(cluster.pid(0))
        .cmdline()
        .expect("read command line")
        .join(" ");
    for slot in 0..3 {
        captured += &cluster.log(slot);
    }
    assert!(
        captured.contains("DEBUG") && captured.contains("seat"),
        "the captured output should include DEBUG lines and the key name"
    );
    for secret in secrets {
        for form in forms(&secret) {
            let at = captured.find(&form);
            let line = at.and_then(|at| captured[..at].lines().next_back());
            assert_eq!(
                line, None,
                "a secret leaked into the output; `left` is the text just before it"
            );
        }
    }
    Ok(())
}

#[test]
fn config_errors_do_not_echo_tokens() {
    let dir = tempfile::tempdir().expect("create directory");
    let secret = "a-token-in-the-wrong-place";
    let path = dir.path().join("wrong.toml");
    let path_text = path.to_str().expect("valid string");
    for (text, args) in [
        (
            "mode = \"single\"\nclient_token = \"SECRET\"\n",
            &["check-config", path_text][..],
        ),
        (
            "mode = \"single\"\nclient_token = SECRET\n",
            &["check-config", path_text],
        ),
        (
            "token = \"SECRET\"\n",
            &["lock", "k", "--config", path_text, "--", "true"],
        ),
        (
            "token = SECRET\n",
            &["lock", "k", "--config", path_text, "--", "true"],
        ),
    ] {
        fs::write(&path, text.replace("SECRET", secret)).expect("write file");
        let output = run_to_exit(ticketing().args(args));
        let captured = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{captured}");
        assert!(
            captured.contains("wrong.toml") && !captured.contains(secret),
            "{captured}"
        );
    }
}
