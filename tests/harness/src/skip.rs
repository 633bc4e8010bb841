//! Reports the tests that this machine cannot run.

use std::io::Write as _;
use std::net::TcpListener;

/// Reports that the current test, or a part of it, did not run. The test still passes, but
/// `make test-all` fails its suite, so CI cannot skip it.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let line = format!("\nskipped: {}: {reason}\n", thread.name().unwrap_or("test"));
    // Unlike `eprintln!`, this bypasses the capture that hides a passing test's output.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Whether this machine cannot listen on `host`, in which case this calls [`skip`]. A container may
/// lack `::1`, and a minimal system may have no `/etc/hosts` to resolve `localhost`.
#[must_use]
pub fn skips_without(host: &str) -> bool {
    let bound = TcpListener::bind((host, 0));
    let report = |error: &_| skip(&format!("some or all of it needs {host}: {error}"));
    bound.inspect_err(report).is_err()
}
