//! `ticketing formats`, with which `make upgrade` and `make rollback` compare two binaries.

use ticketing_core::peers::wire::hello::SUPPORTED_VERSIONS;
use ticketing_deploy::{Formats, Supported};
use ticketing_gateway::rooms::cookie;
use ticketing_raftlog::format;

use super::Failure;

/// Prints one line of JSON.
pub(super) fn run() -> Result<(), Failure> {
    let stored = [
        ("identity", format::IDENTITY.version),
        ("incarnation", format::INCARNATION.version),
        ("peers", format::PEERS.version),
        ("room_cookie", cookie::VERSION.into()),
        ("segment", format::SEGMENT.version),
        ("snapshot", format::SNAPSHOT.version),
        ("state", format::STATE.version),
    ];
    let formats = Formats {
        peer_protocol: Supported {
            oldest: SUPPORTED_VERSIONS.oldest.into(),
            newest: SUPPORTED_VERSIONS.newest().into(),
        },
        stored: (stored.into_iter())
            .map(|(name, version)| (name.to_owned(), Supported::only(version)))
            .collect(),
    };
    let json = serde_json::to_string(&formats).map_err(Failure::failed)?;
    outln!("{json}");
    Ok(())
}
