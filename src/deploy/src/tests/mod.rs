//! `simulation` runs every operation against the `model` hosts with every fault in turn, and `rules` checks single
//! decisions and their messages there. The suites in `deploy/test` cover the real hosts.

mod binaries;
mod compatibility;
mod endpoints;
mod gateway_credentials;
mod inputs;
mod inventory_forms;
mod model;
mod raft;
mod releases;
mod replacements;
mod replies;
mod rules;
mod serials;
mod simulation;

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing from:\n{text}");
}
