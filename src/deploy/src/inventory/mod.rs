//! The operator's inventory file, which `deploy/example.inventory` describes.

mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use ticketing_console::args::values;
use ticketing_console::redact;
use ticketing_core::address::{Address, Host};
use ticketing_input::file;
use ticketing_input::toml::SyntaxError;
use ticketing_node::config::NodeConfig;
use ticketing_protocol::validate_key;
use toml::Table;

use self::words::Options;
use crate::{Result, bail};

/// A file with more invalid lines is probably no inventory.
const ERRORS_MAX: usize = 20;
/// The service's sandbox hides these directories, or does not let it write there.
const FORBIDDEN_DATA: &str = "/home /root /tmp /var/tmp /run /dev /proc /sys /etc";
/// The options of a `gateway` line that are passed on as flags.
const GATEWAY_FLAGS: &str = "trusted-proxy max-connections drain-delay drain-timeout log-format";

/// An address, with the name of its option.
pub(crate) type Listener<'a> = (&'static str, &'a Address);

#[derive(Clone, Default)]
pub(crate) struct Inventory {
    pub path: PathBuf,
    pub text: String,
    /// In slot order.
    pub nodes: Vec<Node>,
    pub gateways: Vec<Gateway>,
    pub state_dir: PathBuf,
    pub settings: Table,
    pub ssh_config: Option<PathBuf>,
    pub is_cleartext: bool,
}

/// How ssh reaches a host. `Display` and [`Login::parse`] use the form `HOST PORT USER`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    pub host: String,
    pub port: u16,
    pub user: String,
}

#[derive(Clone)]
pub(crate) struct Node {
    pub login: Login,
    /// The parent of the data directory.
    pub data: String,
    pub client: Address,
    pub peer: Address,
    pub admin: Address,
    /// The `NAME=VALUE` words of its line, and the index of that line.
    pub options: Vec<String>,
    line: usize,
}

#[derive(Clone)]
pub(crate) struct Gateway {
    pub login: Login,
    pub listen: Address,
    pub rooms: Option<Address>,
    pub credential: String,
    pub prefixes: Vec<String>,
    pub template: Option<Vec<u8>>,
    pub flags: Vec<String>,
}

impl Inventory {
    /// Also reads the files that `text` names. The error lists the invalid lines.
    pub fn parse(path: &Path, text: &str) -> Result<Self> {
        let mut inventory = Self {
            path: path.to_owned(),
            text: text.to_owned(),
            state_dir: path.with_added_extension("cluster"),
            ..Self::default()
        };
        let (mut errors, mut seen, file) = (Vec::new(), BTreeMap::new(), path.display());
        for (index, line) in text.lines().enumerate() {
            let added =
                words::split(line).and_then(|(words, _)| inventory.add(index, &words, &mut seen));
            if let Err(error) = added {
                // The line is not quoted, because the file may be a token or a key.
                errors.push(format!("{file} line {}: invalid entry: {error}", index + 1));
            }
            if errors.len() == ERRORS_MAX {
                break;
            }
        }
        match inventory.nodes.len() {
            _ if !errors.is_empty() => Err(errors.join("\n")),
            3 | 5 => match inventory.check_conflicts() {
                Ok(()) => Ok(inventory),
                Err(error) => bail!("{file}: {error}"),
            },
            count => bail!("{file} lists {count} nodes; a cluster needs 3 or 5"),
        }
    }

    /// `seen` has the earlier entries that may have only one value.
    fn add(
        &mut self,
        index: usize,
        words: &[String],
        seen: &mut BTreeMap<String, String>,
    ) -> Result {
        let dir = self.path.parent().unwrap_or(Path::new("")).to_owned();
        let Some((key, rest)) = words.split_first() else {
            return Ok(());
        };
        match (&*key.to_ascii_lowercase(), rest) {
            ("node", _) => self.nodes.push(Node::parse(index, rest)?),
            ("gateway", _) => self.gateways.push(Gateway::parse(&dir, rest)?),
            (key @ ("state" | "settings" | "ssh_config" | "tls"), [value]) => {
                match seen.insert(key.to_owned(), value.clone()) {
                    None => self.set(key, value, &dir)?,
                    Some(earlier) if earlier == *value => {}
                    Some(_) => bail!("an earlier line sets {key} too"),
                }
            }
            _ => bail!(
                "expected node, gateway, or state, settings, ssh_config or tls with one value; put a path that has \
                 spaces in \"quotes\""
            ),
        }
        Ok(())
    }

    fn set(&mut self, key: &str, value: &str, dir: &Path) -> Result {
        let path = dir.join(value);
        redact::watch_path(&path, key);
        match (key, &*value.to_ascii_lowercase()) {
            ("tls", switch @ ("on" | "off")) => self.is_cleartext = switch == "off",
            ("tls", _) => bail!("expected on or off"),
            (_, "") => bail!("the path is empty; set it or remove the line"),
            _ if value.starts_with(['~', '$']) => {
                bail!("~ and variables are not expanded; write the full path")
            }
            ("state", _) => self.state_dir = path.components().collect(),
            ("settings", _) => self.settings = read_settings(&path)?,
            _ => self.ssh_config = Some(read(&path).and(Ok(path))?),
        }
        Ok(())
    }

    fn check_conflicts(&self) -> Result {
        let dialed = (self.nodes.iter()).flat_map(|node| [&node.client, &node.peer]);
        let is_local = |node: &Node| {
            node.login
                .host
                .parse()
                .is_ok_and(|host: Host| host.is_loopback())
        };
        if let Some(address) = repeated(dialed.clone(), |address| *address) {
            bail!("{address} is listed twice");
        } else if let Some(address) = dialed.clone().find(|at| at.host.is_loopback())
            && !self.nodes.iter().all(is_local)
        {
            bail!(
                "other hosts cannot reach {address}; set client= and peer= to the node's own address"
            );
        }
        let nodes = repeated(self.nodes.iter().map(|node| &node.login), |login| {
            login.server()
        });
        let gateways = repeated(self.gateways.iter().map(|own| &own.login), |login| {
            login.server()
        });
        if let Some((login, kind)) = nodes.zip(Some("node")).or(gateways.zip(Some("gateway"))) {
            let host = &login.host;
            bail!("{host} is listed twice; only one {kind} per host is allowed");
        }
        for node in &self.nodes {
            let (host, ports) = (&node.login.host, node.listeners());
            let beside = (self.gateways.iter()).filter(|own| own.login.is_at(&node.login));
            for (_, Address { port, .. }) in beside.flat_map(Gateway::listeners) {
                if ports.iter().any(|(_, own)| own.port == *port) {
                    bail!("the node and the gateway on {host} both use port {port}");
                }
            }
        }
        Ok(())
    }

    /// The inventory with `entry`, the end of a `node` line, in `slot`. Omitted options are kept.
    pub fn with_node(&self, slot: usize, entry: &str) -> Result<Self> {
        let (old, (entry, _)) = (&self.nodes[slot], words::split(entry)?);
        let given = Node::parse(old.line, &entry)?;
        // No valid word of a node's line needs quotes.
        let mut words = vec![given.login.host.clone()];
        words.extend_from_slice(&given.options);
        for option in &old.options {
            let name = option.split_inclusive('=').next().unwrap_or_default();
            if !given.options.iter().any(|word| word.starts_with(name)) {
                words.push(old.carry_over(option, &given)?);
            }
        }
        let mut lines = Vec::from_iter(self.text.split('\n').map(str::to_owned));
        let (_, end) = words::split(&lines[old.line])?;
        lines[old.line].replace_range(..end, &format!("node {}", words.join(" ")));
        let mut new = self.clone();
        (new.text, new.nodes[slot]) = (lines.join("\n"), Node::parse(old.line, &words)?);
        new.check_conflicts().and(Ok(new))
    }

    /// The slot's line.
    pub fn entry(&self, slot: usize) -> &str {
        let line = self.text.lines().nth(self.nodes[slot].line);
        line.unwrap_or_default()
    }

    /// Whether the nodes' certificates are from the cluster's CA, instead of the operator's or none.
    pub fn uses_cluster_ca(&self) -> bool {
        let has = |key| self.settings.contains_key(key);
        !self.is_cleartext && !has("tls") && !has("peers")
    }

    /// Whether the client port and the peer port use TLS.
    pub fn tls(&self) -> [bool; 2] {
        ["tls", "peers"].map(|key| self.uses_cluster_ca() || self.settings.contains_key(key))
    }
}

impl Login {
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        Self::new(words.next()?, words.next()?, words.next()?).ok()
    }

    fn new(host: &str, port: &str, user: &str) -> Result<Self> {
        let (host, user) = (host.to_owned(), user.to_owned());
        match port.parse() {
            _ if !is_name(&host, "._:-") => bail!(
                "missing or invalid host; write one name or IP address, like node-1.example.com"
            ),
            _ if !is_name(&user, "._-") => bail!("invalid user name: {}", redact::value(&user)),
            Ok(port @ 1..) => Ok(Self { host, port, user }),
            _ => bail!("invalid port: {}", redact::value(port)),
        }
    }

    /// Whether both have the same ssh server, as far as the names show.
    pub fn is_at(&self, other: &Self) -> bool {
        self.server() == other.server()
    }

    fn server(&self) -> (String, u16) {
        (self.host.to_ascii_lowercase(), self.port)
    }
}

impl fmt::Display for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.host, self.port, self.user)
    }
}

impl Node {
    /// The ssh host in `entry`, the end of a `node` line.
    pub fn host_in(entry: &str) -> Result<String> {
        Ok(Self::parse(0, &words::split(entry)?.0)?.login.host)
    }

    fn parse(line: usize, words: &[String]) -> Result<Self> {
        let (login, options) = Options::parse(words, "data client peer admin")?;
        let data = options.one("data")?.unwrap_or("/var/lib/ticketing");
        let parts = Vec::from_iter(data.split('/').filter(|part| !part.is_empty()));
        // The path is inserted into the unit and the config without escaping.
        let is_plain = |part: &&str| consists_of(part, "._-") && !matches!(*part, "." | "..");
        if !data.starts_with('/') || parts.is_empty() || !parts.iter().all(is_plain) {
            let allowed = "letters, digits, dots, dashes and underscores";
            bail!(
                "data={}: expected an absolute path of {allowed}",
                redact::value(data)
            );
        } else if (FORBIDDEN_DATA.split(' ')).any(|dir| Path::new(data).starts_with(dir)) {
            let remedy = "use /var/lib/ticketing or /srv/...";
            bail!("data={data}: not allowed by the service's sandbox; {remedy}");
        }
        let dialed = |name, port| match options.one(name)? {
            Some(text) => Address::dialable(text),
            None => Host::dialable(&login.host).map(|host| host.with_port(port)),
        };
        Ok(Self {
            data: format!("/{}", parts.join("/")),
            client: dialed("client", 5225)?,
            peer: dialed("peer", 6225)?,
            admin: listener(options.one("admin")?.unwrap_or("127.0.0.1:7225"))?,
            login,
            line,
            options: options.words(),
        })
    }

    /// Adapts one of this node's options to the host of its replacement.
    fn carry_over(&self, option: &str, new: &Self) -> Result<String> {
        let mut listeners = self.listeners().into_iter();
        let Some((kind, address)) = listeners.find(|(kind, _)| option.starts_with(kind)) else {
            return Ok(option.to_owned());
        };
        let host = match &address.host {
            host if host.is_loopback() || host.is_wildcard() => host.clone(),
            host if self.login.host == new.login.host => host.clone(),
            host if self.login.host.parse().as_ref() == Ok(host) => new.login.host.parse()?,
            _ if kind == "admin" => new.peer.host.clone(),
            _ => bail!("the old line has {option}; add the new host's {kind}="),
        };
        Ok(format!("{kind}={}", host.with_port(address.port)))
    }

    pub fn listeners(&self) -> Vec<Listener<'_>> {
        let (client, peer, admin) = (&self.client, &self.peer, &self.admin);
        vec![("client", client), ("peer", peer), ("admin", admin)]
    }
}

impl Gateway {
    fn parse(dir: &Path, words: &[String]) -> Result<Self> {
        let names = format!("listen rooms credential prefix template {GATEWAY_FLAGS}");
        let (login, options) = Options::parse(words, &names)?;
        let listen = listener(options.one("listen")?.unwrap_or("127.0.0.1:8225"))?;
        let rooms = options.one("rooms")?.unwrap_or("127.0.0.1:8226");
        let rooms = (!rooms.eq_ignore_ascii_case("off"))
            .then(|| listener(rooms))
            .transpose()?;
        let credential = options.one("credential")?.unwrap_or_default().to_owned();
        if rooms.iter().any(|rooms| rooms.port == listen.port) {
            bail!("listen= and rooms= need different ports");
        } else if !is_name(&credential, "_-") {
            bail!("a gateway needs a credential, as in credential=shop prefix=shop/");
        }
        let mut flags = Vec::new();
        for name in GATEWAY_FLAGS.split(' ') {
            for value in options.all(name) {
                let value = match name {
                    "trusted-proxy" => values::split(value)?.join(","),
                    _ => value.to_owned(),
                };
                // The flag is inserted into the unit without escaping.
                if !consists_of(&value, "./:,") {
                    bail!(
                        "invalid value: {name}={}; use only letters, digits and . / : ,",
                        redact::value(&value)
                    );
                }
                flags.push(format!("--{name}={value}"));
            }
        }
        let template = options.one("template")?.map(|file| dir.join(file));
        template
            .iter()
            .for_each(|path| redact::watch_path(path, "template="));
        Ok(Self {
            login,
            listen,
            rooms,
            credential,
            prefixes: Result::from_iter(options.all("prefix").map(prefix))?,
            template: template.as_deref().map(read).transpose()?,
            flags,
        })
    }

    pub fn listeners(&self) -> Vec<Listener<'_>> {
        let mut listeners = vec![("listen", &self.listen)];
        listeners.extend(self.rooms.iter().map(|rooms| ("rooms", rooms)));
        listeners
    }

    /// Its subdirectory of the state directory.
    pub fn dir(&self) -> String {
        match self.login.port {
            22 => format!("gateway-{}", self.login.host),
            port => format!("gateway-{}-{port}", self.login.host),
        }
    }
}

/// The first item whose key is that of an earlier one.
fn repeated<T, K: Ord>(mut all: impl Iterator<Item = T>, key: impl Fn(&T) -> K) -> Option<T> {
    let mut seen = BTreeSet::new();
    all.find(|item| !seen.insert(key(item)))
}

/// Whether `text` has at least one character, and only ASCII letters, digits and `others`.
pub(crate) fn consists_of(text: &str, others: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

/// A leading dash would make the name an option of a command.
fn is_name(text: &str, others: &str) -> bool {
    consists_of(text, others) && !text.starts_with('-')
}

fn listener(text: &str) -> Result<Address> {
    match text.parse()? {
        Address { port: 0, .. } => bail!("{text} needs a fixed port, not 0"),
        address => Ok(address),
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    file::read(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("cannot read the file {}: {error}", path.display())
}

fn read_settings(path: &Path) -> Result<Table> {
    let text = file::read_text(path).map_err(|error| unreadable(path, &error))?;
    let settings = ticketing_input::toml::parse(&text).map_err(|error| {
        let SyntaxError { line, reason } = error;
        format!("{}, line {line}: invalid TOML: {reason}", path.display())
    })?;
    match NodeConfig::reserved_key(&settings) {
        Some(key) => bail!("remove {key} from the file; make deploy sets it for each node"),
        None => Ok(settings),
    }
}

/// Parses the value of `prefix=`.
fn prefix(text: &str) -> Result<String> {
    match validate_key(text.as_bytes()) {
        _ if text.contains(',') => {
            bail!("a comma does not separate prefixes; repeat prefix= for each")
        }
        Ok(_) => Ok(text.to_owned()),
        Err(error) => bail!("no key can start with {:?}: {error}", redact::value(text)),
    }
}
