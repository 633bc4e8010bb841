//! Client credentials: which tokens are accepted, and what each of them may use.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::token::{AuthToken, AuthTokens};
use crate::locks::{ClientId, Quota};
use crate::metrics::counters::Counter;

/// The [`Credential::id`] of the plain client token, which has no name and no restrictions.
pub const UNNAMED: u32 = 0;

/// The name of a credential that was made for gateways, or the start of that name before a hyphen.
///
/// The name is the only mark, so a node of any release accepts such a credential. Gateways can therefore switch to it
/// before an upgrade, and keep it through a rollback.
pub const GATEWAY_NAME: &str = "gateway";

/// The advice for a gateway that serves rooms with an application's token.
pub const GATEWAY_CREDENTIAL_REMEDY: &str = "create a credential with `ticketing credential add gateway-NAME`, \
    and restart the gateway with its client.toml; see docs/guide/securing.md#gateway-credentials";

/// Whether the credential with this name was made for gateways.
#[must_use]
pub fn is_gateway_name(name: &str) -> bool {
    name.split('-').next() == Some(GATEWAY_NAME)
}

/// The usual name of the gateway credential that goes with an application's. The plain client token's name is empty.
#[must_use]
pub fn gateway_name(application: &str) -> String {
    match application {
        "" => GATEWAY_NAME.to_owned(),
        _ => format!("{GATEWAY_NAME}-{application}"),
    }
}

/// The rights of the clients that know one of `tokens`. Limits apply to each node.
#[derive(Clone, Debug)]
pub struct Credential {
    /// A hash of the name, so it is the same on every node and after a restart.
    pub id: u32,
    pub name: String,
    pub tokens: AuthTokens,
    /// A key is allowed if it starts with any of these.
    pub prefixes: Vec<String>,
    pub connections_max: u32,
    /// Limits the acquires that await their final reply.
    pub acquires_max: u32,
    /// Limits the held locks. Each key of a key set counts.
    pub locks_max: u32,
    /// See [`Quota::is_default`].
    pub has_default_locks: bool,
    /// Those three limits as members compare them, before a default is lowered to fit the memory.
    pub nominal_limits: [u32; 3],
    pub usage: Arc<Usage>,
}

/// Shared by all shards, and kept across reloads. Requests are counted only for named credentials.
#[derive(Debug, Default)]
pub struct Usage {
    pub connections: Counter,
    pub outstanding_acquires: Counter,
    /// See [`Quota::holders`].
    pub locks_held: Arc<AtomicU64>,
    /// Acquires admitted since the credential was added.
    pub acquires: Counter,
    /// Requests for a key outside the prefixes.
    pub denied: Counter,
    /// Connections and acquires beyond the credential's limits.
    pub limited: Counter,
    /// Until when a gateway's rooms listener with this credential counts as connected, on the monotonic clock.
    pub serves_rooms_until_ms: AtomicU64,
}

impl Credential {
    /// A credential without restrictions. The plain client token has an empty `name`.
    #[must_use]
    pub fn new(name: &str, tokens: AuthTokens) -> Self {
        Self {
            id: Self::id_of(name),
            name: name.to_owned(),
            tokens,
            prefixes: vec![String::new()],
            connections_max: u32::MAX,
            acquires_max: u32::MAX,
            locks_max: u32::MAX,
            has_default_locks: false,
            nominal_limits: [u32::MAX; 3],
            usage: Arc::default(),
        }
    }

    /// The ID that a credential of this name has, or had before it was removed.
    #[must_use]
    pub fn id_of(name: &str) -> u32 {
        match name {
            "" => UNNAMED,
            _ => (xxh3_64(name.as_bytes()) as u32).max(UNNAMED + 1),
        }
    }

    #[must_use]
    pub fn quota(&self) -> Quota {
        Quota {
            holders: Arc::clone(&self.usage.locks_held),
            holders_max: self.locks_max.into(),
            is_default: self.has_default_locks,
        }
    }

    #[must_use]
    pub fn allows(&self, key: &[u8]) -> bool {
        self.prefixes
            .iter()
            .any(|it| key.starts_with(it.as_bytes()))
    }

    /// Whether its clients may serve waiting rooms, and so get their signing keys. On a node that needs no token, all
    /// clients may.
    #[must_use]
    pub fn may_serve_rooms(&self) -> bool {
        match self.id {
            UNNAMED => self.tokens.current.is_none(),
            _ => is_gateway_name(&self.name),
        }
    }

    /// Maps the ID from a Hello to one that starts with this credential's ID, so that the client
    /// cannot resume or cancel the acquires of another credential.
    #[must_use]
    pub fn scope(&self, client: ClientId) -> ClientId {
        let mut scoped = xxh3_128(&client.0).to_be_bytes();
        scoped[..4].copy_from_slice(&self.id.to_be_bytes());
        ClientId(scoped)
    }

    /// The credential ID in a result of [`Self::scope`].
    #[must_use]
    pub fn id_in(ClientId([a, b, c, d, ..]): ClientId) -> u32 {
        u32::from_be_bytes([a, b, c, d])
    }
}

/// All of a node's credentials. Their IDs and tokens are distinct.
#[derive(Clone, Debug, Default)]
pub struct Credentials(pub Vec<Arc<Credential>>);

impl Credentials {
    /// Every accepted token with its credential.
    pub fn tokens(&self) -> impl Iterator<Item = (&Arc<Credential>, &AuthToken)> {
        self.0
            .iter()
            .flat_map(|it| it.tokens.iter().map(move |token| (it, token)))
    }

    pub fn named(&self) -> impl Iterator<Item = &Arc<Credential>> {
        self.0.iter().filter(|it| it.id != UNNAMED)
    }

    /// Whether clients need no token.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.tokens().any(|(_, token)| token.is_none())
    }

    /// Takes over the usage of the `old` credentials that still exist.
    #[must_use]
    pub fn succeeding(mut self, old: &Self) -> Self {
        for new in &mut self.0 {
            if let Some(old) = old.0.iter().find(|old| old.name == new.name) {
                Arc::make_mut(new).usage = Arc::clone(&old.usage);
            }
        }
        self
    }
}

/// The credential that a connection has proved. Counts toward its connection limit until dropped.
#[derive(Debug)]
pub struct Login {
    credential: Arc<Credential>,
    token: AuthToken,
}

impl Login {
    /// `None` if the credential is at its connection limit.
    #[must_use]
    pub fn new(credential: &Arc<Credential>, token: &AuthToken) -> Option<Self> {
        let usage = &credential.usage;
        let fits = usage
            .connections
            .increment_below(credential.connections_max.into());
        usage.limited.add((!fits).into());
        fits.then(|| Self {
            credential: Arc::clone(credential),
            token: token.clone(),
        })
    }

    /// `None` for the plain client token.
    #[must_use]
    pub fn named(&self) -> Option<&Credential> {
        (self.credential.id != UNNAMED).then_some(&self.credential)
    }

    /// See [`Credential::may_serve_rooms`]. A reload never changes this for a connection that stays open.
    #[must_use]
    pub fn may_serve_rooms(&self) -> bool {
        self.credential.may_serve_rooms()
    }

    #[must_use]
    pub fn usage(&self) -> &Usage {
        &self.credential.usage
    }

    /// Adopts reloaded settings. Returns `false` if the connection must close: its token is gone, or
    /// it may be waiting for a key that is no longer allowed.
    pub fn renew(&mut self, all: &Credentials) -> bool {
        let old = &self.credential;
        let Some(new) = all.0.iter().find(|new| Arc::ptr_eq(&new.usage, &old.usage)) else {
            return false;
        };
        let keeps_keys =
            old.prefixes == new.prefixes || old.prefixes.iter().all(|it| new.allows(it.as_bytes()));
        self.credential = Arc::clone(new);
        keeps_keys && new.tokens.iter().any(|token| *token == self.token)
    }
}

impl Default for Login {
    /// A login without a token or restrictions.
    fn default() -> Self {
        let credential = Credential::new("", AuthTokens::one(AuthToken::none()));
        Self::new(&Arc::new(credential), &AuthToken::none()).expect("there is no connection limit")
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.credential.usage.connections.sub(1);
    }
}
