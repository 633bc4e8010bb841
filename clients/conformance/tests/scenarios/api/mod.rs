//! Scenarios that use one client and never look at the server, so that fakes can pass them too.

mod early_release;
mod hook;
mod locking;
mod position;
mod scope;
mod sharing;

use ticketing_harness::Server;

use crate::driver::Driver;

fn start() -> (Server, Driver) {
    let server = crate::start_server();
    let client = Driver::single(server.address, false);
    (server, client)
}
