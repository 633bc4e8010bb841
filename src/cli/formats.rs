//! `ticketing formats`, with which `make upgrade` and `make rollback` compare two binaries.

use ticketing_core::peers::wire::hello::SUPPORTED_VERSIONS;
use ticketing_deploy::{Formats, Supported};
use ticketing_gateway::rooms::cookie;
use ticketing_raftlog::format::{self, CommandFormat, FileKind};

use super::Failure;

/// Prints one line of JSON.
pub(super) fn run() -> Result<(), Failure> {
    let of_file = |kind: FileKind| Supported {
        oldest: kind.oldest,
        newest: kind.version,
    };
    let commands = Supported {
        oldest: CommandFormat::V1 as u32,
        newest: CommandFormat::NEWEST as u32,
    };
    let stored = [
        ("command", commands),
        ("identity", of_file(format::IDENTITY)),
        ("incarnation", of_file(format::INCARNATION)),
        ("peers", of_file(format::PEERS)),
        ("room_cookie", Supported::only(cookie::VERSION.into())),
        ("segment", of_file(format::SEGMENT)),
        ("snapshot", of_file(format::SNAPSHOT)),
        ("state", of_file(format::STATE)),
    ];
    let formats = Formats {
        peer_protocol: Supported {
            oldest: SUPPORTED_VERSIONS.oldest.into(),
            newest: SUPPORTED_VERSIONS.newest().into(),
        },
        stored: (stored.into_iter())
            .map(|(name, versions)| (name.to_owned(), versions))
            .collect(),
    };
    let json = serde_json::to_string(&formats).map_err(Failure::failed)?;
    outln!("{json}");
    Ok(())
}
