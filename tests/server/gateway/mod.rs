//! `ticketing gateway`. The client conformance suite covers its lock semantics and failovers.

mod access;
mod connections;
mod requests;

use serde_json::{Value, json};
use ticketing_harness::{Gateway, Options, Server};

fn start(flags: &[&str]) -> (Server, Gateway) {
    let server = Server::start(Options::in_memory());
    let gateway = Gateway::start(server.address, flags);
    (server, gateway)
}

/// An acquire whose wait and lease outlast the test.
fn waiting(key: &str) -> Value {
    json!({"key": key, "lease_s": 250, "wait_s": 255})
}
