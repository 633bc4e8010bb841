//! An upgrade or a rollback between builds that cannot share a cluster or its data is refused before any stop.

use ticketing_node::admin::health::Severity;

use super::assert_contains;
use super::model::Command::{Deploy, Rollback, Upgrade};
use super::model::{BROKEN, GATEWAYS, Model, THREE, problem};
use crate::formats::{Formats, Supported};
use crate::layout::{PREVIOUS, Service};
use crate::local::executable::Executable;

const STOP_ALL: &str = "run systemctl stop ticketing on every host, and rerun this command";

fn with_peer_protocol(oldest: u32, newest: u32) -> Option<Formats> {
    Some(Formats {
        peer_protocol: Supported { oldest, newest },
        ..Formats::of_first_release()
    })
}

fn stop_all(model: &mut Model) {
    for host in ["a", "b", "c"] {
        model.stop(host);
    }
}

#[test]
fn another_peer_protocol_needs_all_nodes_stopped_in_both_directions() {
    let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
    model.formats.insert("v2", with_peer_protocol(2, 3));
    for (command, cause, version) in [
        (
            Upgrade("v2"),
            "v2 cannot share a cluster with v1: it supports versions 2 to 3 of the peer protocol, \
             and the running nodes support version 1",
            "v2 v2 v2",
        ),
        (Rollback, "v1 cannot share a cluster with v2", "v1 v1 v1"),
    ] {
        for is_dry_run in [true, false] {
            model.is_dry_run = is_dry_run;
            assert_contains(&model.assert_refuses(command, cause), STOP_ALL);
        }
        stop_all(&mut model);
        model.succeed(command);
        assert_eq!(model.versions(Service::NODE.link), version);
    }
}

#[test]
fn a_release_that_supports_both_protocols_bridges_them() {
    let mut model = Model::deployed(THREE);
    model.formats.insert("v2", with_peer_protocol(1, 2));
    model.formats.insert("v3", with_peer_protocol(2, 2));
    model.assert_refuses(Upgrade("v3"), "install each in turn");
    for command in [Upgrade("v2"), Upgrade("v3"), Rollback] {
        model.succeed(command);
    }
    assert_eq!(model.versions(Service::NODE.link), "v2 v2 v2");
}

#[test]
fn one_running_node_is_enough_to_refuse() {
    let mut model = Model::deployed(THREE);
    model.formats.insert("v2", with_peer_protocol(2, 2));
    model.stop("a");
    model.stop("b");
    model.assert_refuses(Upgrade("v2"), STOP_ALL);
}

#[test]
fn an_incompatible_node_that_is_cut_off_can_be_rolled_back() {
    let mut model = Model::deployed(THREE);
    model.kill_after(Upgrade("v2"), "Restart");
    assert_eq!(model.versions(Service::NODE.link), "v1 v2 v1");
    model.formats.insert("v2", with_peer_protocol(2, 2));
    model.host("b").is_frozen = true;
    model.assert_refuses(Upgrade("v2"), STOP_ALL);
    model.succeed(Rollback);
    assert_eq!(model.versions(Service::NODE.link), "v1 v1 v1");
}

#[test]
fn a_binary_that_cannot_read_the_data_is_refused_without_advising_an_outage() {
    let deployed = Model::upgraded(THREE);
    for name in Formats::of_first_release().stored.into_keys() {
        let mut formats = with_peer_protocol(2, 2).unwrap();
        formats.stored.insert(name.clone(), Supported::only(9));
        for (version, command) in [("v3", Upgrade("v3")), ("v1", Rollback)] {
            let mut model = deployed.clone();
            model.formats.insert(version, Some(formats.clone()));
            let cause = format!(
                "{version} cannot read the data of v2: it supports version 9 of the {name} format"
            );
            let output = model.assert_refuses(command, &cause);
            assert_contains(&output, "move-to-a-new-cluster");
            assert!(!output.contains(STOP_ALL), "{output}");
            assert_eq!(model.versions(PREVIOUS), "v1 v1 v1");
        }
    }
}

#[test]
fn a_rollback_after_a_new_format_is_in_use_stops_neither_a_node_nor_a_gateway() {
    let mut model = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    model.cannot_read_data = Some("v1");
    model.assert_refuses(Rollback, "format version 6 is not supported");
}

#[test]
fn a_binary_that_reports_no_formats_needs_all_nodes_stopped() {
    let mut model = Model::deployed(THREE);
    model.formats.insert("v2", None);
    for command in [Upgrade("v2"), Rollback] {
        assert_contains(
            &model.assert_refuses(command, "v2 does not report its formats"),
            STOP_ALL,
        );
        stop_all(&mut model);
        model.succeed(command);
    }
}

#[test]
fn no_outage_is_advised_for_a_binary_that_would_not_start_after_it() {
    for (version, command) in [("v3", Upgrade("v3")), ("v1", Rollback)] {
        let mut model = Model::upgraded(THREE);
        model.formats.insert(version, None);
        model.cannot_read_data = Some(version);
        let output = model.assert_refuses(command, "format version 6 is not supported");
        assert!(!output.contains(STOP_ALL), "{output}");
    }
}

#[test]
fn a_node_that_lost_its_binary_gets_that_of_the_cluster() {
    let mut model = Model::upgraded(THREE);
    model.stop("a");
    model.host("a").links.clear();
    model.host("a").versions.clear();
    model.succeed(Deploy);
    assert_eq!(model.versions(Service::NODE.link), "v2 v2 v2");
}

#[test]
fn of_the_binaries_without_the_formats_command_only_the_first_release_is_known() {
    for (version, command, is_known) in [
        ("0.1.0+87ee4872b539", "deploy", true),
        ("0.1.0", "deploy", true),
        ("0.1.0+3ea3b86d0000", "serve", false),
        ("0.1.0", "serve", false),
        ("0.2.0", "deploy", false),
    ] {
        let script = format!(
            "#!/bin/sh\ncase $1 in --version) echo ticketing {version} ;; {command}) echo usage ;; *) exit 2 ;; esac"
        );
        let binary = Executable::load(script.as_bytes(), version).unwrap();
        let expected = is_known.then(Formats::of_first_release);
        assert_eq!(binary.formats(), expected, "{version} with {command}");
    }
}

#[test]
fn a_broken_binary_does_not_block_the_rollback_from_it() {
    let mut model = Model::deployed(THREE);
    assert_contains(&model.fail(Upgrade(BROKEN)), "or run make rollback");
    model.formats.insert(BROKEN, None);
    model.succeed(Rollback);
}

#[test]
fn a_failed_rollback_does_not_advise_a_rollback() {
    let mut model = Model::upgraded(THREE);
    model.raft.extra_problems = vec![problem(2, Severity::Unhealthy, "is slow")];
    let output = model.fail(Rollback);
    assert_contains(&output, "install the newer binary again with make upgrade");
    assert!(!output.contains("make rollback"), "{output}");
}
