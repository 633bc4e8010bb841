//! Hosts that cannot take a node, or have lost theirs.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restart, Status};
use super::model::{Model, THREE};
use crate::facts::{Data, FileSystem, Machine};
use crate::layout::{CONFIG, HostFile};

#[test]
fn a_host_that_misses_a_requirement_is_refused() {
    type Defect = fn(&mut Machine);
    let cases: [(Defect, &str); 13] = [
        (
            |machine| machine.has_io_uring = false,
            "io_uring is disabled",
        ),
        (
            |machine| machine.has_systemd = false,
            "systemd is not running",
        ),
        (
            |machine| machine.open_files -= 1,
            "open file limit is 16383",
        ),
        (
            |machine| {
                machine.data_file_system = FileSystem {
                    name: "btrfs".to_owned(),
                    is_ext4_or_xfs: false,
                    free_mib: 2048,
                }
            },
            "is on btrfs",
        ),
        (
            |machine| machine.data_file_system.free_mib -= 1,
            "has only 2047 MiB",
        ),
        (
            |machine| machine.binary_file_system.free_mib -= 1,
            "/opt has only 255 MiB",
        ),
        (
            |machine| machine.clock_skew_ms = 1001,
            "clock differs from this machine's by 1001 ms",
        ),
        (|machine| machine.clock_skew_ms = -1001, "by -1001 ms"),
        (
            |machine| machine.taken_addresses.push("b:5225".parse().unwrap()),
            "client address b:5225 is in use",
        ),
        (
            |machine| machine.foreign_addresses.push("b:6225".parse().unwrap()),
            "b:6225 is not an address of this host",
        ),
        (
            |machine| machine.other_command = Some("/usr/local/bin/ticketing".to_owned()),
            "would hide the deployed binary",
        ),
        (
            |machine| machine.has_package = true,
            "run apt-get purge ticketing",
        ),
        (
            |machine| (machine.has_package, machine.single_nodes) = (true, vec![String::new()]),
            "the single node has 1 room",
        ),
    ];
    for (defect, cause) in cases {
        let mut model = Model::new(THREE);
        defect(&mut model.host("b").machine);
        assert_eq!(model.assert_refuses(Deploy, cause).lines().count(), 2);
        assert!(model.state.is_empty());
    }
}

#[test]
fn a_host_with_another_node_is_refused() {
    let mut model = Model::deployed(THREE);
    model.state.clear();
    model.assert_refuses(Deploy, "there is no state directory prod.cluster");
    let mut other = model.clone();
    other.inventory = "node d\nnode e\nnode f".to_owned();
    other.succeed(Deploy);
    other.assert_refuses(Replace("1", "a"), "a node of another cluster");
    model
        .host("a")
        .write(HostFile::public(CONFIG, "mode = 'single'"));
    model.assert_refuses(Deploy, "a config that make deploy did not write");
    model.assert_refuses(Restart, "no cluster in prod.cluster");
    for text in ["", "{}", r#"{"node_ids": ["a", "b", "c"]"#] {
        model.state.insert("cluster.json".to_owned(), text.into());
        model.assert_refuses(Deploy, "has a damaged cluster.json");
    }
}

#[test]
fn a_lost_node_is_skipped_with_its_reason() {
    let deployed = Model::deployed(THREE);
    for (data, reason) in [
        (None, "the data directory is missing"),
        (Some(Data::Retired), "is retired"),
        (Some(Data::NoIdentity), "has no identity file"),
        (Some(Data::Damaged), "the data is damaged"),
        (Some(Data::MemoryLost), "the log was in memory only"),
    ] {
        let mut model = deployed.clone();
        let dirs = std::mem::take(&mut model.host("b").data);
        model.host("b").data.extend(dirs.into_keys().zip(data));
        model.add_credential("shop", &[]);
        assert_contains(&model.fail(Status), reason);
        let output = model.fail(Deploy);
        assert_contains(&output, reason);
        assert_contains(&output, "incomplete: skipped slot 1");
        assert!(
            model.hosts["c"].running["ticketing"]
                .tokens
                .contains_key("credential-shop.token")
        );
    }
}
