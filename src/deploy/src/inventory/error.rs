//! The mistakes in an inventory. A message quotes only redacted values, because the file may be a token or a key.

use std::io;
use std::path::PathBuf;

use ticketing_core::address::{Address, AddressError};

use crate::error::Lines;

#[derive(Debug, thiserror::Error)]
pub(crate) enum InventoryError {
    #[error("{0}")]
    Lines(Lines<InvalidLine>),
    #[error("{} lists {count} nodes; a cluster needs 3 or 5", path.display())]
    NodeCount { path: PathBuf, count: usize },
    #[error("{}: {conflict}", path.display())]
    Conflict { path: PathBuf, conflict: Conflict },
}

#[derive(Debug, thiserror::Error)]
#[error("{} line {number}: invalid entry: {error}", path.display())]
pub(crate) struct InvalidLine {
    pub path: PathBuf,
    pub number: usize,
    pub error: EntryError,
}

/// Two lines that are valid alone, but not together.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Conflict {
    #[error("{0} is listed twice")]
    SameAddress(Address),
    #[error("other hosts cannot reach {0}; set client= and peer= to the node's own address")]
    Loopback(Address),
    #[error("{host} is listed twice; only one {kind} per host is allowed")]
    SameHost { host: String, kind: &'static str },
    #[error("the node and the gateway on {host} both use port {port}")]
    SamePort { host: String, port: u16 },
}

/// A mistake in one line, or in the `HOST=` of a replacement.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    #[error("a line ends in a bare CR; save the file with LF or CRLF")]
    BareCarriageReturn,
    #[error("a quote is not closed; put a value that has an apostrophe in \"double quotes\"")]
    OpenQuote,
    #[error("a word has a #; put a space before a comment, or the value in \"quotes\"")]
    HashInWord,
    #[error("it has typographic quotes; use \"straight ones\"")]
    TypographicQuotes,
    #[error("apostrophes would be taken for quotes; put the value in \"double quotes\"")]
    Apostrophes,
    #[error("it has a zero byte; save the file as UTF-8")]
    ZeroByte,

    #[error(
        "expected node, gateway, or state, settings, ssh_config or tls with one value; put a path that has spaces in \
         \"quotes\""
    )]
    UnknownEntry,
    #[error("an earlier line sets {0} too")]
    RepeatedEntry(String),
    #[error("expected on or off")]
    NotOnOrOff,
    #[error("the path is empty; set it or remove the line")]
    EmptyPath,
    #[error("~ and variables are not expanded; write the full path")]
    UnexpandedPath,
    #[error("cannot read the file {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{}, line {line}: invalid TOML: {reason}", path.display())]
    InvalidSettings {
        path: PathBuf,
        line: usize,
        reason: String,
    },
    #[error("remove {0} from the file; make deploy sets it for each node")]
    ReservedSetting(String),

    #[error("missing or invalid host; write one name or IP address, like node-1.example.com")]
    Host,
    #[error("the host has a port or a scheme; write HOST port=22 for ssh, or client=HOST:5225")]
    HostWithPort,
    #[error("invalid user name: {0}")]
    User(String),
    #[error("invalid port: {0}")]
    Port(String),
    #[error("unknown setting: {name}; the settings are {known}")]
    UnknownOption { name: String, known: String },
    #[error("empty setting: {word}; write {name}=VALUE, without spaces")]
    EmptyOption { word: String, name: String },
    #[error("{0}= is given twice")]
    RepeatedOption(String),
    #[error(transparent)]
    Address(#[from] AddressError),
    /// With the message of the shared parser of a list, or of an address that others dial.
    #[error("{0}")]
    Value(String),
    #[error("{0} needs a fixed port, not 0")]
    PortZero(String),

    #[error("data={0}: expected an absolute path of letters, digits, dots, dashes and underscores")]
    DataPath(String),
    #[error("data={0}: not allowed by the service's sandbox; use /var/lib/ticketing or /srv/...")]
    DataOutsideSandbox(String),
    #[error("the old line has {option}; add the new host's {name}=")]
    AddressOfOldHost { option: String, name: &'static str },

    #[error("listen= and rooms= need different ports")]
    SameGatewayPorts,
    #[error("a gateway needs a credential, as in credential=shop prefix=shop/")]
    NoCredential,
    #[error("invalid value: {name}={value}; use only letters, digits and . / : ,")]
    FlagValue { name: &'static str, value: String },
    #[error("a comma does not separate prefixes; repeat prefix= for each")]
    CommaInPrefix,
    #[error("no key can start with {prefix:?}: {reason}")]
    Prefix { prefix: String, reason: String },

    #[error(transparent)]
    Conflict(#[from] Conflict),
}
