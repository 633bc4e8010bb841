//! Text from clients cannot control the terminal of an operator.

use ticketing_harness::admin::http_get;
use ticketing_harness::process::{run_to_exit, ticketing};
use ticketing_harness::{Options, RawClient, Server, wait_until};

const TOKEN: &str = "test-secret-admin-value";
/// ESC, backspace, DEL, the 8-bit CSI, a bidirectional override and an invisible tag.
const HOSTILE: [char; 6] = ['\x1b', '\x08', '\x7f', '\u{9b}', '\u{202e}', '\u{e0041}'];
/// Includes combining marks, which must stay readable.
const HARMLESS: &str = "ที่นั่ง/é";

#[test]
fn every_output_escapes_keys() {
    let server = Server::start(Options::shards(2).admin_token(TOKEN));
    let key = format!("{HARMLESS}{}[2J", String::from_iter(HOSTILE));
    let mut client = RawClient::connect(server.address);
    let token = client.hold(&key, 100);
    client.acquire_set(&["a", &format!("b{key}")], 0, 100);
    let check = |text: &str| {
        assert!(!text.contains(HOSTILE), "{text:?}");
        assert!(text.contains(&format!("{HARMLESS}\\u001b")), "{text:?}");
    };
    let run = |args: &str| {
        let mut command = ticketing();
        command.args(args.split(' ')).current_dir(server.data_dir());
        let output = run_to_exit(
            command
                .env("TICKETING_ADMIN_TOKEN", TOKEN)
                .env("SUDO_USER", &key),
        );
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        check(&text);
        text
    };
    let admin = format!("--admin={}", server.admin);
    run(&format!("locks {admin}"));
    let json = run(&format!("locks {admin} --json --key={key}"));
    let json: serde_json::Value = serde_json::from_str(&json).expect("valid JSON");
    assert_eq!(json[0]["key"], key);
    check(&http_get(server.admin, "/locks").expect("list locks"));
    run(&format!(
        "lock {key} --wait=0 --connect={} -- true",
        server.address
    ));
    run(&format!(
        "force-release {key} {admin} --token={token} --reason={key}"
    ));
    for flags in ["", " --json"] {
        run(&format!("log dump .{flags}"));
    }
    check(&std::fs::read_to_string(server.data_dir().join("audit.jsonl")).expect("read audit log"));
    wait_until("the command is logged", || {
        server.stderr().contains("admin command")
    });
    check(&server.stderr());
}
