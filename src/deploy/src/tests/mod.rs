//! `simulation` runs every operation against the `model` hosts with every fault in turn, and `rules` checks single
//! decisions and their messages there. The suites in `deploy/test` cover the real hosts.

mod binaries;
mod compatibility;
mod endpoints;
mod gateway_credentials;
mod host_script;
mod inventory;
mod inventory_forms;
mod local;
mod model;
mod old_copies;
mod probes;
mod releases;
mod replacements;
mod replies;
mod requirements;
mod rules;
mod serials;
mod simulation;

const DEPLOY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing from:\n{text}");
}
