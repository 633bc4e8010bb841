//! A team: commands from a copy of the state directory that has missed a deployment, and a run that loses its lock.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restart, Restore, Rollback, Status, Upgrade};
use super::model::{BROKEN, Fault, GATEWAYS, Model, THREE};
use super::rules::CHANGES;
use crate::goal::Target;
use crate::layout::Service;
use crate::state::SERIALS_FILE;
use crate::step::Change;

/// Runs every command that deploys no secret. Each must restart all three nodes, and write no file on any host.
#[track_caller]
fn assert_works_without_deploying(model: &Model) {
    let mut status = model.clone();
    status.succeed(Status);
    for (command, versions) in [
        (Restart, "v2 v2 v2"),
        (Upgrade("v3"), "v3 v3 v3"),
        (Rollback, "v1 v1 v1"),
    ] {
        let mut run = model.clone();
        run.succeed(command);
        assert_contains(&run.output, "This command works from any copy");
        assert!(!run.output.contains("run make deploy"), "{}", run.output);
        let nodes = run
            .hosts
            .values()
            .filter_map(|host| host.process(Service::NODE));
        assert_eq!(
            Vec::from_iter(nodes.map(|running| running.version.as_str())).join(" "),
            versions
        );
        assert_eq!(
            run.restarts()
                .iter()
                .filter(|target| !target.is_gateway())
                .count(),
            3
        );
        for change in run.steps.iter().filter_map(|step| step.as_change()) {
            assert!(
                !matches!(change, Change::Write(_) | Change::Remove { .. }),
                "{change:?}"
            );
        }
        assert_eq!(run.state.get(SERIALS_FILE), model.state.get(SERIALS_FILE));
        run.assert_refuses(Deploy, "the one that was last deployed");
    }
}

#[test]
fn a_copy_from_before_a_revocation_can_restart_upgrade_and_roll_back() {
    let mut model = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    model.add_credential("leaked", &[]);
    model.succeed(Deploy);
    let copy = model.state.clone();
    model.remove_credential("leaked");
    model.rotate(&["client-shop"], "bearer");
    model.succeed(Deploy);
    model.state = copy;
    assert_works_without_deploying(&model);
}

#[test]
fn so_can_a_copy_from_before_a_replacement_or_a_new_gateway() {
    for host in ["b", "d"] {
        let mut model = Model::upgraded(THREE);
        let copy = model.state.clone();
        model.succeed(Replace("1", host));
        model.inventory += GATEWAYS;
        model.succeed(Deploy);
        model.state = copy;
        assert_works_without_deploying(&model);
    }
}

#[test]
fn so_can_a_backup_from_before_the_first_upload() {
    let mut model = Model::new(THREE);
    model.kill_after(Deploy, "CreateCluster");
    let backup = model.state.clone();
    model.succeed(Deploy);
    model.succeed(Upgrade("v2"));
    model.state = backup;
    assert_works_without_deploying(&model);
}

#[test]
fn an_old_inventory_is_told_where_a_slot_has_moved() {
    let mut start = Model::upgraded(THREE);
    let (state, inventory) = (start.state.clone(), start.inventory.clone());
    start.succeed(Replace("1", "d"));
    start.state = state;
    start.inventory = inventory;
    for (leader_slot, is_old_host_reachable) in [(0, true), (1, true), (1, false)] {
        let mut model = start.clone();
        model.raft.leader = Some(model.raft.voters[leader_slot]);
        model.host("b").is_reachable = is_old_host_reachable;
        for command in [Status, Rollback] {
            let output = model.fail(command);
            assert_contains(
                &output,
                "a later deployment has moved this slot to d; update its line",
            );
            assert!(
                !output.contains("replace-node SLOT") && !output.contains("run make deploy"),
                "{output}"
            );
        }
        assert_eq!(model.versions(Service::NODE.link), "v1 v2 v1");
        model.edit_inventory("node b", "node d");
        model.succeed(Rollback);
        assert_eq!(model.restarts(), [Target::Node(1)]);
    }
}

#[test]
fn a_refusal_names_the_hosts_the_operators_and_their_changes() {
    let mut model = Model::deployed(THREE);
    model.add_credential("leaked", &[]);
    model.succeed(Deploy);
    let copy = model.state.clone();
    model.remove_credential("leaked");
    model.succeed(Deploy);
    model.add_credential("shop", &[]);
    model.host("a").is_reachable = false;
    model.fail(Deploy);
    model.host("a").is_reachable = true;
    let current = model.parsed_state();
    let ids = Vec::from_iter(current.serials().map(|serial| serial.id));
    model.state = copy;
    let output = model.assert_refuses(Deploy, "is older than");
    for part in [
        format!(
            "\n  slot 0 (a): serial 3, by {}, which this copy lacks",
            ids[2]
        ),
        format!(
            "\n  slot 1 (b), slot 2 (c): serial 4, by {}, which this copy lacks",
            ids[3]
        ),
        format!(
            "missed:\n  serial 3, by {}: removed the credential leaked\n",
            ids[2]
        ),
        format!("\n  serial 4, by {}: added the credential shop", ids[3]),
        format!("Get the copy that was deployed by {}", ids[3]),
    ] {
        assert_contains(&output, &part);
    }
}

#[test]
fn after_a_divergence_neither_copy_is_sent_to_the_other() {
    let mut model = Model::upgraded(THREE);
    let common = model.state.clone();
    model.add_credential("first", &[]);
    model.kill_after(Deploy, "deployed.json");
    let first = std::mem::replace(&mut model.state, common);
    model.add_credential("second", &[]);
    model.host("a").is_reachable = false;
    model.fail(Deploy);
    model.host("a").is_reachable = true;
    let second = model.state.clone();
    for state in [&first, &second] {
        model.state = state.clone();
        let output = model.assert_refuses(Deploy, "No copy is current");
        for part in [
            "slot 0 (a): serial 2",
            "slot 1 (b), slot 2 (c): serial 2",
            "RESTORE=2",
        ] {
            assert_contains(&output, part);
        }
        model.clone().succeed(Rollback);
    }
    model.succeed(Restore(2));
    model.succeed(Status);
    model.state = first;
    model.assert_refuses(Deploy, "Get the copy that was deployed by");
}

#[test]
fn a_run_that_loses_its_lock_is_not_told_to_rerun() {
    let mut start = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    start.add_credential("new", &[]);
    start.succeed(Deploy);
    start.remove_credential("new");
    for command in CHANGES {
        let mut whole = start.clone();
        whole.succeed(command);
        for step in (0..whole.steps.len()).step_by(3) {
            let mut model = start.clone();
            model.faults = vec![Fault::LockLost(step)];
            let output = model.fail(command);
            assert_contains(
                &output,
                "a later command has run there, by bob with make rollback",
            );
            assert!(!output.contains("rerun"), "{output}");
        }
    }
}

#[test]
fn nor_is_one_that_loses_it_during_a_wait_that_then_times_out() {
    let mut model = Model::deployed(THREE);
    model.faults = vec![Fault::LockLostAtEnd];
    let output = model.fail(Upgrade(BROKEN));
    assert_contains(&output, "this run has lost the lock");
    assert!(!output.contains("rerun"), "{output}");
}
