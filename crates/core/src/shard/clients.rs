//! The names, addresses and credentials of clients, for lock listings.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use hashbrown::HashTable;

use crate::auth::credentials::{Credential, Credentials, UNNAMED};
use crate::channels::inspect::ClientStatus;
use crate::locks::{ClientId, Command, Origin, Owner};

/// Current and recently departed clients. A lock outlives its holder's connection.
#[derive(Default)]
pub(super) struct Clients {
    known: BTreeMap<ClientId, Client>,
    /// One entry per closed connection, oldest first.
    departures: VecDeque<ClientId>,
}

#[derive(Default)]
struct Client {
    name: String,
    address: Option<String>,
    connections: u32,
    departures: u32,
}

impl Clients {
    pub fn connected(&mut self, id: ClientId, name: &str, address: Option<String>) {
        let client = self.known.entry(id).or_default();
        (client.name, client.address) = (name.to_owned(), address);
        client.connections += 1;
    }

    /// Records a closed connection, and forgets the oldest one beyond `kept`.
    pub fn disconnected(&mut self, id: ClientId, kept: usize) {
        if let Some(client) = self.known.get_mut(&id) {
            client.connections -= 1;
            client.departures += 1;
            self.departures.push_back(id);
        }
        if self.departures.len() > kept
            && let Some(oldest) = self.departures.pop_front()
            && let Some(client) = self.known.get_mut(&oldest)
        {
            client.departures -= 1;
            if client.connections == 0 && client.departures == 0 {
                self.known.remove(&oldest);
            }
        }
    }

    /// Looks up a client by its hexadecimal ID.
    pub fn status(&self, id: String) -> Option<ClientStatus> {
        let client = self
            .known
            .get(&ClientId(u128::from_str_radix(&id, 16).ok()?.to_be_bytes()))?;
        Some(ClientStatus {
            id,
            name: Some(client.name.clone()),
            address: client.address.clone(),
            connected: client.connections > 0,
            credential: None,
        })
    }
}

/// Finds the credentials of holders and waiters.
#[derive(Debug, Default)]
pub(super) struct Attribution {
    pub credentials: Arc<Credentials>,
    /// The token and credential ID of each current grant that this shard made to a named credential.
    /// The log does not identify a version 3 holder.
    grants: HashTable<(u64, u32)>,
}

impl Attribution {
    pub fn granted(&mut self, token: u64, origin: Origin) {
        let credential = credential_of(origin);
        if credential != UNNAMED {
            self.grants
                .insert_unique(spread(token), (token, credential), |it| spread(it.0));
        }
    }

    /// Forgets the grant that the command ends, if any.
    pub fn applied(&mut self, command: Command<'_>) {
        if let Command::Release { token, .. }
        | Command::Expire { token, .. }
        | Command::ReleaseSet { token, .. }
        | Command::ExpireSet { token, .. } = command
            && let Ok(entry) = self.grants.find_entry(spread(token), |it| it.0 == token)
        {
            entry.remove();
        }
    }

    pub fn reset(&mut self) {
        self.grants.clear();
    }

    pub fn holder(&self, token: u64, owner: Option<Owner>) -> Option<ClientStatus> {
        let grant = self.grants.find(spread(token), |it| it.0 == token);
        self.status(grant.map_or(UNNAMED, |it| it.1), owner)
    }

    pub fn waiter(&self, origin: Origin, owner: Option<Owner>) -> Option<ClientStatus> {
        self.status(credential_of(origin), owner)
    }

    /// The admin server adds the client's name, because it may be connected to another shard.
    fn status(&self, credential: u32, owner: Option<Owner>) -> Option<ClientStatus> {
        let id = owner.map_or(credential, |it| Credential::id_in(it.client));
        let credential = self.credentials.named().find(|it| it.id == id);
        (owner.is_some() || credential.is_some()).then(|| ClientStatus {
            id: owner.map(|it| it.client.to_string()).unwrap_or_default(),
            credential: credential.map(|it| it.name.clone()),
            ..ClientStatus::default()
        })
    }
}

fn credential_of(origin: Origin) -> u32 {
    match origin {
        Origin::Client { connection, .. } => connection.credential,
        _ => UNNAMED,
    }
}

/// Fibonacci hashing, which suffices because clients do not choose tokens.
fn spread(token: u64) -> u64 {
    token.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
