//! `ticketing credential`

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ticketing_client::ConfigFile;
use ticketing_console::args::values::number;
use ticketing_core::address::Address;
use ticketing_core::auth::credentials::{Credential, gateway_name, is_gateway_name};
use ticketing_node::config::{Config, CredentialEntry, CredentialsFile};
use ticketing_node::limits::{
    CONNECTIONS, CREDENTIAL_ACQUIRES, CREDENTIAL_LOCKS, CREDENTIAL_NAME_BYTES,
};
use ticketing_protocol::redact;
use ticketing_security::files;
use toml_edit::{DocumentMut, Item, RawString, value};

use super::certificates::CA_FILE;
use super::node_dir::{CONFIG_FILE, lock, parent, read, read_document, read_table, write_file};
use super::{client_dir, new_token, origin};
use crate::{Failure, node_config};

pub(super) const CREDENTIALS_FILE: &str = "credentials.toml";
const CREDENTIALS_HEADER: &str = "# Named client credentials. SIGHUP reloads them.\n";
/// The plain token's client config in a cluster's directory. It has the addresses and the CA.
const CLIENT_TEMPLATE: &str = "client/client.toml";

/// Manage named client credentials.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Add(Add),
    Remove(Remove),
    Import(Import),
}

/// Create a credential that may use only some keys, and a `client-NAME` directory for its clients.
#[derive(Debug, clap::Args)]
pub(crate) struct Add {
    /// The name shown in lock listings and metrics. `gateway` or `gateway-NAME` makes a credential for gateways,
    /// which can serve waiting rooms and gets their signing keys.
    #[arg(value_name = "NAME")]
    name: String,
    /// Allow the keys that start with this text, such as `shop/`. May be repeated.
    #[arg(long, value_name = "TEXT", required = true, value_parser = prefix)]
    prefix: Vec<String>,
    /// The most connections to each node [default: 4096, or less on a small node].
    #[arg(long, value_name = "N", value_parser = number(CONNECTIONS))]
    connections: Option<u32>,
    /// The most acquires that may be outstanding at once [default: 65536, or likewise].
    #[arg(long, value_name = "N", value_parser = number(CREDENTIAL_ACQUIRES))]
    acquires: Option<u32>,
    /// The most locks that may be held at once [default: 1048576, or likewise].
    #[arg(long, value_name = "N", value_parser = number(CREDENTIAL_LOCKS))]
    locks: Option<u32>,
    #[command(flatten)]
    target: Target,
}

/// Revoke a credential, and delete its tokens and its `client-NAME` directory.
#[derive(Debug, clap::Args)]
pub(crate) struct Remove {
    /// The credential's name.
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    nodes: Nodes,
}

/// Create the credentials of another cluster, with the same names and rights but new tokens.
#[derive(Debug, clap::Args)]
pub(crate) struct Import {
    /// The credentials.toml in the directory of one of the other cluster's nodes.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    target: Target,
}

/// The nodes whose files a command changes.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Nodes {
    /// The directory created by `cluster init` or `make deploy`.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// A config file: a single node's ticketing.toml.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// The nodes that get a new credential, and how its clients reach them.
#[derive(Debug, clap::Args)]
struct Target {
    #[command(flatten)]
    nodes: Nodes,
    /// The address at which clients reach the single node [default: its listen address].
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "dir", value_parser = Address::dialable)]
    connect: Option<Address>,
    /// The CA certificate for the clients, if the single node uses TLS [default: ca.pem beside its config].
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    tls_ca: Option<PathBuf>,
}

/// The new contents of a file.
struct Change {
    path: PathBuf,
    bytes: Vec<u8>,
    mode: u32,
}

pub(crate) fn run(command: &Command) -> Result<(), Failure> {
    let nodes = match command {
        Command::Add(Add { target, .. }) | Command::Import(Import { target, .. }) => &target.nodes,
        Command::Remove(Remove { nodes, .. }) => nodes,
    };
    let _locked = lock(nodes.root())?;
    match command {
        Command::Add(args) => args.target.add(&args.name, args.entry()).map(drop),
        Command::Import(args) => import(args),
        Command::Remove(args) => remove(args),
    }?;
    outln!("run `make deploy`, or make the same changes on each node and send it SIGHUP");
    Ok(())
}

/// Gives a single node a gateway credential with the rights of `old`, and returns its token. The gateway connects as
/// `client` does.
pub(super) fn add_for_gateway(
    node_config: &Path,
    old: &Credential,
    client: &ConfigFile,
) -> Result<Vec<u8>, Failure> {
    let _locked = lock(parent(node_config))?;
    let listed = match configured_file(node_config)? {
        Some(path) => CredentialsFile::load(&path).map_err(Failure::failed)?,
        None => CredentialsFile::default(),
    };
    let entry = listed.0.get(&old.name).cloned();
    let target = Target {
        nodes: Nodes {
            dir: None,
            config: Some(node_config.to_owned()),
        },
        connect: client.connect.first().and_then(|at| at.parse().ok()),
        tls_ca: client.tls_ca.clone(),
    };
    let mut name = gateway_name(&old.name);
    name.truncate(CREDENTIAL_NAME_BYTES);
    target.add(&name, entry.unwrap_or_else(CredentialEntry::for_all_keys))
}

fn import(args: &Import) -> Result<(), Failure> {
    let file = CredentialsFile::load(&args.file).map_err(Failure::failed)?;
    if let Some(problem) = file.problems().first() {
        return Err(Failure::at(&args.file, problem));
    }
    let mut live = Vec::new();
    for (name, entry) in file.0 {
        let is_deleted = |it| files::is_deleted(&parent(&args.file).join(it));
        if entry.token_files().all(is_deleted) {
            ticketing_console::report(format_args!(
                "ticketing: warning: skipping {name}, which counts as revoked because {} is missing",
                entry.token_file.display()
            ));
        } else {
            // Check every credential before adding any, so that a failed import can be repeated.
            args.target.plan(&name, entry.clone(), &[])?;
            live.push((name, entry));
        }
    }
    if live.is_empty() {
        return Err(Failure::at(
            &args.file,
            "it has no credential to import; pass a credentials.toml that has its token files beside it",
        ));
    }
    live.into_iter()
        .try_for_each(|(name, entry)| args.target.add(&name, entry).map(drop))
}

fn remove(Remove { name, nodes }: &Remove) -> Result<(), Failure> {
    let (mut changes, mut tokens) = (Vec::new(), Vec::new());
    // Check every node before changing any.
    for config in nodes.configs()? {
        let Some(path) = configured_file(&config)?.filter(|it| !files::is_deleted(it)) else {
            continue;
        };
        let mut file = CredentialsFile::load(&path).map_err(Failure::failed)?;
        let Some(entry) = file.0.remove(name) else {
            continue;
        };
        let others = Vec::from_iter(file.0.values().flat_map(|it| it.token_files()));
        let own = entry.token_files().filter(|it| !others.contains(it));
        tokens.extend(own.map(|it| parent(&path).join(it)));
        let mut document = read_document(&path)?;
        remove_table(&mut document, name);
        changes.push(Change {
            path,
            bytes: document.to_string().into(),
            mode: 0o644,
        });
    }
    if changes.is_empty() {
        return Err(Failure::bad_usage(format!(
            "no node in {} has a credential {:?}; see {CREDENTIALS_FILE} for the names",
            nodes.root().display(),
            redact::value(name)
        )));
    }
    changes.iter().try_for_each(Change::write)?;
    for path in tokens.iter().filter(|it| !files::is_deleted(it)) {
        fs::remove_file(path).map_err(|error| Failure::at(path, error))?;
        outln!("deleted {}", path.display());
    }
    let dir = nodes.client_dir(name);
    if dir.join("client.toml").exists() {
        fs::remove_dir_all(&dir).map_err(|error| Failure::at(&dir, error))?;
    }
    outln!("removed credential {name}; its token works until the nodes reload");
    if is_gateway_name(name) {
        outln!("its holders can forge passes until you delete its rooms and create them again");
    } else if nodes.client_dir(&gateway_name(name)).exists() {
        outln!("the credential {} is still valid", gateway_name(name));
    }
    Ok(())
}

/// An unset shell variable must not grant every key.
fn prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("an empty prefix would allow every key; give one such as shop/"),
        _ if text.starts_with(['"', '\'', '\u{feff}']) => {
            Err("the prefix starts with a quote or a byte order mark; write it like shop/")
        }
        _ if text.contains(',') => Err(
            "a comma does not separate prefixes; repeat the flag, as in --prefix shop/ --prefix sale",
        ),
        _ => Ok(text.to_owned()),
    }
}

impl Add {
    fn entry(&self) -> CredentialEntry {
        CredentialEntry {
            token_file: PathBuf::new(),
            previous_token_file: None,
            prefixes: self.prefix.clone(),
            connections: self.connections.map(i64::from),
            acquires: self.acquires.map(i64::from),
            locks: self.locks.map(i64::from),
        }
    }
}

impl Target {
    /// Creates a credential with the rights of `entry`, and returns its new token.
    fn add(&self, name: &str, entry: CredentialEntry) -> Result<Vec<u8>, Failure> {
        let (token, dir) = (new_token()?, self.nodes.client_dir(name));
        let changes = self.plan(name, entry, &token)?;
        let client = match &self.nodes.config {
            Some(path) => self.single_client(path)?,
            None => ConfigFile::load(self.nodes.root().join(CLIENT_TEMPLATE))
                .map_err(Failure::failed)?,
        };
        client_dir::make(&dir, &client, &token)?;
        changes.iter().try_for_each(Change::write)?;
        let holders = match is_gateway_name(name) {
            true => "it gets the signing keys of waiting rooms, so give only gateways",
            false => "give its clients",
        };
        outln!(
            "created credential {name}; {holders} a copy of {}",
            dir.display()
        );
        Ok(token)
    }

    /// Checks that every node can take the credential, and changes none.
    fn plan(
        &self,
        name: &str,
        mut entry: CredentialEntry,
        token: &[u8],
    ) -> Result<Vec<Change>, Failure> {
        entry.token_file = format!("credential-{name}.token").into();
        entry.previous_token_file = None;
        let mut changes = Vec::new();
        for config in self.nodes.configs()? {
            changes.extend(self.changes(&config, name, &entry, token)?);
        }
        let dir = self.nodes.client_dir(name);
        if dir.join("client.toml").exists() {
            return Err(Failure::bad_usage(format!(
                "{} is left from an earlier credential; delete it or choose another name",
                dir.display()
            )));
        }
        Ok(changes)
    }

    fn single_client(&self, path: &Path) -> Result<ConfigFile, Failure> {
        let config = Config::from_file(path).map_err(Failure::bad_usage)?;
        if config.cluster.is_some() {
            return Err(Failure::bad_usage(
                "every node of a cluster needs the credential; pass --dir instead of --config",
            ));
        }
        let beside = parent(path).join(CA_FILE);
        let beside = (config.tls.is_some() && beside.exists()).then_some(beside);
        let tls_ca = self.tls_ca.clone().or(beside);
        if config.tls.is_some() && tls_ca.is_none() {
            return Err(Failure::bad_usage("the node uses TLS; pass --tls-ca"));
        }
        let address = self.connect.as_ref().unwrap_or(&config.listen).to_string();
        Address::dialable(&address)
            .map_err(|it| Failure::bad_usage(format!("{it}; pass --connect")))?;
        Ok(ConfigFile {
            connect: vec![address],
            tls_ca,
            ..ConfigFile::default()
        })
    }

    /// The changes for one node, in an order that keeps its config valid.
    fn changes(
        &self,
        config: &Path,
        name: &str,
        entry: &CredentialEntry,
        token: &[u8],
    ) -> Result<Vec<Change>, Failure> {
        let configured = configured_file(config)?;
        let path = configured
            .clone()
            .unwrap_or_else(|| parent(config).join(CREDENTIALS_FILE));
        let (mut file, mut document) = match path.exists() {
            true => (
                CredentialsFile::load(&path).map_err(Failure::failed)?,
                read_document(&path)?,
            ),
            false => (
                CredentialsFile::default(),
                CREDENTIALS_HEADER.parse().map_err(Failure::failed)?,
            ),
        };
        let token_path = parent(&path).join(&entry.token_file);
        if file.0.insert(name.to_owned(), entry.clone()).is_some() {
            return Err(Failure::bad_usage(format!(
                "{} already has a credential {name:?}; edit it there, or remove it first, which revokes its token \
                 and disconnects its clients",
                path.display()
            )));
        }
        if let Some(problem) = file.problems().first() {
            return Err(Failure::bad_usage(problem));
        }
        append(&mut document, name, entry)?;
        let mut changes = Vec::new();
        // Git already ignores a cluster's directories.
        if self.nodes.config.is_some() {
            changes.extend(ignore_tokens(parent(&path))?);
        }
        changes.extend([
            Change {
                path: token_path,
                bytes: token.into(),
                mode: 0o600,
            },
            Change {
                path,
                bytes: document.to_string().into(),
                mode: 0o644,
            },
        ]);
        if configured.is_none() {
            changes.push(enable(config)?);
        }
        Ok(changes)
    }
}

impl Change {
    fn write(&self) -> Result<(), Failure> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        write_file(parent(&self.path), &name, &self.bytes, self.mode)?;
        outln!("wrote {}", self.path.display());
        Ok(())
    }
}

impl Nodes {
    fn root(&self) -> &Path {
        let of_config = self.config.as_deref().map(parent);
        self.dir.as_deref().or(of_config).expect("a required flag")
    }

    fn client_dir(&self, name: &str) -> PathBuf {
        self.root().join(format!("client-{name}"))
    }

    fn configs(&self) -> Result<Vec<PathBuf>, Failure> {
        if let Some(path) = &self.config {
            return Ok(vec![node_config(path)?.to_owned()]);
        }
        let root = self.root();
        let nodes = origin::load_checked(root)?.nodes();
        let configs = nodes
            .iter()
            .map(|it| root.join(&it.dir_name).join(CONFIG_FILE));
        // The directory of a replaced node may have been deleted.
        Some(Vec::from_iter(configs.filter(|it| it.exists())))
            .filter(|it| !it.is_empty())
            .ok_or_else(|| {
                Failure::failed(format!(
                    "{} has no slot-K/{CONFIG_FILE}; restore the nodes' directories",
                    root.display()
                ))
            })
    }
}

/// The path in a node config's `credentials_file`.
fn configured_file(config: &Path) -> Result<Option<PathBuf>, Failure> {
    Ok(read_table(config)?
        .get("credentials_file")
        .and_then(|it| it.as_str())
        .map(|it| parent(config).join(it)))
}

/// Adds a credential's table at the end of a credentials file.
fn append(document: &mut DocumentMut, name: &str, entry: &CredentialEntry) -> Result<(), Failure> {
    let text = toml::to_string(entry).map_err(Failure::failed)?;
    let parsed: DocumentMut = text.parse().map_err(Failure::failed)?;
    let mut table = toml_edit::Table::from_iter(parsed.into_table());
    // The comments at the end of the file belong to the credential above them.
    let comments = document.trailing().as_str().unwrap_or_default();
    table.decor_mut().set_prefix(format!("{comments}\n"));
    document.set_trailing("");
    document[name] = table.into();
    Ok(())
}

/// Removes a credential's table and the comment right above it. Earlier comments belong to the file, or to the previous
/// credential.
fn remove_table(document: &mut DocumentMut, name: &str) {
    let prefix_of = |table: &toml_edit::Table| {
        let prefix = table.decor().prefix().and_then(RawString::as_str);
        prefix.unwrap_or_default().replace('\r', "")
    };
    let Some(Item::Table(removed)) = document.remove(name) else {
        return;
    };
    let prefix = prefix_of(&removed);
    let Some((kept, _)) = prefix.rsplit_once("\n\n") else {
        return;
    };
    let mut tables = document
        .iter_mut()
        .filter_map(|(_, item)| item.as_table_mut());
    if let Some(next) = tables.find(|table| table.position() > removed.position()) {
        let prefix = format!("{kept}\n{}", prefix_of(next));
        return next.decor_mut().set_prefix(prefix);
    }
    drop(tables);
    let trailing = document.trailing().as_str().unwrap_or_default();
    document.set_trailing(format!("{kept}\n{trailing}"));
}

/// Adds `credentials_file` to a node config.
fn enable(config: &Path) -> Result<Change, Failure> {
    let mut document = read_document(config)?;
    document["credentials_file"] = value(CREDENTIALS_FILE);
    let mode = fs::metadata(config).map_or(0o644, |it| it.mode() & 0o777);
    Ok(Change {
        path: config.into(),
        bytes: document.to_string().into(),
        mode,
    })
}

/// Adds the credentials' token files to the `.gitignore` in `dir`, unless it lists them.
fn ignore_tokens(dir: &Path) -> Result<Option<Change>, Failure> {
    const PATTERN: &str = "/credential-*.token";
    let path = dir.join(".gitignore");
    let mut bytes = match path.exists() {
        true => read(&path)?,
        false => Vec::new(),
    };
    if String::from_utf8_lossy(&bytes)
        .lines()
        .any(|it| it == PATTERN)
    {
        return Ok(None);
    }
    if bytes.last().is_some_and(|&it| it != b'\n') {
        bytes.push(b'\n');
    }
    bytes.extend(format!("{PATTERN}\n").bytes());
    Ok(Some(Change {
        path,
        bytes,
        mode: 0o644,
    }))
}
