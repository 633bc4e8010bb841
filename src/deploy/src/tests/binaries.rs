//! Only a binary that the operator has supplied, now or earlier, runs on this machine or moves between hosts.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restart, Rollback, Status, Upgrade};
use super::model::{GATEWAYS, Model, THREE};
use crate::goal::Supplied;
use crate::layout::{PREVIOUS, Service, sha256};
use crate::state::{CHECKSUMS_DIR, SERIALS_FILE};
use crate::step::{Change, Check, Source, Step};

const GATEWAY: &str = "gateway g credential=shop prefix=shop/\n";
const REQUEST: &str = "rerun the command with BINARY=FILE";

/// A model binary, whose bytes are its version.
pub fn supplied(version: &str, is_default: bool) -> Supplied {
    Supplied {
        version: version.to_owned(),
        sha256: sha256(version.as_bytes()),
        is_default,
    }
}

impl Model {
    /// As in a state directory of release 0.1.0.
    pub fn forget_checksums(&mut self) {
        (self.state).retain(|path, _| !path.starts_with(CHECKSUMS_DIR));
    }

    /// The binaries that the last run took from hosts. Each must have required its real checksum.
    fn downloads(&self) -> Vec<&str> {
        let mut versions = Vec::new();
        for step in &self.steps {
            let (version, source) = match step {
                Step::Check {
                    check: Check::UseBinary { version, source },
                    ..
                } => (version, source),
                Step::Change {
                    change: Change::CopyBinary { version, source },
                    ..
                } => (version, source),
                _ => continue,
            };
            if let Source::Hosts { sha256, .. } = source {
                assert_eq!(*sha256, supplied(version, false).sha256);
                versions.push(version.as_str());
            }
        }
        versions
    }

    /// The host reports that its node runs a binary that no operator has supplied.
    fn plant_binary(&mut self, name: &str) {
        let host = self.host(name);
        host.versions.insert("planted".to_owned());
        let link = Service::NODE.link.to_owned();
        host.links.insert(link, "versions/planted".to_owned());
        host.running.get_mut("ticketing").unwrap().version = "planted".to_owned();
    }
}

#[test]
fn a_replacement_verifies_a_download_by_the_recorded_checksum() {
    let mut model = Model::upgraded(THREE);
    model.succeed(Replace("1", "d"));
    // The operator's own binary is the previous one.
    assert_eq!(model.downloads(), ["v2", "v2"]);
}

#[test]
fn a_replacement_without_a_checksum_asks_for_the_binary() {
    let mut model = Model::upgraded(THREE);
    model.forget_checksums();
    for is_dry_run in [true, false] {
        model.is_dry_run = is_dry_run;
        model.assert_refuses(Replace("1", "d"), REQUEST);
        assert_eq!(model.steps, []);
    }
    model.binary = Some("v3");
    model.assert_refuses(Replace("1", "d"), "BINARY is v3, but the nodes run v2");
    model.binary = Some("v2");
    model.succeed(Replace("1", "d"));
    assert_eq!(model.downloads(), [""; 0]);
    assert!(!model.hosts["d"].links.contains_key(PREVIOUS));

    model.binary = None;
    model.succeed(Replace("2", "e"));
    assert_eq!(model.hosts["e"].running["ticketing"].version, "v2");
}

#[test]
fn the_deployments_own_binary_needs_no_checksum() {
    let mut model = Model::deployed(THREE);
    model.forget_checksums();
    model.succeed(Replace("1", "d"));
    assert_eq!(model.downloads(), [""; 0]);
}

#[test]
fn a_planted_binary_stays_on_its_host() {
    let mut model = Model::upgraded(THREE);
    model.plant_binary("a");
    model.succeed(Replace("1", "d"));
    assert_eq!(model.downloads(), ["v2", "v2"]);

    model.inventory += GATEWAY;
    model.assert_refuses(Deploy, "the binary planted is needed");
    for name in ["a", "c", "d"] {
        let links = &mut model.host(name).links;
        links.insert(PREVIOUS.to_owned(), "versions/planted".to_owned());
    }
    model.assert_refuses(Rollback, "the binary planted is needed");
    assert_eq!(model.parsed_state().checksum("planted"), None);
}

#[test]
fn a_new_gateway_or_node_without_a_checksum_asks_for_the_binary() {
    let mut gateway = Model::upgraded(THREE);
    gateway.inventory += GATEWAY;
    let mut node = Model::upgraded(THREE);
    node.host("c").versions.clear();
    node.host("c").links.clear();
    node.stop("c");
    for mut model in [gateway, node] {
        let mut recorded = model.clone();
        recorded.succeed(Deploy);
        assert_eq!(recorded.downloads(), ["v2"]);

        model.forget_checksums();
        model.assert_refuses(Deploy, REQUEST);
        model.binary = Some("v2");
        model.succeed(Deploy);
        assert_eq!(model.downloads(), [""; 0]);
    }
}

#[test]
fn a_rollback_needs_a_checksum_only_for_a_host_that_lacks_the_binary() {
    let mut model = Model::upgraded(THREE);
    model.forget_checksums();
    model.clone().succeed(Rollback);

    model.host("c").versions.remove("v1");
    assert_contains(&model.assert_refuses(Rollback, REQUEST), "slot 2 (c)");
    model.binary = Some("v3");
    model.assert_refuses(Rollback, "BINARY is v3, but the previous binary is v1");
    model.binary = Some("v1");
    model.succeed(Rollback);
    assert_eq!(model.downloads(), [""; 0]);
}

#[test]
fn a_checksum_does_not_outdate_a_colleagues_copy() {
    let mut model = Model::deployed(THREE);
    let copy = model.state.clone();
    model.succeed(Upgrade("v2"));
    assert!(model.parsed_state().checksum("v2").is_some());
    assert_eq!(model.state[SERIALS_FILE], copy[SERIALS_FILE]);

    model.state = copy.clone();
    model.binary = Some("v2");
    model.succeed(Deploy);
    assert!(model.output.starts_with("nothing to change"));
    assert_eq!(model.state[SERIALS_FILE], copy[SERIALS_FILE]);
}

#[test]
fn a_missing_or_damaged_binary_is_reinstalled() {
    let upgraded = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    for command in [Deploy, Restart, Upgrade("v2")] {
        for (name, is_damaged, is_stopped) in [
            ("a", true, false),
            ("b", true, true),
            ("b", false, false),
            ("g", true, false),
        ] {
            let mut model = upgraded.clone();
            match is_damaged {
                true => model.host(name).damage_binary("v2"),
                false => assert!(model.host(name).versions.remove("v2")),
            }
            if is_stopped {
                model.stop(name);
            }
            assert_contains(
                &model.fail(Status),
                "its binary is missing or damaged; run make deploy",
            );
            model.succeed(command);
            assert_eq!(model.output.matches("copy the binary v2").count(), 1);
            assert_eq!(model.output.contains("it is damaged"), is_damaged);
            model.succeed(Status);
        }
    }
}

#[test]
fn a_rollback_reinstalls_a_damaged_binary_and_an_upgrade_removes_one() {
    let mut model = Model::upgraded(THREE);
    model.host("b").damage_binary("v1");
    let mut rolled_back = model.clone();
    rolled_back.succeed(Rollback);
    assert_eq!(rolled_back.downloads(), ["v1"]);
    model.succeed(Upgrade("v3"));
    assert!(model.hosts["b"].machine.damaged_versions.is_empty());
}

#[test]
fn a_binary_that_cannot_be_reinstalled_stops_a_restart_but_no_revocation() {
    let mut model = Model::upgraded(THREE);
    for name in ["a", "b", "c"] {
        model.host(name).damage_binary("v2");
    }
    model.assert_refuses(Restart, REQUEST);
    model.add_credential("shop", &[]);
    model.succeed(Deploy);
    assert_contains(&model.output, "no host has an intact copy of the binary v2");
    model.binary = Some("v3");
    model.assert_refuses(Restart, "BINARY is v3, but the nodes run v2");
    model.binary = Some("v2");
    model.succeed(Restart);
    model.succeed(Status);
}

#[test]
fn a_host_that_has_lost_its_links_too_gets_the_binary_that_it_ran() {
    let lose_all = |model: &mut Model, name: &str| {
        model.host(name).links.clear();
        model.host(name).versions.clear();
    };
    let upgraded = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    for (command, version) in [
        (Deploy, "v2"),
        (Restart, "v2"),
        (Upgrade("v3"), "v3"),
        (Rollback, "v1"),
    ] {
        for (name, is_stopped) in [("a", false), ("b", true), ("g", false)] {
            let mut model = upgraded.clone();
            lose_all(&mut model, name);
            if is_stopped {
                model.stop(name);
            }
            assert_contains(&model.fail(Status), "would not start again");
            model.succeed(command);
            assert_eq!(model.versions(Service::NODE.link), [version; 3].join(" "));
            assert!(version != "v3" || model.versions(PREVIOUS) == "v2 v2 v2");
            model.succeed(Status);
        }
    }

    let mut model = Model::upgraded(THREE);
    for name in ["a", "b", "c"] {
        lose_all(&mut model, name);
    }
    model.assert_refuses(Deploy, REQUEST);
    model.binary = Some("v2");
    model.succeed(Deploy);
    assert_eq!(model.versions(Service::NODE.link), "v2 v2 v2");
}
