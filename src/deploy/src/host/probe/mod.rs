//! Collects a host's facts. If any part of a probe fails, the host has no facts at all, so that a failure is never
//! taken for the absence of something.

pub(crate) mod machine;
mod network;
pub(crate) mod query;
pub(crate) mod service;

use crate::layout::is_version;

/// The version of the installed binary with this path, which is `.../versions/VERSION/ticketing`.
fn version_at(path: &str) -> Option<String> {
    let (_, below_versions) = path.split_once("/versions/")?;
    let (version, _) = below_versions.split_once('/')?;
    is_version(version).then(|| version.to_owned())
}
