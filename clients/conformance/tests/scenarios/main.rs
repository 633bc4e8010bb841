//! The scenarios that every client library must pass. `DRIVER` selects the library, by default
//! `rust`. See `README.md`.

mod api;
mod config;
mod crowd;
mod discovery;
mod driver;
mod fake;
mod faults;
mod inputs;
mod mixed;
mod replies;
mod resume;
mod script;

use std::sync::LazyLock;

use ticketing_harness::{Options, Server};
use tokio::runtime::Runtime;

/// Runs `future` on the runtime that serves the proxies and scripted servers in the background.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("start runtime"));
    RUNTIME.block_on(future)
}

fn server_options() -> Options {
    Options::in_memory()
}

fn start_server() -> Server {
    Server::start(server_options())
}
