//! The parsers of the inventory, the operator's binary and the hosts' output.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::assert_contains;
use crate::facts::{Data, Machine, Verdicts};
use crate::inventory::{Inventory, Login};
use crate::ssh::probe::{MEMORY_LOST, Sections};
use crate::ssh::{connection, local};

const DEPLOY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

/// Adds two nodes to `text`.
fn inventory(text: &str) -> Result<Inventory, String> {
    Inventory::parse(
        Path::new("prod"),
        &format!("{text}\nnode 10.0.0.2\nnode 10.0.0.3"),
    )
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
        format!("{} {} {}", nodes[0].login, nodes[0].client, nodes[0].peer),
        "fd00::1 2222 admin [fd00::1]:5225 a:1"
    );
    assert_eq!(
        format!("{} {} {}", nodes[1].login, nodes[1].admin, nodes[1].data),
        "10.0.0.2 22 root 127.0.0.1:7225 /var/lib/ticketing"
    );
    assert_eq!(
        gateways[0].listeners(),
        [("listen", &"127.0.0.1:8225".parse().unwrap())]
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
        ("a", "", "missing or invalid host"),
    ] {
        let new = inventory(&format!("node {old}"))
            .unwrap()
            .with_node(0, entry);
        assert_eq!(
            new.map_or_else(|error| error, |new| new.entry(0).to_owned()),
            expected
        );
    }
}

fn sections(all: &[(&str, &str)]) -> Sections {
    Sections(
        all.iter()
            .map(|&(name, text)| (name.to_owned(), text.to_owned()))
            .collect(),
    )
}

#[test]
fn only_the_nodes_own_exit_code_shows_that_its_data_is_lost() {
    assert_contains(
        include_str!("../../../../raftlog/src/error.rs"),
        MEMORY_LOST,
    );
    for (unit, journal, expected) in [
        ("MainPID=0", "", Data::Present),
        (
            "MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=0",
            "",
            Data::Present,
        ),
        (
            "MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=13",
            "",
            Data::Damaged,
        ),
        // A signal, an earlier node on the host, and a restart since.
        (
            "MainPID=0 ExecMainPID=77 ExecMainCode=2 ExecMainStatus=13",
            "",
            Data::Present,
        ),
        (
            "MainPID=0 ExecMainPID=76 ExecMainCode=1 ExecMainStatus=13",
            "",
            Data::Present,
        ),
        (
            "MainPID=78 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=13",
            "",
            Data::Present,
        ),
        (
            "MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12",
            MEMORY_LOST,
            Data::MemoryLost,
        ),
        (
            "MainPID=0 ExecMainPID=77 ExecMainCode=1 ExecMainStatus=12",
            "the config says slot 2",
            Data::Present,
        ),
    ] {
        let data = "/d/1\n/d/1/identity\n/d/2\n/d/3\n/d/3/identity\n/d/3/retired";
        let unit = unit.replace(' ', "\n");
        let all = [
            ("unit", &*unit),
            ("journal", journal),
            ("last_pid", "77\n"),
            ("config", "data_dir = '/d/1'"),
            ("data", data),
        ];
        let facts = sections(&all).facts(&Machine::default()).unwrap();
        assert_eq!(
            Vec::from_iter(facts.data.into_values()),
            [expected, Data::NoIdentity, Data::Retired],
            "{unit}"
        );
    }
}

#[test]
fn output_that_cannot_be_read_gives_no_facts() {
    for all in [&[][..], &[("unit", "MainPID=0"), ("record", "{")]] {
        assert!(sections(all).facts(&Machine::default()).is_err());
    }
    assert!(sections(&[]).machine(&[], [0, 0]).is_err());
    for reply in ["", "ticketing 9.9.9", "spare 1\nself 1 leader"] {
        assert!(Verdicts::parse(reply).is_err());
    }
}

#[test]
fn a_gateways_flags_are_read_from_its_unit() {
    let unit = "ExecStartPre=prepare --listen a:1\nExecStart=ticketing gateway --listen b:2\n";
    let facts = sections(&[("unit", "MainPID=0"), ("unit_file", unit)]).facts(&Machine::default());
    assert_eq!(
        facts.unwrap().unit_args,
        ["ticketing", "gateway", "--listen", "b:2"]
    );
}

#[test]
fn an_address_must_be_the_hosts_and_free() {
    let socket = |address, uid| {
        format!("0: {address} 00000000:0000 0A 00000000:00000000 00:00000000 00000000 {uid} 0 1\n")
    };
    let sockets = [
        socket("0100000A:0001", 0),
        socket("00000000:0002", 0),
        socket("0100007F:0003", 0),
        socket("0100000A:0004", 999),
    ];
    let all = [
        ("clock", "10500"),
        ("open_files", "1"),
        ("data_space", "512 4096 xfs"),
        ("binary_space", "0 4096 xfs"),
        ("uid", "999"),
        ("sockets", &sockets.concat()),
        ("addresses", "   |-- 10.0.0.1\n /32 host LOCAL"),
        ("name", "10.0.0.11 STREAM a\n10.0.0.1 STREAM a"),
    ];
    let addresses = [
        "10.0.0.1:1",
        "10.0.0.1:2",
        "10.0.0.1:3",
        "10.0.0.1:4",
        "0.0.0.0:3",
        "a:1",
        "110.0.0.1:9",
        "b:9",
    ];
    let addresses = addresses.map(|address| address.parse().unwrap());
    let listeners = Vec::from_iter(
        addresses
            .iter()
            .enumerate()
            .map(|(index, address)| (if index == 5 { "name" } else { "" }, address)),
    );
    let machine = sections(&all).machine(&listeners, [9000, 9400]).unwrap();
    assert_eq!(
        machine.taken_addresses,
        [0, 1, 4, 5].map(|index| addresses[index].clone())
    );
    assert_eq!(machine.foreign_addresses, addresses[6..]);
    assert_eq!((machine.clock_skew_ms, machine.data_free_mib), (1100, 2));
}

#[test]
fn the_usual_errors_of_ssh_get_a_remedy() {
    let login = Login::parse("a 2222 admin").unwrap();
    for (error, remedy) in [
        ("Host key verification failed.\r", "ssh"),
        ("Permission denied (publickey).", "ssh-copy-id"),
    ] {
        assert!(
            connection::explain(error, &login).ends_with(&format!(" {remedy} -p 2222 admin@a"))
        );
    }
}

#[test]
fn a_binary_is_unpacked_and_checked() {
    let dir = tempfile::tempdir().unwrap();
    let shell = |script| {
        assert!(
            Command::new("bash")
                .args(["-ec", script])
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        )
    };
    shell(
        r"mkdir -p release/bin; printf '#!/bin/sh\necho ticketing 1.0.0\n' > release/bin/ticketing
        tar -czf good.tar.gz release; tar -czf other.tar.gz good.tar.gz; echo 'echo ticketing 1.0.0' > notes
        head -c -4 good.tar.gz | tee truncated.deb > truncated.tar.gz; sha256sum good.tar.gz > SHA256SUMS
        { head -c 18 /bin/true; printf '\377\377'; tail -c +21 /bin/true; } > foreign",
    );
    let machine = local::Local::new(Path::new(""), false).unwrap();
    let unpack = |name| machine.unpack(&dir.path().join(name));
    assert_eq!(unpack("good.tar.gz"), unpack("release/bin/ticketing"));
    assert!(unpack("good.tar.gz").unwrap().version.starts_with("1.0.0-"));
    shell("gzip < /dev/null >> good.tar.gz");
    for (name, error) in [
        ("truncated.tar.gz", "it is damaged, or is not"),
        ("truncated.deb", "it is damaged, or is not"),
        ("other.tar.gz", "it is damaged, or is not"),
        ("notes", "it is damaged, or is not"),
        ("release", "is not a file"),
        ("foreign", "Exec format error"),
        ("good.tar.gz", "does not match its checksum"),
    ] {
        assert_contains(&unpack(name).unwrap_err(), error);
    }
}

#[test]
fn a_binary_runs_while_other_threads_start_commands() {
    let mut machine = local::Local::new(Path::new(""), false).unwrap();
    let script = b"#!/bin/sh\necho ticketing 1.0.0\n";
    let downloads =
        std::thread::spawn(move || (0..20).try_for_each(|_| machine.use_download("1.0.0", script)));
    while !downloads.is_finished() {
        // The child keeps this process's files open until it has searched the whole path.
        let mut command = Command::new("missing");
        command.env("PATH", "/missing:".repeat(10_000) + "/missing");
        command.status().unwrap_err();
    }
    downloads.join().unwrap().unwrap();
}

/// The suites with hosts deploy from the release files, which have another layout.
#[test]
fn the_source_has_the_shared_files() {
    let archive = local::pack_shared_files(Path::new(DEPLOY_DIR)).unwrap();
    for name in [
        "page.html",
        "alerts/ticketing.yml",
        "unavailable/.traefik.yml",
    ] {
        assert!(String::from_utf8_lossy(&archive).contains(name), "{name}");
    }
}
