//! The interpretation of the probes' replies.

use super::assert_contains;
use crate::facts::{Data, Machine, Report, Role};
use crate::host::frames::{Frame, Reply};
use crate::host::probe::service::MEMORY_LOST;
use crate::host::probe::{machine, service};
use crate::inventory::Listener;

/// A reply with these frames, each given as its name and its text.
fn reply(frames: &[(&str, &str)]) -> Reply {
    let frame = |&(name, text): &(&str, &str)| Frame {
        name: name.to_owned(),
        bytes: text.into(),
    };
    Reply(frames.iter().map(frame).collect())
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
        let unit = unit.replace(' ', "\n");
        let reply = reply(&[
            ("unit", &unit),
            ("journal", journal),
            ("last_pid", "77\n"),
            ("config", "data_dir = '/d/1'"),
            ("data_dir", "/d/1"),
            ("data_file", "/d/1/identity"),
            ("data_dir", "/d/2"),
            ("data_dir", "/d/3"),
            ("data_file", "/d/3/identity"),
            ("data_file", "/d/3/retired"),
        ]);
        let facts = service::parse(&reply, &Machine::default()).unwrap();
        assert_eq!(
            Vec::from_iter(facts.data.into_values()),
            [expected, Data::NoIdentity, Data::Retired],
            "{unit}"
        );
    }
}

#[test]
fn output_that_cannot_be_read_gives_no_facts() {
    for frames in [
        &[][..],
        &[("unit", "MainPID=0"), ("record", "{")],
        &[("unit", "MainPID=0"), ("file", "/etc/a.token")],
    ] {
        assert!(service::parse(&reply(frames), &Machine::default()).is_err());
    }
    assert!(machine::parse(&reply(&[("writable", "/etc")]), &[], 0..=0).is_err());
    for output in ["", "ticketing 9.9.9", "{}"] {
        assert!(Report::parse(output).is_none());
    }
}

#[test]
fn the_status_of_every_release_is_read() {
    let dir = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fixtures/json-examples"
    );
    for entry in std::fs::read_dir(dir).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        let statuses = text.lines().filter_map(|line| line.strip_prefix("status "));
        let reports = Vec::from_iter(statuses.map(|json| Report::parse(json).expect(json)));
        assert!(!reports.is_empty());
        for report in reports {
            assert!(report.peers.len() >= 3);
            assert_eq!(report.spare_slots.is_empty(), report.role != Role::Leader);
        }
    }
}

#[test]
fn a_gateways_flags_are_read_from_its_unit() {
    let unit = "ExecStartPre=prepare --listen a:1\nExecStart=ticketing gateway --listen b:2\n";
    let reply = reply(&[("unit", "MainPID=0"), ("unit_file", unit)]);
    let facts = service::parse(&reply, &Machine::default()).unwrap();
    assert_eq!(facts.unit_args, ["ticketing", "gateway", "--listen", "b:2"]);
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
    let reply = reply(&[
        ("writable", "/etc"),
        ("clock_s", "10.500000"),
        ("open_files", "1"),
        ("data_space", "512 4096 58465342 xfs"),
        ("binary_space", "0 4096 9123683e UNKNOWN (0x9123683e)"),
        ("uid", "999"),
        ("sockets", &sockets.concat()),
        ("local_addresses", "   |-- 10.0.0.1\n /32 host LOCAL"),
        ("resolved", "10.0.0.11 STREAM a\n10.0.0.1 STREAM a"),
        ("resolved", ""),
    ]);
    let addresses = [
        "a:1",
        "b:9",
        "10.0.0.1:1",
        "10.0.0.1:2",
        "10.0.0.1:3",
        "10.0.0.1:4",
        "0.0.0.0:3",
        "110.0.0.1:9",
    ];
    let addresses = addresses.map(|address| address.parse().unwrap());
    let listeners = Vec::from_iter(addresses.iter().map(|address| Listener::new("", address)));
    let machine = machine::parse(&reply, &listeners, 9000..=9400).unwrap();
    let at = |index: usize| addresses[index].clone();
    assert_eq!(machine.taken_addresses, [0, 2, 3, 6].map(at));
    assert_eq!(machine.foreign_addresses, [1, 7].map(at));
    assert_eq!(machine.clock_skew_ms, 1100);
    assert_eq!(machine.data_file_system.free_mib, 2);
    assert!(machine.data_file_system.is_ext4_or_xfs && !machine.binary_file_system.is_ext4_or_xfs);
}
