//! The decisions of `make replace-node`.

use super::assert_contains;
use super::model::Command::{Deploy, Replace};
use super::model::{Effect, Fault, Host, Model, Span, THREE};
use crate::goal::Target;
use crate::layout::{PREVIOUS, Service};
use crate::step::{Admin, Change, Step};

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
    let mut trial = model.clone();
    trial.succeed(Replace("1", "d"));
    let adds = |step: &Step| matches!(step, Step::Change(_, Change::Admin(Admin::AddLearner(..))));
    let index = trial.steps.iter().position(adds).unwrap();
    model.faults = vec![Fault::Kill(index, Effect::All)];
    model.fail(Replace("1", "d"));
    assert_eq!(model.raft.learners.len(), 1);
    model.faults.clear();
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
