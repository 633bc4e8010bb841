//! The decisions of `make replace-node`.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restore};
use super::model::{Fault, GATEWAYS, Host, Model, SLOTS, Span, THREE};
use crate::goal::Target;
use crate::layout::{PREVIOUS, Service};

#[test]
fn a_leader_that_cannot_be_queried_can_be_replaced() {
    let mut model = Model::deployed(THREE);
    model
        .faults
        .push(Fault::Query(0, Target::OldNode, Span::Lasting));
    model.succeed(Replace("0", "d"));
}

#[test]
fn a_replacement_on_another_host_removes_the_abandoned_learner() {
    let mut model = Model::deployed(THREE);
    model.kill_after(Replace("1", "d"), "AddLearner");
    assert_eq!(model.raft.learners.len(), 1);
    model.succeed(Replace("1", "b"));
    assert_eq!(model.raft.learners, []);
    assert_contains(&model.output, "warning: d has an abandoned node");
}

#[test]
fn a_replacement_keeps_the_options_and_says_what_to_scrape() {
    let mut model = Model::upgraded("node a\nnode b admin=b:7300 data=/srv # rack 2\nnode c");
    let Host {
        links, versions, ..
    } = model.host("d");
    links.extend(
        [Service::NODE.link, PREVIOUS].map(|link| (link.to_owned(), "versions/old".to_owned())),
    );
    versions.insert("old".to_owned());
    model.succeed(Replace("1", "d"));
    assert_eq!(
        model.inventory,
        "node a\nnode d admin=d:7300 data=/srv # rack 2\nnode c"
    );
    assert_contains(&model.output, "Prometheus: scrape d:7300 instead of b");
    assert_contains(&model.output, "b: the old node is stopped and disabled");
    assert_eq!(model.hosts["d"].running["ticketing"].version, "v2");
    assert_eq!(model.hosts["d"].links[PREVIOUS], "versions/v1");
    // The operator edits the line first.
    model.edit_inventory("node c", "node e");
    model.succeed(Replace("2", "e"));
    assert_contains(&model.output, "c: the old node is stopped and disabled");
    assert_contains(
        &model.output,
        "only its own host can scrape the new node, at 127.0.0.1:7225",
    );
    model.succeed(Deploy);
    assert!(
        model.output.starts_with("nothing to change"),
        "{}",
        model.output
    );
}

#[test]
fn a_voter_that_the_state_directory_does_not_list_keeps_its_host() {
    let mut interrupted = Model::deployed(THREE);
    let mut restored = interrupted.clone();
    interrupted.kill_after(Replace("1", "d"), "Promote");
    interrupted.assert_refuses(Replace("2", "d"), "already has the node of slot 1");

    let backup = (restored.state.clone(), restored.inventory.clone());
    restored.succeed(Replace("1", "d"));
    let serial = restored.parsed_state().serials().last().unwrap().number;
    (restored.state, restored.inventory) = backup;
    restored.fail(Restore(serial));
    restored.assert_refuses(Replace("2", "d"), "already has the node of slot 1");
}

#[test]
fn a_promoted_node_counts_toward_the_majority_that_finishes_its_replacement() {
    let mut model = Model::deployed(THREE);
    model.lose_disk("b");
    model.kill_after(Replace("1", "d"), "Promote");
    model.advance(std::time::Duration::from_secs(5));
    model.lose_disk("c");
    model.succeed(Replace("1", "d"));
    model.succeed(Replace("2", "e"));
    model.succeed(Deploy);
}

#[test]
fn the_advised_command_resumes_with_the_options_of_the_interrupted_one() {
    let mut model = Model::deployed(THREE);
    model.kill_after(Replace("1", "d data=/srv peer=d:6300"), "AddLearner");
    model.succeed(Deploy);
    assert_contains(&model.output, "replace-node INVENTORY=prod SLOT=1 HOST=d\n");
    model.succeed(Replace("1", "d"));
    assert_contains(&model.inventory, "node d data=/srv peer=d:6300\n");
}

#[test]
fn a_replacement_does_not_lock_the_gateways_out() {
    let tokens = SLOTS.map(|dir| format!("{dir}/credential-shop.token"));
    for paths in [&tokens[..], &["client-shop/own.crt".to_owned()]] {
        let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
        (model.state).extend(paths.iter().map(|path| (path.clone(), b"new".to_vec())));
        model.assert_refuses(Replace("1", "d"), "first run make deploy");
        model.succeed(Deploy);
        model.succeed(Replace("1", "d"));
    }
}
