//! Parses and validates the configuration, reporting all problems at once.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use ticketing_core::address::Address;
use ticketing_core::auth::credentials::{Credentials, UNNAMED};
use ticketing_core::auth::token::{AuthToken, AuthTokens, CLIENT_TOKEN_VARIABLE};
use ticketing_raftlog::Durability;
use ticketing_security::certificate::Expiry;
use ticketing_security::tls::{Acceptor, PeerTls};

mod admin;
mod cleartext;
mod cluster;
mod cores;
mod credentials;
mod data_dirs;
mod memory;
mod profile;
mod reference;
mod resources;
mod sections;
mod source;
mod tokens;
mod topology;
mod units;
mod writer;

pub use admin::{AdminAccess, AdminTokens};
pub use cluster::ClusterConfig;
use cluster::FilePeers;
pub use cores::{CoreChoice, PinnedExecutor, Placement};
pub use credentials::{CredentialEntry, CredentialsFile};
pub(crate) use data_dirs::DataDirs;
pub use memory::MemoryBudget;
pub use reference::reference;
use resources::shards;
use sections::Written;
pub use sections::{Limits, LogConfig, RaftConfig};
pub use source::Source;
pub use tokens::read_token;
use tokens::{Deleted, TokenFiles, token};
pub use writer::{NodeConfig, Origin};

/// A node's validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address for client connections.
    pub listen: Address,
    /// Overrides the address that a cluster announces to clients for this node.
    pub advertise: Option<Address>,
    pub data_dir: PathBuf,
    /// See [`DataDirs::unused`].
    pub(crate) unused_data_dir: Option<PathBuf>,
    pub shards: u16,
    /// When a log entry counts as persisted.
    pub durability: Durability,
    /// The address of the admin server, if enabled.
    pub admin: Option<Address>,
    /// The plain client token and the named credentials.
    pub credentials: Credentials,
    pub admin_tokens: AdminTokens,
    /// Whether the admin address requires TLS, with the certificate of `tls`.
    pub admin_tls: bool,
    /// Whether addresses other than loopback may be used without TLS.
    pub allow_cleartext: bool,
    /// TLS for client connections.
    pub tls: Option<Acceptor>,
    /// CPU pinning of the executors.
    pub cores: CoreChoice,
    /// As written. `memory` has the defaults that depend on the machine.
    pub limits: Limits,
    pub memory: MemoryBudget,
    pub log: LogConfig,
    /// Raft's timeouts. A single node uses only the disk timeout, to report a hung disk.
    pub raft: RaftConfig,
    /// The config file's path; `None` if configured by flags.
    pub source: Option<PathBuf>,
    /// The configured token files that do not exist.
    deleted: Deleted,
    /// `None` in single mode.
    pub cluster: Option<ClusterConfig>,
}

/// All validation errors of a configuration.
#[derive(Debug, PartialEq, Eq)]
pub struct Problems(Vec<String>);

impl Problems {
    /// Wraps a single error message.
    #[must_use]
    pub fn one(problem: impl Into<String>) -> Self {
        Self(vec![problem.into()])
    }

    /// Iterates over the error messages.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("; "))
    }
}

impl std::error::Error for Problems {}

/// Command-line settings for single mode.
#[derive(Clone, Debug)]
pub struct SingleFlags {
    /// The address for client connections.
    pub listen: Address,
    pub data_dir: PathBuf,
    /// Number of shards; `None` for the default.
    pub shards: Option<u16>,
    /// When a log entry counts as persisted.
    pub durability: Durability,
    /// The address of the admin server, if enabled.
    pub admin: Option<Address>,
    pub require_read_token: bool,
    pub allow_cleartext: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileConfig {
    mode: FileMode,
    listen: Address,
    advertise: Option<Address>,
    data_dir: PathBuf,
    shards: Option<i64>,
    #[serde(default)]
    durability: FileDurability,
    admin: Option<Address>,
    client_token_file: Option<PathBuf>,
    previous_client_token_file: Option<PathBuf>,
    credentials_file: Option<PathBuf>,
    #[serde(default)]
    cores: CoreChoice,
    tls: Option<FileTls>,
    #[serde(default)]
    limits: Written,
    #[serde(default)]
    log: Written,
    #[serde(default)]
    raft: Written,
    slot: Option<i64>,
    admin_token_file: Option<PathBuf>,
    read_token_file: Option<PathBuf>,
    #[serde(default)]
    require_read_token: bool,
    #[serde(default)]
    admin_tls: bool,
    #[serde(default)]
    allow_cleartext: bool,
    peers: Option<FilePeers>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileTls {
    certificate_file: PathBuf,
    key_file: PathBuf,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FileMode {
    Single,
    Cluster,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FileDurability {
    #[default]
    Sync,
    Memory,
}

impl Config {
    /// Builds a config from flags, with tokens from the environment.
    ///
    /// # Errors
    /// All validation problems.
    pub fn from_flags(flags: SingleFlags) -> Result<Self, Problems> {
        let (mut problems, mut deleted) = (Vec::new(), Deleted::default());
        let client_token = token(None, CLIENT_TOKEN_VARIABLE, &mut problems);
        let admin_tokens = AdminTokens::load([None, None], flags.require_read_token, &mut problems);
        let has_tls = false;
        let shards = shards(
            flags.shards.map(i64::from),
            &CoreChoice::default(),
            Limits::default(),
            has_tls,
            &mut problems,
        );
        let memory = MemoryBudget::new(Limits::default(), shards, has_tls);
        let config = Self {
            listen: flags.listen,
            advertise: None,
            data_dir: flags.data_dir,
            unused_data_dir: None,
            shards,
            durability: flags.durability,
            admin: flags.admin,
            credentials: credentials::read(
                Some(AuthTokens::one(client_token)),
                None,
                &memory,
                &mut deleted,
                &mut problems,
            ),
            admin_tokens,
            admin_tls: false,
            allow_cleartext: flags.allow_cleartext,
            tls: None,
            cores: CoreChoice::default(),
            limits: Limits::default(),
            memory,
            log: LogConfig::default(),
            raft: RaftConfig::default(),
            source: None,
            deleted,
            cluster: None,
        };
        config.check(problems)
    }

    /// Reads a config file. Relative paths are resolved against its directory.
    ///
    /// # Errors
    /// The first syntax error, or all validation problems.
    pub fn from_file(path: &Path) -> Result<Self, Problems> {
        Self::load(path, Deleted::default(), None)
    }

    /// Like [`Self::from_file`], but deleting any file of client, admin or read-only tokens revokes
    /// them. An error would keep them valid, along with every token that is revoked later. Credentials
    /// get their shares of the `running` limits, which a reload does not change.
    ///
    /// # Errors
    /// As [`Self::from_file`].
    pub fn for_reload(path: &Path, running: &Self) -> Result<Self, Problems> {
        Self::load(path, Deleted::for_reload(), Some(running.memory))
    }

    fn load(
        path: &Path,
        mut deleted: Deleted,
        memory: Option<MemoryBudget>,
    ) -> Result<Self, Problems> {
        let source = Source::read(path)?;
        source.check_tables()?;
        let parsed: FileConfig = source.parse()?;
        let base = path.parent().unwrap_or(Path::new("."));
        let data_dirs = DataDirs::of(&parsed, base);
        let mut problems = Vec::new();
        // Even a deleted or empty file keeps out clients without a token: revoking must admit no one.
        let is_open = parsed.client_token_file.is_none() && parsed.credentials_file.is_none();
        let token_files = TokenFiles {
            current: parsed.client_token_file.map(|file| base.join(file)),
            previous: parsed
                .previous_client_token_file
                .map(|file| base.join(file)),
            is_revocable: true,
        };
        let plain = token_files.read(CLIENT_TOKEN_VARIABLE, &mut deleted, &mut problems);
        let plain = (is_open || !plain.current.is_none()).then_some(plain);
        let mut required = |file: Option<PathBuf>| deleted.required(base.join(file?));
        let credentials_file = required(parsed.credentials_file);
        let admin_files = [parsed.admin_token_file, parsed.read_token_file].map(required);
        let admin_tokens = AdminTokens::load(admin_files, parsed.require_read_token, &mut problems);
        if parsed.admin_tls && parsed.tls.is_none() {
            problems.push("admin_tls uses the certificate in [tls]; add that section".to_owned());
        }
        let cluster = match (parsed.mode, parsed.peers) {
            (FileMode::Single, None) if parsed.slot.is_none() && parsed.advertise.is_none() => None,
            (FileMode::Single, _) => {
                problems.push(
                    "advertise, slot and [peers] require mode = \"cluster\"; set it or remove them"
                        .to_owned(),
                );
                None
            }
            (FileMode::Cluster, None) => {
                problems.push(
                    "cluster mode requires [peers] with listen, addresses and token_file; \
                     `ticketing cluster init` writes a complete config"
                        .to_owned(),
                );
                None
            }
            (FileMode::Cluster, Some(peers)) => {
                peers.checked(parsed.slot, base, &mut deleted, &mut problems)
            }
        };
        let limits = Limits::checked(parsed.limits, &source, &mut problems);
        let has_tls = parsed.tls.is_some();
        let shards = shards(parsed.shards, &parsed.cores, limits, has_tls, &mut problems);
        let memory = memory.unwrap_or_else(|| MemoryBudget::new(limits, shards, has_tls));
        let config = Self {
            listen: parsed.listen,
            advertise: parsed.advertise,
            data_dir: data_dirs.live,
            unused_data_dir: data_dirs.unused,
            shards,
            durability: match parsed.durability {
                FileDurability::Sync => Durability::Sync,
                FileDurability::Memory => Durability::Memory,
            },
            admin: parsed.admin,
            credentials: credentials::read(
                plain,
                credentials_file,
                &memory,
                &mut deleted,
                &mut problems,
            ),
            admin_tokens,
            admin_tls: parsed.admin_tls,
            allow_cleartext: parsed.allow_cleartext,
            tls: tls(parsed.tls, base, &mut problems),
            cores: parsed.cores,
            limits,
            memory,
            log: LogConfig::checked(parsed.log, &source, &mut problems),
            raft: RaftConfig::checked(parsed.raft, &source, &mut problems),
            source: Some(path.to_path_buf()),
            deleted,
            cluster,
        };
        config.check(problems)
    }

    /// Validates a reloaded config as if it had the listen addresses of the `running` config. A
    /// reload does not rebind sockets, so those addresses stay in use.
    ///
    /// # Errors
    /// All validation problems.
    pub fn at_addresses_of(mut self, running: &Self) -> Result<Self, Problems> {
        self.listen = running.listen.clone();
        self.admin = running.admin.clone();
        if let (Some(cluster), Some(running)) = (&mut self.cluster, &running.cluster) {
            cluster.peer_listen = running.peer_listen.clone();
            cluster.advertised = running.advertised.clone();
        }
        self.check(Vec::new())
    }

    /// When each of the configured certificates expires.
    #[must_use]
    pub fn certificates(&self) -> Vec<Expiry> {
        let peer = self.cluster.iter().flat_map(|cluster| &cluster.peer_tls);
        self.tls
            .iter()
            .map(Acceptor::expiry)
            .chain(peer.flat_map(PeerTls::expiries))
            .collect()
    }

    /// The number of executor threads: one per shard, plus the consensus thread.
    #[must_use]
    pub fn executors(&self) -> usize {
        usize::from(self.shards) + 1
    }

    fn check(self, mut problems: Vec<String>) -> Result<Self, Problems> {
        self.check_cleartext(&mut problems);
        if self.credentials.is_open() && !self.listen.host.is_loopback() {
            problems.push(format!(
                "listen = {}: a non-loopback address requires a client token; set \
                 {CLIENT_TOKEN_VARIABLE} or client_token_file, or listen on 127.0.0.1",
                self.listen
            ));
        }
        self.check_admin(&mut problems);
        if let Some(cluster) = &self.cluster {
            cluster.check(&self, &mut problems);
        }
        self.check_tokens(&mut problems);
        if let Err(problem) = self.cores.check(self.executors()) {
            problems.push(problem);
        }
        // Several settings may name the same file.
        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert(problem.clone()));
        if problems.is_empty() {
            Ok(self)
        } else {
            Err(Problems(problems))
        }
    }

    fn check_tokens(&self, problems: &mut Vec<String>) {
        let peer = self.cluster.as_ref().map(|c| &c.peer_tokens.current);
        let peers = self.cluster.iter().flat_map(|it| it.peer_tokens.iter());
        let others: Vec<_> = peers
            .chain([&self.admin_tokens.admin, &self.admin_tokens.read])
            .collect();
        credentials::check_distinct(&self.credentials, &others, problems);
        let plain = self.credentials.0.iter().find(|it| it.id == UNNAMED);
        let tokens = [
            plain.map(|it| &it.tokens.current),
            Some(&self.admin_tokens.admin),
            Some(&self.admin_tokens.read),
            peer,
        ];
        let tokens: Vec<&AuthToken> = tokens
            .into_iter()
            .flatten()
            .filter(|token| !token.is_none())
            .collect();
        if (1..tokens.len()).any(|at| tokens[..at].contains(&tokens[at])) {
            problems.push(
                "the client, peer, admin and read-only tokens must all differ, or a client could \
                 impersonate a node or an operator"
                    .to_owned(),
            );
        }
    }
}

/// Converts the `value` of the setting `name` to the type of its range.
fn in_range<T>(name: &str, value: i64, range: &RangeInclusive<T>) -> Result<T, String>
where
    T: TryFrom<i64> + PartialOrd + fmt::Display,
{
    let (start, end) = (range.start(), range.end());
    let converted = T::try_from(value).ok().filter(|it| range.contains(it));
    converted.ok_or_else(|| format!("{name} = {value}: must be {start} to {end}"))
}

fn tls(files: Option<FileTls>, base: &Path, problems: &mut Vec<String>) -> Option<Acceptor> {
    let files = files?;
    let read = Acceptor::from_files(
        &base.join(files.certificate_file),
        &base.join(files.key_file),
    );
    read.map_err(|problem| problems.push(problem)).ok()
}

#[cfg(test)]
mod tests;
