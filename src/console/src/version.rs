//! The version that `--version`, the status and the metrics report, and that members compare.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Only the first call has an effect. The binary passes its commit at run time, so that a new commit
/// does not recompile the libraries.
pub fn set_commit(commit: &str) {
    WITH_COMMIT.get_or_init(|| format!("{RELEASE}+{commit}"));
}

/// Such as `0.1.0+1a2b3c4d5e6f`, or `0.1.0` if the commit is unknown.
#[must_use]
pub fn get() -> &'static str {
    WITH_COMMIT.get().map_or(RELEASE, String::as_str)
}
