//! A `gateway` line.

use std::path::Path;

use ticketing_console::args::values;
use ticketing_console::redact;
use ticketing_core::address::Address;
use ticketing_protocol::validate_key;

use super::options::{Options, parse_listener};
use super::{EntryError, Listener, Login, consists_of, is_name, read_file};

const OPTIONS: [&str; 5] = ["listen", "rooms", "credential", "prefix", "template"];
/// The options that are passed on to the gateway as flags.
const FLAGS: [&str; 5] = [
    "trusted-proxy",
    "max-connections",
    "drain-delay",
    "drain-timeout",
    "log-format",
];

#[derive(Clone)]
pub(crate) struct Gateway {
    pub login: Login,
    pub listen: Address,
    pub rooms: Option<Address>,
    pub credential: String,
    /// If there are any, the deployment creates the credential with them.
    pub prefixes: Vec<String>,
    /// The contents of the waiting page.
    pub template: Option<Vec<u8>>,
    /// Each has the form `--NAME=VALUE`.
    pub flags: Vec<String>,
}

impl Gateway {
    /// `words` are those after `gateway`. Also reads the template, whose path is relative to `dir`.
    pub(super) fn parse(dir: &Path, words: &[String]) -> Result<Self, EntryError> {
        let (login, options) = Options::parse(words, &[OPTIONS, FLAGS].concat())?;
        let listen = parse_listener(options.one("listen")?.unwrap_or("127.0.0.1:8225"))?;
        let rooms = match options.one("rooms")?.unwrap_or("127.0.0.1:8226") {
            off if off.eq_ignore_ascii_case("off") => None,
            address => Some(parse_listener(address)?),
        };
        if rooms
            .as_ref()
            .is_some_and(|rooms| rooms.port == listen.port)
        {
            return Err(EntryError::SameGatewayPorts);
        }
        let credential = options.one("credential")?.unwrap_or_default();
        if !is_name(credential, "_-") {
            return Err(EntryError::NoCredential);
        }
        let mut flags = Vec::new();
        for name in FLAGS {
            for value in options.all(name) {
                flags.push(parse_flag(name, value)?);
            }
        }
        let mut template = None;
        if let Some(file) = options.one("template")? {
            let path = dir.join(file);
            redact::watch_path(&path, "template=");
            template = Some(read_file(&path)?);
        }
        Ok(Self {
            login,
            listen,
            rooms,
            credential: credential.to_owned(),
            prefixes: options
                .all("prefix")
                .map(parse_prefix)
                .collect::<Result<_, _>>()?,
            template,
            flags,
        })
    }

    pub fn listeners(&self) -> Vec<Listener<'_>> {
        let mut listeners = vec![Listener::new("listen", &self.listen)];
        if let Some(rooms) = &self.rooms {
            listeners.push(Listener::new("rooms", rooms));
        }
        listeners
    }

    /// Its subdirectory of the state directory.
    pub fn dir(&self) -> String {
        match self.login.unusual_port() {
            None => format!("gateway-{}", self.login.host),
            Some(port) => format!("gateway-{}-{port}", self.login.host),
        }
    }

    /// Its credential's subdirectory of the state directory.
    pub fn client_dir(&self) -> String {
        format!("client-{}", self.credential)
    }
}

/// Turns an option into a flag. That goes into the unit unescaped, so only plain values are allowed.
fn parse_flag(name: &'static str, value: &str) -> Result<String, EntryError> {
    let value = match name {
        "trusted-proxy" => values::split(value)
            .map_err(|error| EntryError::Value(error.to_string()))?
            .join(","),
        _ => value.to_owned(),
    };
    if !consists_of(&value, "./:,") {
        let value = redact::value(&value).to_string();
        return Err(EntryError::FlagValue { name, value });
    }
    Ok(format!("--{name}={value}"))
}

fn parse_prefix(text: &str) -> Result<String, EntryError> {
    if text.contains(',') {
        return Err(EntryError::CommaInPrefix);
    }
    match validate_key(text.as_bytes()) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(EntryError::Prefix {
            prefix: redact::value(text).to_string(),
            reason: error.to_string(),
        }),
    }
}
