//! Reports the tests that this machine cannot run.

use std::io::Write as _;
use std::net::{Ipv6Addr, TcpListener};

/// Reports that the current test, or a part of it, did not run. The test still passes, but
/// `make test-all` fails its suite, so CI cannot skip it.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let line = format!("\nskipped: {}: {reason}\n", thread.name().unwrap_or("test"));
    // Unlike `eprintln!`, this bypasses the capture that hides a passing test's output.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Whether the loopback interface lacks IPv6. If so, this calls [`skip`].
#[must_use]
pub fn skips_ipv6() -> bool {
    let bound = TcpListener::bind((Ipv6Addr::LOCALHOST, 0));
    bound
        .inspect_err(|error| skip(&format!("its IPv6 cases need ::1: {error}")))
        .is_err()
}
