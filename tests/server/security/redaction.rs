//! Everything that a cluster's node says, however much it is asked to log, and its secrets in none of it.

use std::fs;

use rustix::process::Signal;
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::{run_to_exit, ticketing};
use ticketing_harness::usage::inspect;
use ticketing_harness::{Certificate, Cluster, Result, wait_until};
use ticketing_protocol::peer::hello::Verdict;

use super::peer_port::{greet, hello};
use super::wire::{connect, trusting};

/// A secret as it may be printed: as text, as hex, and as a list of numbers.
fn forms(secret: &str) -> [String; 3] {
    let bytes = secret.as_bytes();
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    let hex = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    [secret.to_owned(), hex, numbers.join(", ")]
}

#[test]
fn a_node_that_logs_everything_tells_no_secret() -> Result {
    let certificate = Certificate::loopback();
    let mut cluster = Cluster::create()?;
    cluster.env.push(("RUST_LOG".into(), "trace".into()));
    for slot in 0..3 {
        extend_config(
            &cluster.node_dir(slot),
            &(certificate.peer_section(true) + &certificate.client_section()),
        )?;
    }
    let key = fs::read_to_string(&certificate.key_file).expect("the key");
    let mut secrets: Vec<String> = ["client", "peer", "admin"]
        .map(|kind| cluster.token(kind))
        .into();
    // Any line of the key.
    secrets.extend(
        key.lines()
            .filter(|line| !line.starts_with("--"))
            .map(str::to_owned),
    );
    assert!(secrets.len() >= 5, "{} secrets", secrets.len());
    cluster.start_all()?;
    let config = cluster.node_dir(0).join("ticketing.toml");
    let config = config.to_str().expect("text");
    let admin = cluster.admin(0).to_string();
    let tool = |args: &[&str]| {
        let mut command = ticketing();
        let output = run_to_exit(command.args(args).env("RUST_LOG", "trace"));
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    wait_until("somebody leads", || {
        tool(&["status", "--admin", &admin]).contains("leader slot")
    });

    // A client, a stranger who knows the peer token, an operator; then all is read again, right and wrong.
    let client = cluster.node_dir(0).join("../client.toml");
    let authority = certificate.file.clone();
    let mut said = tool(&[
        "lock",
        "seat",
        "--config",
        client.to_str().expect("text"),
        "--tls-ca",
        authority.to_str().expect("text"),
        "--",
        "true",
    ]);
    let own = hello(&cluster);
    let tls = trusting(&certificate, Some(&certificate));
    let mut sent = Vec::new();
    let verdict = greet(
        &mut *connect(cluster.peer(0), Some(&tls), &mut sent),
        &own,
        secrets[1].as_bytes(),
    );
    assert!(matches!(verdict, Some(Verdict::Refused(_))), "{verdict:?}");
    said += &tool(&[
        "force-release",
        "seat",
        "--token",
        "7",
        "--reason",
        "x",
        "--config",
        config,
    ]);
    said += &tool(&["status", "--config", config, "--json"]);
    said += &tool(&["locks", "--config", config, "--json"]);
    said += &tool(&["member", "list", "--config", config]);
    for path in [
        "/", "/status", "/metrics", "/locks", "/events", "/orders", "/readyz",
    ] {
        said += &http_get(cluster.admin(0), path).unwrap_or_else(|error| error.to_string());
    }

    for wrong in [false, true] {
        if wrong {
            // The same token for two purposes.
            fs::write(cluster.node_dir(0).join("admin.token"), &secrets[0]).expect("written");
            said += &tool(&["check-config", config]);
        }
        let before = cluster.log(0).len();
        cluster.signal(0, Signal::HUP)?;
        let answer = match wrong {
            true => "nothing is changed",
            false => "are read again",
        };
        wait_until("it has read its files again", || {
            cluster.log(0)[before..].contains(answer)
        });
    }
    said += &inspect(cluster.pid(0))
        .cmdline()
        .expect("its flags")
        .join(" ");
    for slot in 0..3 {
        said += &cluster.log(slot);
    }
    assert!(
        said.contains("DEBUG") && said.contains("seat"),
        "it tells everything else"
    );
    for secret in secrets {
        for form in forms(&secret) {
            let at = said.find(&form);
            let line = at.and_then(|at| said[..at].lines().next_back());
            assert_eq!(line, None, "a secret was told behind this");
        }
    }
    Ok(())
}

#[test]
fn a_token_in_a_configuration_where_none_belongs_is_not_repeated() {
    let folder = tempfile::tempdir().expect("a folder");
    let secret = "a-token-in-the-wrong-place";
    let path = folder.path().join("wrong.toml");
    let shown = path.to_str().expect("text");
    for (text, args) in [
        (
            "mode = \"single\"\nclient_token = \"SECRET\"\n",
            &["check-config", shown][..],
        ),
        (
            "mode = \"single\"\nclient_token = SECRET\n",
            &["check-config", shown],
        ),
        (
            "token = \"SECRET\"\n",
            &["lock", "k", "--config", shown, "--", "true"],
        ),
        (
            "token = SECRET\n",
            &["lock", "k", "--config", shown, "--", "true"],
        ),
    ] {
        fs::write(&path, text.replace("SECRET", secret)).expect("written");
        let output = run_to_exit(ticketing().args(args));
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(
            said.contains("wrong.toml") && !said.contains(secret),
            "{said}"
        );
    }
}
