//! A deployment needs consent to change an address or a scheme that callers use.

use super::assert_contains;
use super::model::Command::{Deploy, Replace, Restart};
use super::model::{GATEWAYS, Model, THREE};
use crate::layout::{HostFile, Service};

fn deployed() -> Model {
    Model::deployed(&format!("{THREE}{GATEWAYS}"))
}

#[track_caller]
fn assert_needs_consent(model: &mut Model, change: &str) {
    let state = model.state.clone();
    for is_dry_run in [true, false] {
        model.is_dry_run = is_dry_run;
        assert_contains(&model.assert_refuses(Deploy, change), "CHANGE_ADDRESSES=1");
    }
    assert!(model.state == state, "the clients' files were changed");

    model.may_change_addresses = true;
    model.succeed(Deploy);
    assert!(model.output.starts_with("warning: "), "{}", model.output);
    assert_contains(&model.output, change);
    // The consent lasts until the restart that applies the change, and beyond.
    model.may_change_addresses = false;
    for command in [Deploy, Restart, Deploy] {
        model.succeed(command);
    }
}

#[test]
fn an_edited_address_needs_consent() {
    let deployed = deployed();
    for (old, new, change) in [
        (
            "listen=g:8225",
            "listen=g:8300",
            "gateway g: listen= would change from https://g:8225 to https://g:8300",
        ),
        (
            " listen=g:8225",
            "",
            "from https://g:8225 to https://127.0.0.1:8225",
        ),
        (
            "rooms=g:8226",
            "rooms=off",
            "gateway g: rooms= would change from https://g:8226 to off",
        ),
        (
            "node b",
            "node b client=b:5300",
            "slot 1 (b): client= would change from b:5225 with TLS to b:5300 with TLS",
        ),
        (
            "node b",
            "node b admin=b:7225",
            "admin= would change from https://127.0.0.1:7225 to https://b:7225",
        ),
    ] {
        for is_running in [true, false] {
            let mut model = deployed.clone();
            if !is_running {
                model.stop("b");
                model.host("g").running.clear();
            }
            model.edit_inventory(old, new);
            assert_needs_consent(&mut model, change);
        }
    }
}

#[test]
fn a_scheme_that_the_release_changes_needs_consent() {
    let mut model = Model::deployed(&format!("{THREE}gateway g credential=shop prefix=shop/"));
    let (host, path) = (model.host("g"), Service::GATEWAY.unit_path());
    let unit = host.text(&path);
    let plain = unit.replace(" --tls-cert gateway.pem --tls-key gateway.key", "");
    host.write(HostFile::public(path, plain));
    host.start(Service::GATEWAY, Default::default());
    assert_needs_consent(
        &mut model,
        "listen= would change from http://127.0.0.1:8225 to https://127.0.0.1:8225",
    );
}

#[test]
fn a_scheme_that_a_setting_changes_needs_consent() {
    let mut model = deployed();
    model.settings = "admin_tls = false".parse().unwrap();
    assert_needs_consent(
        &mut model,
        "from https://127.0.0.1:7225 to http://127.0.0.1:7225",
    );

    let mut model = Model::deployed(THREE);
    model.inventory += "tls off";
    for host in ["a", "b", "c"] {
        model.stop(host);
    }
    assert_needs_consent(&mut model, "from a:5225 with TLS to a:5225 without TLS");
}

#[test]
fn changes_that_break_no_caller_need_no_consent() {
    let mut model = Model::deployed(&format!("{THREE}gateway g credential=s prefix=s rooms=off"));
    for (old, new) in [
        ("rooms=off", "rooms=g:8226"),
        ("node b", "node b peer=b:6300"),
        ("node c", "node c\ngateway f credential=s"),
    ] {
        model.edit_inventory(old, new);
        model.succeed(Deploy);
    }

    // An edit that is undone before its restart returns to the address in use.
    model.edit_inventory("node a", "node a client=a:5300");
    model.may_change_addresses = true;
    model.succeed(Deploy);
    model.may_change_addresses = false;
    model.edit_inventory(" client=a:5300", "");
    model.succeed(Deploy);
}

#[test]
fn a_replacement_needs_consent_for_the_addresses_that_it_does_not_name() {
    let mut model = deployed();
    model.succeed(Replace("1", "b client=b:5300"));
    model.edit_inventory("b:5300", "b:5301");
    model.assert_refuses(
        Replace("1", "b"),
        "slot 1 (b): client= would change from b:5300",
    );
    model.edit_inventory("b:5301", "b:5300");
    model.edit_inventory("node c", "node c client=c:5300");
    model.assert_refuses(Replace("1", "d"), "slot 2 (c): client= would change");
    model.may_change_addresses = true;
    model.succeed(Replace("1", "d"));
}
