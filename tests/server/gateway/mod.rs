//! `ticketing gateway`. The client conformance suite covers its lock semantics and failovers.

mod access;
mod connections;
mod ids;
mod proxies;
mod requests;
mod rooms;

use serde_json::{Value, json};
use ticketing_harness::process::{OVERRIDES_VARIABLE, ticketing};
use ticketing_harness::{Gateway, Options, Server};

fn start(flags: &[&str]) -> (Server, Gateway) {
    start_overriding("", flags)
}

fn start_overriding(constants: &str, flags: &[&str]) -> (Server, Gateway) {
    let (server, mut command) = (Server::start(Options::in_memory()), ticketing());
    command.env(OVERRIDES_VARIABLE, constants);
    let connect = format!("--connect={}", server.address);
    let gateway = Gateway::spawn(command, &[&[&*connect], flags].concat());
    (server, gateway.expect("start the gateway"))
}

/// An acquire whose wait and lease outlast the test.
fn waiting(key: &str) -> Value {
    json!({"key": key, "lease_s": 250, "wait_s": 255})
}
