//! The inventory's options, and its mistakes.

use std::fs;
use std::path::Path;

use super::{DEPLOY_DIR, assert_contains};
use crate::inventory::{Inventory, Listener};
use crate::state::Placement;

/// Parses `text` with two more nodes.
fn inventory(text: &str) -> Result<Inventory, String> {
    Inventory::parse(
        Path::new("prod"),
        &format!("{text}\nnode 10.0.0.2\nnode 10.0.0.3"),
    )
    .map_err(|error| error.to_string())
}

#[test]
fn an_inventory_has_defaults_and_options() {
    let example = Path::new(DEPLOY_DIR).join("example.inventory");
    Inventory::parse(&example, &fs::read_to_string(&example).unwrap()).unwrap();
    let gateway = "gateway a credential=shop prefix=a/ prefix=b/ rooms=off \
                   trusted-proxy=10.0.0.0/8 trusted-proxy=::1,::2";
    let text = format!(
        "\u{feff}# comment\r\nnode fd00::1\tuser=admin port=2222 peer=a:1 # another\r\n{gateway}\ntls on\ntls on"
    );
    let Inventory {
        nodes,
        gateways,
        state_dir,
        ..
    } = inventory(&text).unwrap();
    assert_eq!(state_dir, Path::new("prod.cluster"));
    assert_eq!(
        format!(
            "{} {} {}",
            Placement::of(&nodes[0].login),
            nodes[0].client,
            nodes[0].peer
        ),
        "fd00::1 2222 admin [fd00::1]:5225 a:1"
    );
    assert_eq!(
        format!(
            "{} {} {}",
            Placement::of(&nodes[1].login),
            nodes[1].admin,
            nodes[1].data
        ),
        "10.0.0.2 22 root 127.0.0.1:7225 /var/lib/ticketing"
    );
    assert_eq!(
        gateways[0].listeners(),
        [Listener::new("listen", &"127.0.0.1:8225".parse().unwrap())]
    );
    assert_eq!(gateways[0].prefixes, ["a/", "b/"]);
    assert_eq!(
        gateways[0].flags,
        ["--trusted-proxy=10.0.0.0/8", "--trusted-proxy=::1,::2"]
    );
}

#[test]
fn a_mistake_in_an_inventory_is_named() {
    for (text, error) in [
        ("", "lists 2 nodes; a cluster needs 3 or 5"),
        ("node a\nnode b", "3 or 5"),
        ("node 10.0.0.2", "listed twice"),
        ("node 10.0.0.2 client=a:1 peer=a:2", "one node per host"),
        ("node a peer=a", "line 1"),
        ("node a client=0.0.0.0:1", "not a unicast address"),
        (
            "node a client=127.0.0.1:5225",
            "other hosts cannot reach 127.0.0.1:5225",
        ),
        ("node a peer=localhost:1", "other hosts cannot reach"),
        ("node a admin=a:0", "needs a fixed port"),
        ("node a admin=a:1 admin=a:2", "admin= is given twice"),
        ("node a port=65536", "invalid port"),
        ("node a user=-F", "invalid user name"),
        ("node a\ntls no", "expected on or off"),
        ("node a\ntls on\ntls off", "an earlier line sets tls too"),
        ("node a\nstate my dir", "with one value"),
        ("node a\nstate ~/cluster", "write the full path"),
        ("node a\nssh_config $HOME/ssh.conf", "write the full path"),
        ("node a\nsettings missing.toml", "cannot read the file"),
        ("node a\nnodes 4", "line 2"),
        ("node a dta=/srv", "unknown setting: dta"),
        ("node a data=/home/t", "not allowed by the service"),
        ("node a data=/srv/../etc", "an absolute path"),
        ("node a data=/srv/$(reboot)", "an absolute path"),
        ("node -oProxyCommand", "missing or invalid host"),
        ("gateway web", "needs a credential"),
        ("gateway a credential=a prefix=", "empty setting: prefix="),
        (
            "gateway a credential=a rooms=8226",
            "is not a host and port",
        ),
        (
            "gateway a credential=a rooms=0.0.0.0:8225",
            "need different ports",
        ),
        ("gateway a credential=a drain-delay=1|e", "invalid value"),
        (
            "gateway a credential=a template=missing",
            "cannot read the file",
        ),
        (
            "node a\ngateway a credential=a listen=0.0.0.0:7225",
            "both use port 7225",
        ),
        (
            "node a\ngateway a credential=a\ngateway a credential=b",
            "one gateway per host",
        ),
    ] {
        assert_contains(&inventory(text).err().expect(text), error);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    for (settings, error) in [
        ("admin = 'a:1'", "remove admin "),
        ("peers.listen = 'a:1'", "remove peers.listen"),
        ("a", "TOML"),
    ] {
        fs::write(&file, settings).unwrap();
        assert_contains(
            &inventory(&format!("node a\nsettings {}", file.path().display()))
                .err()
                .unwrap(),
            error,
        );
    }
}

#[test]
fn an_error_in_an_inventory_quotes_no_secret() {
    const TOKEN: &str = "n4bQgYhMfWaL+qgxVrQ/FaOTxsrC4Is0V1sFbDwCgg";
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("a = 1\n{TOKEN}")).unwrap();
    let settings = format!("settings {}", file.path().display());
    for line in [
        "TOKEN",
        "node TOKEN",
        "node a TOKEN=",
        "node a token=TOKEN",
        "node a user=TOKEN",
        "node a port=TOKEN",
        "node a data=TOKEN",
        "node a peer=TOKEN",
        "node a peer=TOKEN:1",
        "gateway a credential=a drain-delay=TOKEN",
        "gateway a credential=a template=TOKEN",
        "settings TOKEN",
        &settings,
    ] {
        let error = inventory(&line.replace("TOKEN", TOKEN)).err().unwrap();
        let printed = ticketing_console::escape(error);
        assert_contains(&printed, "prod line 1: ");
        assert!(!printed.contains(&TOKEN[..12]), "{printed}");
    }
}

#[test]
fn a_replacement_adapts_the_old_options_to_its_host() {
    for (old, entry, expected) in [
        (
            "a user=u port=2 data=/srv",
            "b port=22",
            "node b port=22 user=u data=/srv",
        ),
        (
            "a admin=a:1 client=a:2 peer=a:3",
            "fd00::1",
            "node fd00::1 admin=[fd00::1]:1 client=[fd00::1]:2 peer=[fd00::1]:3",
        ),
        ("a admin=127.0.0.1:1", "b", "node b admin=127.0.0.1:1"),
        (
            "a admin=10.1.0.1:1 peer=10.1.0.1:2",
            "b peer=10.1.0.9:2",
            "node b peer=10.1.0.9:2 admin=10.1.0.9:1",
        ),
        (
            "a admin=10.1.0.1:1 peer=10.1.0.1:2",
            "a",
            "node a admin=10.1.0.1:1 peer=10.1.0.1:2",
        ),
        (
            "a peer=10.1.0.1:2",
            "b",
            "the old line has peer=10.1.0.1:2; add the new host's peer=",
        ),
        ("a", "10.0.0.2", "10.0.0.2:5225 is listed twice"),
        (
            "a",
            "",
            "missing or invalid host; write one name or IP address, like node-1.example.com",
        ),
    ] {
        let new = inventory(&format!("node {old}"))
            .unwrap()
            .with_node(0, entry);
        assert_eq!(
            new.map_or_else(|error| error.to_string(), |new| new.entry(0).to_owned()),
            expected
        );
    }
}
