//! The names, addresses and credentials of clients, for lock listings.

use std::collections::{BTreeMap, VecDeque};

use crate::auth::credentials::Credentials;
use crate::channels::inspect::ClientStatus;
use crate::locks::{ClientId, Owner};

/// How many hexadecimal digits of its ID tell one gateway caller from another.
const CALLER_DIGITS: usize = 6;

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
            connected: Some(client.connections > 0),
            credential: None,
        })
    }
}

/// Describes a holder or a waiter. The admin server adds the client's name, because it may be connected
/// to another shard.
pub(super) fn describe(
    all: &Credentials,
    credential: u32,
    owner: Option<Owner>,
) -> Option<ClientStatus> {
    let credential = all.named().find(|it| it.id == credential);
    let id = owner.map(|it| it.client.to_string()).unwrap_or_default();
    let is_named = owner.is_some_and(Owner::is_named);
    (owner.is_some() || credential.is_some()).then(|| ClientStatus {
        credential: credential.map(|it| it.name.clone()),
        name: is_named.then(|| format!("gateway caller {}", &id[id.len() - CALLER_DIGITS..])),
        address: None,
        connected: (owner.is_some() && !is_named).then_some(false),
        id,
    })
}
