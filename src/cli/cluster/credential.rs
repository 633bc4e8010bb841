//! `ticketing credential`

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ticketing_args::values::number;
use ticketing_client::ConfigFile;
use ticketing_core::address::Address;
use ticketing_node::config::{Config, CredentialEntry, CredentialsFile};
use ticketing_node::limits::{CONNECTIONS, CREDENTIAL_ACQUIRES, CREDENTIAL_LOCKS};
use ticketing_node::security::files;

use super::file::ClusterFile;
use super::node_dir::{CONFIG_FILE, lock, write_file};
use super::{client_dir, new_token};
use crate::cli::{Failure, node_config};

pub(super) const CREDENTIALS_FILE: &str = "credentials.toml";
/// The plain token's client config in a cluster's directory. It has the addresses and the CA.
const CLIENT_TEMPLATE: &str = "client/client.toml";

/// Manage named client credentials.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum Command {
    Add(Add),
}

/// Create a credential that may use only some keys, and a `client-NAME` directory for its clients.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Add {
    /// The name shown in lock listings and metrics.
    #[arg(value_name = "NAME")]
    name: String,
    /// Allow the keys that start with this text, such as `shop/`. May be repeated.
    #[arg(long, value_name = "TEXT", required = true)]
    prefix: Vec<String>,
    /// The most connections to each node [default: 4096, or half of the node's limit if lower].
    #[arg(long, value_name = "N", value_parser = number(CONNECTIONS))]
    connections: Option<u32>,
    /// The most acquires that may be outstanding at once [default: 65536, or likewise].
    #[arg(long, value_name = "N", value_parser = number(CREDENTIAL_ACQUIRES))]
    acquires: Option<u32>,
    /// The most locks that may be held at once [default: 1048576, or likewise].
    #[arg(long, value_name = "N", value_parser = number(CREDENTIAL_LOCKS))]
    locks: Option<u32>,
    /// The directory created by `cluster init` or `make deploy`.
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    dir: Option<PathBuf>,
    /// A config file: a single node's ticketing.toml.
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    config: Option<PathBuf>,
    /// The address at which clients reach the single node [default: its listen address].
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "dir", value_parser = Address::dialable)]
    connect: Option<Address>,
    /// The CA certificate for the clients, if the single node uses TLS.
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    tls_ca: Option<PathBuf>,
}

/// The new contents of a file.
struct Change {
    path: PathBuf,
    bytes: Vec<u8>,
    mode: u32,
}

pub(in crate::cli) fn run(Command::Add(args): &Command) -> Result<(), Failure> {
    let root = args
        .dir
        .as_deref()
        .or(args.config.as_deref().map(parent))
        .expect("a required flag");
    let _locked = lock(root)?;
    let (configs, client) = match &args.config {
        Some(path) => (vec![path.clone()], args.single_client(path)?),
        None => (
            node_configs(root)?,
            ConfigFile::load(root.join(CLIENT_TEMPLATE)).map_err(Failure::failed)?,
        ),
    };
    let (token, mut changes) = (new_token()?, Vec::new());
    // Check every node before changing any.
    for config in &configs {
        changes.extend(args.changes(config, &token)?);
    }
    let dir = root.join(format!("client-{}", args.name));
    if dir.join("client.toml").exists() {
        return Err(Failure::bad_usage(format!(
            "{} is left from an earlier credential; delete it or choose another name",
            dir.display()
        )));
    }
    client_dir::make(&dir, &client, &token)?;
    changes.iter().try_for_each(Change::write)?;
    outln!(
        "created credential {}; give its clients a copy of {}",
        args.name,
        dir.display()
    );
    for change in &changes {
        outln!("wrote {}", change.path.display());
    }
    outln!("run `make deploy`, or put these files on their nodes and send each node SIGHUP");
    Ok(())
}

/// Gives the new node in `to` the named credentials and access restrictions of the node in `from`.
pub(super) fn inherit(from: &Path, to: &Path) -> Result<(), Failure> {
    inherit_restrictions(&settings(&from.join(CONFIG_FILE))?, to)?;
    let Some(path) = configured_file(&from.join(CONFIG_FILE))? else {
        return Ok(());
    };
    let mut file = CredentialsFile::load(&path).map_err(Failure::failed)?;
    for (name, entry) in &mut file.0 {
        let paths = [&mut entry.token_file]
            .into_iter()
            .chain(&mut entry.previous_token_file);
        for (token_file, suffix) in paths.zip(["token", "previous.token"]) {
            let copy = format!("credential-{name}.{suffix}");
            write_file(to, &copy, read(&parent(&path).join(&token_file))?, 0o600)?;
            *token_file = copy.into();
        }
    }
    write_file(
        to,
        CREDENTIALS_FILE,
        toml::to_string(&file).map_err(Failure::failed)?,
        0o644,
    )?;
    enable(&to.join(CONFIG_FILE))?.write()
}

/// Keeps the generated config in `to` from admitting callers that the `old` config refuses.
fn inherit_restrictions(old: &toml::Table, to: &Path) -> Result<(), Failure> {
    const REQUIRE_READ_TOKEN: &str = "require_read_token = true\n";
    let mut config = String::from_utf8(read(&to.join(CONFIG_FILE))?).map_err(Failure::failed)?;
    if old.contains_key("credentials_file") && !old.contains_key("client_token_file") {
        config = config.replace("client_token_file = \"client.token\"\n", "");
    }
    let is_required = old.get("require_read_token").and_then(|it| it.as_bool());
    if is_required == Some(true) && !config.contains(REQUIRE_READ_TOKEN) {
        config.insert_str(0, REQUIRE_READ_TOKEN);
    }
    write_file(to, CONFIG_FILE, config, 0o644)
}

impl Add {
    fn single_client(&self, path: &Path) -> Result<ConfigFile, Failure> {
        let config = Config::from_file(node_config(path)?).map_err(Failure::bad_usage)?;
        if config.cluster.is_some() {
            return Err(Failure::bad_usage(
                "every node of a cluster needs the credential; pass --dir instead of --config",
            ));
        }
        if config.tls.is_some() && self.tls_ca.is_none() {
            return Err(Failure::bad_usage("the node uses TLS; pass --tls-ca"));
        }
        let address = self.connect.as_ref().unwrap_or(&config.listen).to_string();
        Address::dialable(&address)
            .map_err(|it| Failure::bad_usage(format!("{it}; pass --connect")))?;
        Ok(ConfigFile {
            connect: vec![address],
            tls_ca: self.tls_ca.clone(),
            ..ConfigFile::default()
        })
    }

    /// The changes for one node, in an order that keeps its config valid.
    fn changes(&self, config: &Path, token: &[u8]) -> Result<Vec<Change>, Failure> {
        let (name, configured) = (&self.name, configured_file(config)?);
        let path = configured
            .clone()
            .unwrap_or_else(|| parent(config).join(CREDENTIALS_FILE));
        let (mut file, mut bytes) = match path.exists() {
            true => (
                CredentialsFile::load(&path).map_err(Failure::failed)?,
                read(&path)?,
            ),
            false => (
                CredentialsFile::default(),
                b"# Named client credentials. SIGHUP reloads them.\n".into(),
            ),
        };
        let entry = CredentialEntry {
            token_file: format!("credential-{name}.token").into(),
            previous_token_file: None,
            prefixes: self.prefix.clone(),
            connections: self.connections.map(i64::from),
            acquires: self.acquires.map(i64::from),
            locks: self.locks.map(i64::from),
        };
        let token_path = parent(&path).join(&entry.token_file);
        if file.0.insert(name.clone(), entry.clone()).is_some() {
            return Err(Failure::bad_usage(format!(
                "{} already has a credential {name:?}; edit it there",
                path.display()
            )));
        }
        if let Some(problem) = file.problems().first() {
            return Err(Failure::bad_usage(problem));
        }
        // Append, which keeps the operator's comments.
        let table = toml::to_string(&entry).map_err(Failure::failed)?;
        bytes.extend(format!("\n[{name}]\n{table}").bytes());
        let mut changes = Vec::new();
        // Git already ignores a cluster's directories.
        if self.config.is_some() {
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
                bytes,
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
        write_file(parent(&self.path), &name, &self.bytes, self.mode)
    }
}

fn node_configs(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let nodes = ClusterFile::load(root)?.nodes();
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

/// The path in a node config's `credentials_file`.
fn configured_file(config: &Path) -> Result<Option<PathBuf>, Failure> {
    Ok(settings(config)?
        .get("credentials_file")
        .and_then(|it| it.as_str())
        .map(|it| parent(config).join(it)))
}

fn settings(config: &Path) -> Result<toml::Table, Failure> {
    toml::from_slice(&read(config)?).map_err(|error| Failure::at(config, error.message()))
}

/// Adds `credentials_file` to a node config.
fn enable(config: &Path) -> Result<Change, Failure> {
    let line = format!("credentials_file = \"{CREDENTIALS_FILE}\"\n");
    let mode = fs::metadata(config).map_or(0o644, |it| it.mode() & 0o777);
    Ok(Change {
        path: config.into(),
        bytes: [line.into_bytes(), read(config)?].concat(),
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

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    files::read("file", path).map_err(Failure::failed)
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|it| !it.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}
