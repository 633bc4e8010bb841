//! The operator's inventory file, which `deploy/example.inventory` describes.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use serde::{Deserialize, Serialize};
use ticketing_console::redact;
use ticketing_core::address::{Address, Host};
use ticketing_node::config::NodeConfig;
use toml::Table;

use crate::{Result, bail};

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

/// The `NAME=VALUE` words after a line's host.
struct Options<'a>(&'a [&'a str]);

impl Inventory {
    /// Also reads the files that `text` names. The error lists every invalid line.
    pub fn parse(path: &Path, text: &str) -> Result<Self> {
        let mut inventory = Self {
            path: path.to_owned(),
            text: text.to_owned(),
            state_dir: path.with_added_extension("cluster"),
            ..Self::default()
        };
        let (mut errors, mut seen, file) = (Vec::new(), Vec::new(), path.display());
        for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            let words = Vec::from_iter(uncommented(line).split_whitespace());
            if let Err(error) = inventory.add(index, &words, &mut seen) {
                // The line is not quoted, because the file may be a token or a key.
                errors.push(format!("{file} line {}: invalid entry: {error}", index + 1));
            }
        }
        match (inventory.nodes.len(), inventory.check_conflicts()) {
            _ if !errors.is_empty() => Err(errors.join("\n")),
            (3 | 5, Ok(())) => Ok(inventory),
            (3 | 5, Err(error)) => bail!("{file}: {error}"),
            (count, _) => bail!("{file} lists {count} nodes; a cluster needs 3 or 5"),
        }
    }

    /// `seen` has the earlier entries that may occur only once.
    fn add<'a>(&mut self, index: usize, words: &[&'a str], seen: &mut Vec<[&'a str; 2]>) -> Result {
        let dir = self.path.parent().unwrap_or(Path::new("")).to_owned();
        match *words {
            [] => {}
            ["node", ref rest @ ..] => self.nodes.push(Node::parse(index, rest)?),
            ["gateway", ref rest @ ..] => self.gateways.push(Gateway::parse(&dir, rest)?),
            [key, value] if seen.iter().any(|old| old[0] == key && old[1] != value) => {
                bail!("an earlier line sets {key} too")
            }
            ["state" | "settings" | "ssh_config", path] if path.starts_with(['~', '$']) => {
                bail!("~ and variables are not expanded; write the full path")
            }
            [key @ ("state" | "settings" | "ssh_config" | "tls"), value] => {
                seen.push([key, value]);
                let path = dir.join(value);
                redact::watch_path(&path, key);
                match (key, value) {
                    ("state", _) => self.state_dir = path.components().collect(),
                    ("settings", _) => self.settings = read_settings(&path)?,
                    ("ssh_config", _) => self.ssh_config = Some(read(&path).and(Ok(path))?),
                    (_, "on" | "off") => self.is_cleartext = value == "off",
                    _ => bail!("expected on or off"),
                }
            }
            _ => bail!(
                "expected node, gateway, or state, settings, ssh_config or tls with one value"
            ),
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
        if let Some(address) = repeated(dialed.clone(), Address::eq) {
            bail!("{address} is listed twice");
        } else if let Some(address) = dialed.clone().find(|at| at.host.is_loopback())
            && !self.nodes.iter().all(is_local)
        {
            bail!(
                "other hosts cannot reach {address}; set client= and peer= to the node's own address"
            );
        }
        let nodes = repeated(self.nodes.iter().map(|node| &node.login), Login::is_at);
        let gateways = repeated(self.gateways.iter().map(|own| &own.login), Login::is_at);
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
        let (old, mut words) = (&self.nodes[slot], Vec::from_iter(entry.split_whitespace()));
        let (given, mut kept) = (Node::parse(old.line, &words)?, Vec::new());
        for option in &old.options {
            let name = option.split_inclusive('=').next().unwrap_or_default();
            if !words.iter().any(|word| word.starts_with(name)) {
                kept.push(old.carry_over(option, &given)?);
            }
        }
        words.extend(kept.iter().map(String::as_str));
        let mut lines = Vec::from_iter(self.text.split('\n').map(str::to_owned));
        let end = uncommented(&lines[old.line]).trim_end().len();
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
            _ if !is_name(&host, "._:-") => bail!("missing or invalid host"),
            _ if !is_name(&user, "._-") => bail!("invalid user name: {}", redact::value(&user)),
            Ok(port @ 1..) => Ok(Self { host, port, user }),
            _ => bail!("invalid port: {}", redact::value(port)),
        }
    }

    /// Whether both have the same ssh server, as far as the names show.
    pub fn is_at(&self, other: &Self) -> bool {
        self.host == other.host && self.port == other.port
    }
}

impl fmt::Display for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.host, self.port, self.user)
    }
}

impl Node {
    fn parse(line: usize, words: &[&str]) -> Result<Self> {
        let (login, options) = Options::parse(words, "data client peer admin")?;
        let data = options.one("data")?.unwrap_or("/var/lib/ticketing");
        // The path is inserted into the unit and the config without escaping.
        let is_plain = |part| consists_of(part, "._-") && !matches!(part, "." | "..");
        if !data.starts_with('/') || !data[1..].split('/').all(is_plain) {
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
            data: data.to_owned(),
            client: dialed("client", 5225)?,
            peer: dialed("peer", 6225)?,
            admin: listener(options.one("admin")?.unwrap_or("127.0.0.1:7225"))?,
            login,
            line,
            options: options.0.iter().map(ToString::to_string).collect(),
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
    fn parse(dir: &Path, words: &[&str]) -> Result<Self> {
        let names = format!("listen rooms credential prefix template {GATEWAY_FLAGS}");
        let (login, options) = Options::parse(words, &names)?;
        let listen = listener(options.one("listen")?.unwrap_or("127.0.0.1:8225"))?;
        let rooms = options.one("rooms")?.unwrap_or("127.0.0.1:8226");
        let rooms = (rooms != "off").then(|| listener(rooms)).transpose()?;
        let credential = options.one("credential")?.unwrap_or_default().to_owned();
        if rooms.iter().any(|rooms| rooms.port == listen.port) {
            bail!("listen= and rooms= need different ports");
        } else if !is_name(&credential, "_-") {
            bail!("a gateway needs a credential, as in credential=shop prefix=shop/");
        }
        let mut flags = Vec::new();
        for name in GATEWAY_FLAGS.split(' ') {
            for value in options.all(name) {
                // The flag is inserted into the unit without escaping.
                if !consists_of(value, "./:,") {
                    bail!("invalid value: {name}={}", redact::value(value));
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
            prefixes: options.all("prefix").map(str::to_owned).collect(),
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

impl<'a> Options<'a> {
    /// `words` start with the host. `names` lists the options other than those of the login.
    fn parse(words: &'a [&'a str], names: &str) -> Result<(Login, Self)> {
        let (host, options) = words.split_first().unwrap_or((&"", &[]));
        let is_known = |name| (names.split(' ').chain(["port", "user"])).any(|own| own == name);
        for word in options {
            match word.split_once('=').unwrap_or((word, "")) {
                (name, _) if !is_known(name) => bail!("unknown setting: {}", redact::value(name)),
                (_, "") => bail!("empty setting: {word}"),
                _ => {}
            }
        }
        let options = Self(options);
        let (port, user) = (options.one("port")?, options.one("user")?);
        let login = Login::new(host, port.unwrap_or("22"), user.unwrap_or("root"))?;
        Ok((login, options))
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let value = move |word: &&'a str| word.strip_prefix(name)?.strip_prefix('=');
        self.0.iter().filter_map(value)
    }

    fn one(&self, name: &str) -> Result<Option<&'a str>> {
        match self.all(name).count() {
            0 | 1 => Ok(self.all(name).next()),
            _ => bail!("{name}= is given twice"),
        }
    }
}

fn uncommented(line: &str) -> &str {
    line.split('#').next().unwrap_or_default()
}

/// The first item that is the same as an earlier one.
fn repeated<'a, T>(all: impl Iterator<Item = &'a T>, is_same: fn(&T, &T) -> bool) -> Option<&'a T> {
    let all = Vec::from_iter(all);
    let repeats = |&index: &usize| all[..index].iter().any(|old| is_same(old, all[index]));
    (0..all.len()).find(repeats).map(|index| all[index])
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
    fs::read(path).map_err(|error| format!("cannot read the file {}: {error}", path.display()))
}

fn read_settings(path: &Path) -> Result<Table> {
    let bytes = read(path)?;
    // The error's own text quotes the line.
    let settings = toml::from_slice(&bytes).map_err(|error| {
        let before = bytes.iter().take(error.span().map_or(0, |span| span.start));
        let line = before.filter(|&&byte| byte == b'\n').count() + 1;
        let message = redact::serde_message(error.message());
        format!("{}, line {line}: invalid TOML: {message}", path.display())
    })?;
    match NodeConfig::reserved_key(&settings) {
        Some(key) => bail!("remove {key} from the file; make deploy sets it for each node"),
        None => Ok(settings),
    }
}
