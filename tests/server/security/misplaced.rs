//! A token or a key in the wrong place must not appear in the error that it causes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use ticketing_harness::cluster::{edit_config, extend_config};
use ticketing_harness::process::{run_to_exit, temp_dir, ticketing};
use ticketing_harness::{Certificate, Cluster, Result, Signal};

const TOKENS: [&str; 3] = [
    "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "n4bQgYhMfWaL+qgxVrQFa/OTxsrC4Is0V1sFbDwCgg=",
    "purple-monkey-dishwasher",
];
const NODE: &str = "mode = 'single'\nlisten = '127.0.0.1:0'\ndata_dir = 'data'\n";
const CLIENT: &str = "connect = ['127.0.0.1:1']\n";

/// Runs a command, in whose words SECRET stands for `secret`. Returns its output, which must not have that.
#[track_caller]
fn run(dir: &Path, words: &str, secret: &str) -> String {
    let args = words.split(' ').map(|word| word.replace("SECRET", secret));
    let output = run_to_exit(ticketing().args(args).current_dir(dir));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_hidden(&text, secret);
    text
}

/// Looks for any 12 bytes of the secret, as text and as a list of numbers.
#[track_caller]
fn assert_hidden(text: &str, secret: &str) {
    let lines = secret.lines().filter(|line| !line.starts_with("-----"));
    for part in lines.flat_map(|line| line.as_bytes().windows(12)) {
        let numbers = format!("{part:?}");
        let forms = [
            str::from_utf8(part).unwrap(),
            numbers.trim_matches(['[', ']']),
        ];
        assert!(!forms.iter().any(|form| text.contains(form)), "{text}");
    }
}

fn write_private(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

fn key_of(certificate: &Certificate) -> String {
    fs::read_to_string(&certificate.key_file).unwrap()
}

#[test]
fn a_key_without_its_line_breaks_is_not_quoted() {
    let certificate = Certificate::loopback();
    let (dir, key) = (certificate.file.parent().unwrap(), key_of(&certificate));
    for separator in ["", " ", r"\n"] {
        write_private(&dir.join("bad.pem"), &key.trim().replace('\n', separator));
        for files in [
            "certificate_file = 'node.pem'\nkey_file = 'bad.pem'",
            "certificate_file = 'bad.pem'\nkey_file = 'node.key'",
        ] {
            fs::write(dir.join("node.toml"), format!("{NODE}[tls]\n{files}")).unwrap();
            assert!(run(dir, "check-config node.toml", &key).contains("bad.pem"));
        }
        for command in [
            "gateway --check --connect 127.0.0.1:1 --tls-cert node.pem --tls-key bad.pem",
            "gateway --check --connect 127.0.0.1:1 --tls-ca bad.pem",
            "check-config bad.pem",
            "gateway --check --config bad.pem",
        ] {
            assert!(run(dir, command, &key).contains("bad.pem"), "{command}");
        }
    }
}

#[test]
fn a_secret_in_a_config_is_not_quoted_but_can_be_found() {
    let (dir, key) = (temp_dir(), key_of(&Certificate::loopback()));
    let (node, client) = (
        "check-config wrong.toml",
        "gateway --check --config wrong.toml",
    );
    let credentials = format!("{NODE}credentials_file = 'wrong.toml'");
    fs::write(dir.path().join("node.toml"), credentials).unwrap();
    for (command, start, line, hint) in [
        (node, "", "SECRET = 1", "line 1"),
        (node, "", "mode = SECRET", "line 1"),
        (node, NODE, "shards = SECRET", "line 4"),
        (node, NODE, "limits = { SECRET = 1 }", "line 4"),
        (node, NODE, "admin = SECRET", "line 4"),
        (node, NODE, "cores = SECRET", "line 4"),
        (node, NODE, "admin_token_file = SECRET", "admin_token_file"),
        (
            node,
            NODE,
            "previous_client_token_file = SECRET",
            "previous_client_token_file",
        ),
        (
            node,
            NODE,
            "tls = { certificate_file = SECRET, key_file = 'a' }",
            "tls.certificate_file",
        ),
        ("check-config node.toml", "", "shop = SECRET", "line 1"),
        (
            "check-config node.toml",
            "[shop]\nprefixes = ['']\n",
            "token_file = SECRET",
            "shop.token_file",
        ),
        (
            "cluster init --nodes 3 --dir new --from wrong.toml",
            "mode = 'single'\n",
            "data_dir = SECRET",
            "data_dir",
        ),
        (client, CLIENT, "SECRET = 1", "line 2"),
        (client, CLIENT, "token_file = SECRET", "token_file"),
        (client, CLIENT, "tls_ca = SECRET", "tls_ca"),
        (client, "", "connect = [SECRET]", "address"),
    ] {
        for secret in TOKENS.into_iter().chain([&*key]) {
            let line = line.replace("SECRET", &format!("{secret:?}"));
            fs::write(dir.path().join("wrong.toml"), format!("{start}{line}")).unwrap();
            let output = run(dir.path(), command, secret);
            assert!(output.contains(hint), "{hint} is missing from: {output}");
        }
    }
}

#[test]
fn a_secret_on_the_command_line_is_not_quoted_but_can_be_found() {
    let (dir, key) = (temp_dir(), key_of(&Certificate::loopback()));
    for (command, hint) in [
        ("SECRET", "<redacted>"),
        ("status SECRET", "<redacted>"),
        ("status --admin=SECRET", "--admin"),
        ("status --config=SECRET", "--config"),
        ("status --dir=SECRET", "--dir"),
        ("check-config SECRET", "<redacted"),
        ("log verify SECRET", "<redacted"),
        ("deploy status SECRET", "<redacted"),
        ("gateway --check --connect=SECRET", "address"),
        (
            "gateway --check --connect=127.0.0.1:1 --token-file=SECRET",
            "--token-file",
        ),
        (
            "gateway --check --connect=127.0.0.1:1 --bearer-token-file=SECRET",
            "--bearer-token-file",
        ),
        (
            "gateway --check --connect=127.0.0.1:1 --tls-cert=SECRET --tls-key=a",
            "--tls-cert",
        ),
        (
            "room set sale --health-url=http://ann:SECRET@shop/",
            "--health-url",
        ),
        ("room invite sale shop/SECRET", "URL"),
    ] {
        for secret in TOKENS.into_iter().chain([&*key]) {
            let output = run(dir.path(), command, secret);
            assert!(output.contains(hint), "{hint} is missing from: {output}");
        }
    }
    let missing = "secrets/credential-billing.token";
    let command = format!("gateway --check --connect=127.0.0.1:1 --bearer-token-file={missing}");
    assert!(run(dir.path(), &command, "").contains(missing));
}

#[test]
fn a_running_node_logs_no_misplaced_secret() -> Result {
    let (mut cluster, certificate) = (Cluster::create()?, Certificate::loopback());
    extend_config(&cluster.node_dir(0), &certificate.client_section())?;
    cluster.start_node(0)?;
    let key = key_of(&certificate);
    write_private(&certificate.key_file, &key.replace('\n', " "));
    edit_config(&cluster.node_dir(0), &[("peer.token", TOKENS[1])])?;
    cluster.signal(0, Signal::HUP)?;
    cluster.wait_until("the reload fails", || {
        cluster.log(0).contains("config reload failed")
    })?;
    let log = cluster.log(0);
    assert!(
        log.contains("<redacted peers.token_file>") && log.contains("node.key"),
        "{log}"
    );
    assert_hidden(&log, &key);
    assert_hidden(&log, TOKENS[1]);
    Ok(())
}

#[test]
fn a_key_in_the_ca_file_is_not_copied_to_the_nodes() {
    let dir = temp_dir();
    run(dir.path(), "cluster init --nodes 3 --tls --dir cluster", "");
    let read = |name: &str| fs::read_to_string(dir.path().join("cluster").join(name)).unwrap();
    let key = read("ca.key");
    write_private(&dir.path().join("cluster/ca.pem"), &(read("ca.pem") + &key));
    let output = run(dir.path(), "cluster renew-certs --dir cluster", &key);
    assert!(output.contains("it has a private key"), "{output}");
    assert!(!read("slot-0/ca.pem").contains("PRIVATE KEY"));
}
