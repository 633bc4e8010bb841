//! The rules that all subcommands share: help, ranges, durations, `--config` and `--json`.

use std::fs;
use std::path::Path;

use serde_json::Value;
use ticketing_harness::process::{EXIT_USAGE, run_to_exit, stdout_of, temp_dir, ticketing};
use ticketing_harness::{Cluster, Options, Result, Server};

fn run(dir: &Path, args: &str) -> Result<String> {
    stdout_of(ticketing().args(args.split_whitespace()).current_dir(dir))
}

/// Returns stderr.
fn assert_bad_usage(dir: &Path, args: &str, expected: &str) -> String {
    let mut command = ticketing();
    command
        .env_remove("TICKETING_TEST_OVERRIDES")
        .current_dir(dir);
    let output = run_to_exit(command.args(args.split_whitespace()));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(EXIT_USAGE), "{args}: {stderr}");
    assert!(
        stderr.contains(expected) && output.stdout.is_empty(),
        "{args}: {output:?}"
    );
    stderr
}

#[test]
fn help_works_at_every_level() {
    for (args, usage) in [
        ("help", "ticketing <COMMAND>"),
        ("help lock", "ticketing lock "),
        ("help cluster init", "ticketing cluster init "),
        ("cluster help", "ticketing cluster <COMMAND>"),
        ("member help replace", "ticketing member replace "),
        ("status help", "ticketing status "),
        (
            "help serve",
            "ticketing serve [OPTIONS] <--config <FILE>|--data-dir <DIR>>",
        ),
        (
            "help gateway",
            "ticketing gateway [OPTIONS] <--config <FILE>|--connect <HOST:PORT>>",
        ),
    ] {
        let help = run(Path::new("."), args).expect(args);
        assert!(help.contains(&format!("Usage: {usage}")), "{args}: {help}");
    }
}

#[test]
fn range_errors_give_the_real_range() {
    const SLOTS: &str = "0 to 2, or 0 to 4";
    for (flag, range) in [
        ("lock --wait", "0s to 255s"),
        ("lock --lease", "1s to 250s"),
        ("lock --permits", "1 to 65535"),
        ("gateway --drain-timeout", "0s to 255s"),
        ("gateway --max-connections", "20 to 20480"),
        ("serve --shards", "1 to 64"),
        ("locks --top", "1 to 10000"),
        ("transfer-leader --to", SLOTS),
        ("member replace --slot", SLOTS),
        ("cluster init --nodes", "3 or 5"),
        ("cluster init --peer-port", "1 to 65531"),
        ("cluster add-node --slot", SLOTS),
        ("cluster add-node --admin-port", "1 to 65535"),
        ("cluster renew-certs --days", "1d to 3649d"),
        ("credential add --connections", "1 to 1000000"),
        ("credential add --acquires", "1 to 268435456"),
    ] {
        for value in ["-1", "5000000000"] {
            assert_bad_usage(
                Path::new("."),
                &format!("{flag} {value}"),
                &format!("must be {range}"),
            );
        }
    }
}

#[test]
fn usage_errors_exit_with_code_2_and_change_nothing() {
    let dir = temp_dir();
    let config = "mode = 'single'\nlisten = '127.0.0.1:0'\ndata_dir = 'data'\nshards = 70000\n\
                  [limits]\nhandshake_ms = 100\n";
    fs::write(dir.path().join("bad.toml"), config).expect("write file");
    for (args, expected) in [
        ("", "Usage"),
        ("serve", "--data-dir"),
        ("serve --data-dir data --listen nowhere", "nowhere"),
        ("serve --data-dir data --listen host:70000", "0 to 65535"),
        ("serve --data-dir data --admin 0.0.0.0:7225", "loopback"),
        ("serve --config bad.toml --shards 2", "--shards"),
        ("serve --config bad.toml", "shards = 70000: must be 1 to 64"),
        (
            "check-config bad.toml",
            "line 6: unknown field `handshake_ms`",
        ),
        ("log dump --json", "data directory"),
        ("lock --lease 5m", "1s to 250s"),
        ("lock --lease -1s", "1s to 250s"),
        ("lock --lease 30ms", "1s to 250s"),
        ("lock --lease 1500ms", "in whole seconds"),
        ("lock --wait soon", "like 30s, 5ms or 1h30m"),
        ("lock --wait 18446744073709551615s1000ms", "0s to 255s"),
        ("lock k --connect 127.0.0.1:1 true", "--"),
        (
            &format!("lock {} --connect 127.0.0.1:1 -- true", "k".repeat(129)),
            "key",
        ),
        (
            "lock k --connect 127.0.0.1:1 --token-file gone -- true",
            "gone",
        ),
        (
            "lock k --connect 127.0.0.1:1,127.0.0.1:2 -- true",
            "fingerprint",
        ),
    ] {
        assert_bad_usage(dir.path(), args, expected);
    }
    assert!(!dir.path().join("data").exists());
}

#[test]
fn config_of_either_kind_is_used_or_its_replacement_is_named() -> Result {
    let mut cluster = Cluster::create_with(&["--tls"])?;
    cluster.start_all()?;
    let root = &cluster.root();
    for config in ["client/client.toml", "slot-1/ticketing.toml"] {
        assert_eq!(
            run(root, &format!("check-config --file-only {config}"))?,
            "ok\n"
        );
        run(root, &format!("lock k --config {config} -- true"))?;
    }
    let fingerprint = run(root, "cluster fingerprint --dir .")?;
    let addresses = cluster.client_addresses().join(",");
    let files = "--tls-ca ca.pem --token-file client/client.token";
    run(
        root,
        &format!("lock k --connect {addresses} --identity {fingerprint} {files} -- true"),
    )?;
    for command in ["serve", "status", "drain", "credential add a --prefix a"] {
        let args = format!("{command} --config client/client.toml");
        assert_bad_usage(root, &args, "such as --config slot-0/ticketing.toml");
    }
    Ok(())
}

#[test]
fn check_config_reports_every_problem_of_a_client_config() {
    let dir = temp_dir();
    let config =
        "connect = ['portless']\nidentity = 'ab'\ntls_ca = 'no.pem'\ntoken_file = 'no.token'";
    fs::write(dir.path().join("any.toml"), config).expect("write file");
    let stderr = assert_bad_usage(dir.path(), "check-config any.toml", "portless");
    for problem in ["64 hex digits", "no.pem", "no.token"] {
        assert!(stderr.contains(problem), "{stderr}");
    }
    for (config, expected) in [
        ("conect = ['a:1']", "meant as a client.toml"),
        ("", "meant as a client.toml"),
        ("connect = 'a:1'", "a list in [brackets]"),
        ("connect = []", "0 addresses"),
    ] {
        fs::write(dir.path().join("any.toml"), config).expect("write file");
        let stderr = assert_bad_usage(dir.path(), "check-config --config any.toml", expected);
        assert!(!stderr.contains("no identity"), "{stderr}");
    }
}

#[test]
fn json_goes_to_stdout_or_to_a_file() -> Result {
    let server = Server::start(Options::shards(1));
    let dir = &server.data_dir().with_file_name("");
    run(
        dir,
        "lock k --config ticketing.toml --wait 1m30s --lease 90000ms -- true",
    )?;
    let admin = format!("--admin {}", server.admin);
    for command in [
        &format!("status {admin}"),
        &format!("locks {admin}"),
        &format!("member list {admin}"),
        "log verify data",
        "log dump data --key k",
    ] {
        let first = |text: &str| {
            serde_json::Deserializer::from_str(text)
                .into_iter::<Value>()
                .next()
        };
        let is_json =
            |text: &str| matches!(first(text), Some(Ok(Value::Object(_) | Value::Array(_))));
        assert!(
            is_json(&run(dir, &format!("{command} --json"))?),
            "{command}"
        );
        let text = run(dir, &format!("{command} --json out"))?;
        let file = fs::read_to_string(dir.join("out")).expect("read file");
        assert!(is_json(&file) && !is_json(&text), "{command}: {text}{file}");
    }
    assert_eq!(server.dump_log(&["--key", "k"])[0]["lease_ms"], 90_000);
    Ok(())
}
