//! Old copies and backups of the state directory, and hosts that have missed a deployment.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restart, Restore, Rollback, Status, Upgrade};
use super::model::{Effect, Fault, GATEWAYS, Model, SLOTS, Span, THREE};
use crate::goal::Target;
use crate::layout::Service;

#[test]
fn an_old_copy_is_refused_with_what_it_would_undo() {
    let mut model = Model::upgraded(THREE);
    model.add_credential("leaked", &[]);
    model.succeed(Deploy);
    let copy = model.state.clone();
    model.remove_credential("leaked");
    model.add_credential("shop", &[]);
    model.succeed(Deploy);
    let current = std::mem::replace(&mut model.state, copy);
    // The host that a deployment skipped does not hide it.
    model.host("a").is_reachable = false;
    for command in [Deploy, Replace("1", "d"), Restore(2)] {
        let output = model.assert_refuses(command, "is older than");
        for part in [
            "revive the credential leaked",
            "remove the credential shop",
            "RESTORE=3",
        ] {
            assert_contains(&output, part);
        }
    }
    model.host("a").is_reachable = true;
    model.succeed(Status);
    assert_contains(&model.output, "warning: the state directory");
    // A refused restore does not permit a later deployment.
    model.settings = "cores = [99]".parse().unwrap();
    model.assert_refuses(Restore(3), "no CPU 99");
    model.settings.clear();
    model.assert_refuses(Deploy, "is older than");
    model.succeed(Restore(3));
    assert_contains(
        &model.output,
        "the restore will:\n  add or revive the credential leaked",
    );
    assert!(
        model.hosts["c"]
            .tokens(Service::NODE)
            .contains_key("credential-leaked.token")
    );
    model.state = current;
    model.assert_refuses(Deploy, "is older than");
}

#[test]
fn a_current_copy_over_an_old_one_revives_no_token() {
    for (dirs, name) in [(&SLOTS[..], "client"), (&["client-shop"], "bearer")] {
        let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
        model.rotate(dirs, name);
        model.succeed(Deploy);
        let old = model.state.clone();
        model.delete_previous_tokens();
        model.succeed(Deploy);
        model.copy_over(&old);
        let cause = format!(
            "prod.cluster/{}/{name}-previous.token has a revoked",
            dirs[0]
        );
        for command in [Deploy, Replace("1", "d")] {
            model.assert_refuses(command, &cause);
        }
        model.delete_previous_tokens();
        model.succeed(Deploy);
        assert_contains(&model.output, "nothing to change");
    }
}

#[test]
fn an_overwritten_token_is_accepted_again_only_on_request() {
    let mut model = Model::deployed(THREE);
    let old = model.state.clone();
    model.rotate(&SLOTS, "client");
    model.delete_previous_tokens();
    // The replaced node's directory still has the old token, which must not count as valid.
    (model.state).insert(
        "slot-1/client.token".into(),
        old["slot-1/client.token"].clone(),
    );
    model.succeed(Replace("1", "d"));
    model.succeed(Deploy);
    for node in model.parsed_state().slots {
        (model.state).insert(
            node.path("client.token"),
            old["slot-0/client.token"].clone(),
        );
    }
    model.assert_refuses(Deploy, "delete its line from prod.cluster/revoked-tokens");
    model.state.insert("revoked-tokens".into(), Vec::new());
    for _ in 0..2 {
        model.succeed(Deploy);
    }
}

#[test]
fn a_copy_that_has_its_own_serials_has_diverged() {
    let mut model = Model::deployed(THREE);
    let mut copy = model.state.clone();
    copy.get_mut("serials")
        .unwrap()
        .extend(b"2 killed\n3 killed\n");
    model.add_credential("shop", &[]);
    model.succeed(Deploy);
    model.state = copy;
    model.assert_refuses(Deploy, "has diverged from");
}

#[test]
fn runs_that_change_no_file_leave_a_copy_current() {
    let mut model = Model::deployed(THREE);
    model.forget_checksums();
    let copy = model.state.clone();
    for command in [Deploy, Restart, Upgrade("v2"), Rollback] {
        model.succeed(command);
    }
    model.forget_checksums();
    assert!(model.state == copy);
}

#[test]
fn a_restored_backup_never_starts_its_data_again() {
    let mut model = Model::new(THREE);
    model.faults.push(Fault::Kill(1, Effect::None));
    model.fail(Deploy);
    let backup = model.state.clone();
    model.succeed(Deploy);
    model.lose_disk("b");
    model.state = backup;
    assert_contains(
        &model.fail(Restore(1)),
        "the data directory is missing and must not be recreated",
    );
}

#[test]
fn a_backup_from_before_a_replacement_can_replace_that_slot_again() {
    let mut model = Model::deployed(THREE);
    let backup = model.state.clone();
    model.succeed(Replace("1", "d"));
    model.state = backup;
    let output = model.assert_refuses(Deploy, "forget the replacement node slot-1-");
    let serial = output.split("RESTORE=").nth(1).unwrap()[..1]
        .parse()
        .unwrap();
    assert_contains(
        &model.fail(Restore(serial)),
        "has another node than the state directory names",
    );
    model.succeed(Replace("1", "d"));
    model.succeed(Deploy);
}

#[test]
fn a_node_that_has_missed_a_deployment_is_reported() {
    let mut model = Model::deployed(THREE);
    model.add_credential("shop", &[]);
    model.host("c").is_reachable = false;
    model.fail(Deploy);
    model.host("c").is_reachable = true;
    assert_contains(&model.fail(Status), "slot 2 (c) has missed a deployment");
    model.succeed(Restart);
    assert_contains(&model.output, "slot 2 (c) has missed a deployment");
    model.succeed(Deploy);
    model.succeed(Status);
}

#[test]
fn a_revocation_during_a_deployment_outdates_a_copy_from_that_deployment() {
    let mut model = Model::deployed(THREE);
    model.add_credential("leaked", &[]);
    let mut earlier = model.clone();
    earlier.succeed(Deploy);
    model.faults = vec![Fault::Revocation(earlier.observations - 1, "leaked")];
    model.succeed(Deploy);
    model.state = earlier.state;
    model.assert_refuses(Deploy, "revive the credential leaked");
}

#[test]
fn the_status_fails_until_a_revocation_is_in_effect() {
    let mut start = Model::deployed(&format!("{THREE}{GATEWAYS}"));
    start.add_credential("leaked", &[]);
    start.succeed(Deploy);
    let mut gateway = start.clone();
    start.remove_credential("leaked");
    for step in [
        "Node(2), change: Write(HostFile { path: \"/etc/ticketing/deployed",
        "Node(1), change: Reload",
    ] {
        let mut model = start.clone();
        model.kill_after(Deploy, step);
        assert_contains(&model.fail(Status), "slot 2 (c) has missed a deployment");
        model.succeed(Deploy);
        model.succeed(Status);
    }

    gateway.rotate(&["client-shop"], "bearer");
    gateway.delete_previous_tokens();
    gateway.host("g").is_reachable = false;
    gateway.fail(Deploy);
    gateway.host("g").is_reachable = true;
    assert_contains(&gateway.fail(Status), "gateway g has missed a deployment");
    gateway.succeed(Deploy);
    gateway.succeed(Status);
}

#[test]
fn a_node_that_has_yet_to_load_its_admin_token_needs_a_deployment() {
    let mut model = Model::deployed(THREE);
    (model.state).extend(SLOTS.map(|dir| (format!("{dir}/admin.token"), b"new".to_vec())));
    model.kill_after(Deploy, "Reload");
    model.faults = vec![Fault::Query(0, Target::Node(1), Span::Lasting)];
    assert_contains(
        &model.fail(Restart),
        "slot 1 (b) cannot be queried, and has an unfinished deployment",
    );
}

#[test]
fn a_backup_over_newer_files_is_named_as_the_cause() {
    let mut model = Model::deployed(THREE);
    let backup = model.state.clone();
    model.succeed(Replace("1", "d"));
    model.state.extend(backup);
    model.assert_refuses(Deploy, "restore the backup into an empty directory");
}
