//! Gateways get a credential of their own, which follows their application's.

use std::time::Duration;

use ticketing_node::config::CredentialsFile;

use super::assert_contains;
use super::model::Command::{Deploy, Rollback, Upgrade};
use super::model::{BROKEN, Effect, Fault, GATEWAYS, Model, SLOTS, THREE};
use crate::gateway_credentials::SECRET_FILE;
use crate::layout::Service;
use crate::state::SERIALS_FILE;
use crate::step::{Change, Step};

const NODES: [&str; 3] = ["a", "b", "c"];
const GATEWAY_HOSTS: [&str; 2] = ["a", "g"];

fn deployed() -> Model {
    Model::deployed(&format!("{THREE}{GATEWAYS}"))
}

/// A cluster whose gateways have their application's token, as release 0.1.0 leaves it.
fn unswitched() -> Model {
    let mut model = deployed();
    model.state.remove(SECRET_FILE);
    let list = model.state["slot-0/credentials.toml"].clone();
    let token = model.state["client-shop/client.token"].clone();
    for name in NODES {
        let host = model.host(name);
        host.remove("/etc/ticketing/credential-gateway-shop.token");
        host.write(Service::NODE.private_file("credentials.toml", &list));
        host.start(Service::NODE, Duration::ZERO);
    }
    for name in GATEWAY_HOSTS {
        let host = model.host(name);
        host.write(Service::GATEWAY.private_file("client.token", &token));
        host.start(Service::GATEWAY, Duration::ZERO);
    }
    model
}

fn credentials(model: &Model, node: &str) -> CredentialsFile {
    let list = &model.hosts[node].running["ticketing"].tokens["credentials.toml"];
    toml::from_slice(list).unwrap()
}

/// The name under which a running node accepts a running gateway.
fn credential_of(model: &Model, gateway: &str, node: &str) -> Option<String> {
    let token = &model.hosts[gateway].running["ticketing-gateway"].tokens["client.token"];
    let accepted = &model.hosts[node].running["ticketing"].tokens;
    let mut all = credentials(model, node).0.into_iter();
    let found = all.find(|(_, entry)| {
        let mut files = entry.token_files();
        files.any(|file| accepted.get(file.to_str().unwrap()) == Some(token))
    });
    found.map(|(name, _)| name)
}

#[track_caller]
fn assert_switched(model: &Model) {
    for gateway in GATEWAY_HOSTS {
        for node in NODES {
            let name = credential_of(model, gateway, node);
            assert_eq!(name.as_deref(), Some("gateway-shop"));
        }
    }
}

/// Every node accepts every gateway, and an upgraded node accepts it as a gateway.
#[track_caller]
fn assert_rooms_are_served(model: &Model) {
    for gateway in GATEWAY_HOSTS {
        for node in NODES {
            let name = credential_of(model, gateway, node).expect("the token is accepted");
            let is_upgraded = model.hosts[node].running["ticketing"].version == "v2";
            assert!(!is_upgraded || name == "gateway-shop", "{}", model.output);
        }
    }
}

#[test]
fn the_applications_directory_has_no_token_of_a_gateway() {
    let model = deployed();
    assert_switched(&model);
    let token = &model.hosts["g"].running["ticketing-gateway"].tokens["client.token"];
    assert!(!model.state.values().any(|bytes| bytes == token));
    let CredentialsFile(all) = credentials(&model, "a");
    assert_eq!(all["gateway-shop"].prefixes, ["shop/"]);
}

#[test]
fn an_upgrade_that_is_killed_at_any_step_keeps_the_rooms_served() {
    let start = unswitched();
    let mut whole = start.clone();
    whole.succeed(Upgrade("v2"));
    assert_switched(&whole);
    let is_restart = |step: &&Step| {
        matches!(
            step,
            Step::Change {
                change: Change::Restart { .. },
                ..
            }
        )
    };
    assert_eq!(whole.steps.iter().filter(is_restart).count(), 5);
    for step in 0..whole.steps.len() {
        let mut model = start.clone();
        model.faults.push(Fault::Kill(step, Effect::All));
        model.fail(Upgrade("v2"));
        assert_rooms_are_served(&model);
        model.succeed(Upgrade("v2"));
        assert_switched(&model);
    }
    whole.succeed(Deploy);
    assert!(
        !whole.steps.iter().any(Step::is_lasting),
        "{}",
        whole.output
    );
    whole.succeed(Rollback);
    assert_switched(&whole);
}

#[test]
fn a_binary_that_fails_on_the_first_gateway_can_be_rolled_back() {
    let mut model = unswitched();
    assert_contains(&model.fail(Upgrade(BROKEN)), "make rollback");
    model.succeed(Rollback);
    assert_switched(&model);
}

#[test]
fn an_upgrade_of_stopped_nodes_switches_the_gateways_last() {
    let mut model = unswitched();
    NODES.iter().for_each(|node| model.stop(node));
    model.succeed(Upgrade("v2"));
    assert_switched(&model);
}

#[test]
fn an_upgrade_deploys_no_other_token() {
    let mut model = unswitched();
    model.add_credential("billing", &["billing/".to_owned()]);
    model.assert_refuses(Upgrade("v2"), "first run make deploy");
    model.succeed(Deploy);
    assert_switched(&model);
    model.succeed(Upgrade("v2"));
}

#[test]
fn rotating_or_removing_the_applications_token_does_the_same_to_the_gateways() {
    let mut model = deployed();
    let old = model.hosts["g"].running["ticketing-gateway"].clone();
    let is_old_accepted = |model: &Model| {
        let mut accepted = model.hosts["b"].running["ticketing"].tokens.values();
        accepted.any(|token| *token == old.tokens["client.token"])
    };
    model.rotate(&SLOTS, "credential-shop");
    for dir in SLOTS {
        let list = model.state.get_mut(&format!("{dir}/credentials.toml"));
        let line = b"previous_token_file = 'credential-shop-previous.token'\n";
        list.unwrap().extend(line);
    }
    model.succeed(Deploy);
    assert_switched(&model);
    assert!(is_old_accepted(&model));
    model.delete_previous_tokens();
    model.succeed(Deploy);
    assert_switched(&model);
    assert!(!is_old_accepted(&model));

    model.remove_credential("shop");
    model.fail(Deploy);
    assert_eq!(credential_of(&model, "g", "b"), None);
}

#[test]
fn a_name_that_is_taken_or_too_long_gets_another() {
    let mut model = deployed();
    model.add_credential("gateway-shop", &["other/".to_owned()]);
    model.succeed(Deploy);
    let name = credential_of(&model, "g", "b").unwrap();
    assert!(name.starts_with("gateway-") && name != "gateway-shop");

    let gateways = GATEWAYS.replace("=shop ", &format!("={} ", "s".repeat(32)));
    let model = Model::deployed(&format!("{THREE}{gateways}"));
    assert_eq!(credentials(&model, "b").problems(), [""; 0]);
    assert!(credential_of(&model, "g", "b").is_some());
}

#[test]
fn an_old_copy_does_not_switch_the_gateways() {
    let mut model = unswitched();
    model.state.remove(SERIALS_FILE);
    model.assert_refuses(Upgrade("v2"), "needs a current copy of the state directory");
    assert!(!model.state.contains_key(SECRET_FILE));
}
