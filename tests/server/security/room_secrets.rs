//! The query of a room's health URL, and its invitations, appear in no status, log or readable file.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use ticketing_harness::admin::http_get;
use ticketing_harness::process::{stdout_of, temp_dir, ticketing};
use ticketing_harness::{Options, Result, Server};

const ADMIN_TOKEN: &str = "0123456789abcdef";

fn room(server: &Server, args: &str) -> Result<String> {
    let mut command = ticketing();
    command
        .env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN)
        .arg("room");
    stdout_of(
        command
            .args(args.split(' '))
            .arg(format!("--admin={}", server.admin)),
    )
}

#[test]
fn the_query_of_a_health_url_is_not_shown() -> Result {
    let server = Server::start(Options::shards(1).admin_token(ADMIN_TOKEN));
    let url = "http://127.0.0.1:1/tour?key=hunter2";
    let create = format!("create sale --rate=1/s --health-timeout=100ms --health-url={url}");
    for text in [
        room(&server, &create)?,
        room(&server, "status --json")?,
        http_get(server.admin, "/rooms").expect("a reply"),
        fs::read_to_string(server.data_dir().join("audit.jsonl")).expect("an audit log"),
        server.stderr(),
        server.log_command(&["dump"])?,
    ] {
        assert!(
            text.contains("http://127.0.0.1:1/tour?<redacted>"),
            "{text}"
        );
        assert!(!text.contains("hunter2"), "{text}");
    }
    Ok(())
}

#[test]
fn a_file_of_invitations_is_private() -> Result {
    let server = Server::start(Options::shards(1).admin_token(ADMIN_TOKEN));
    room(&server, "create sale --rate=1/s")?;
    let dir = temp_dir();
    let [new, old] = ["new.json", "old.json"].map(|name| dir.path().join(name));
    fs::write(&old, "").expect("write file");
    fs::set_permissions(&old, fs::Permissions::from_mode(0o644)).expect("chmod");
    for path in [new, old] {
        room(
            &server,
            &format!("invite sale http://127.0.0.1:1/ --json={}", path.display()),
        )?;
        assert_eq!(
            path.metadata().expect("a file").permissions().mode() & 0o777,
            0o600
        );
    }
    Ok(())
}
