//! Settings that apply only in cluster mode.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use ticketing_core::address::Address;
use ticketing_core::auth::token::{AuthTokens, PEER_TOKEN_VARIABLE};
use ticketing_security::tls::PeerTls;

use super::{Config, Deleted, TokenFiles, in_range};

/// The supported numbers of voters.
pub const VOTERS: [usize; 2] = [3, 5];

/// Validated cluster settings.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// This node's position in the clients' address list.
    pub slot: u8,
    /// The address on which this node listens for peers.
    pub peer_listen: Address,
    /// The address at which peers reach this node.
    pub advertised: Address,
    /// The peer address of each slot.
    pub addresses: Vec<Address>,
    /// The secrets that authenticate peers.
    pub peer_tokens: AuthTokens,
    /// TLS between the nodes.
    pub peer_tls: Option<PeerTls>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FilePeers {
    listen: Address,
    addresses: Vec<Address>,
    token_file: Option<PathBuf>,
    previous_token_file: Option<PathBuf>,
    tls: Option<FilePeerTls>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FilePeerTls {
    certificate_file: PathBuf,
    key_file: PathBuf,
    authority_file: PathBuf,
    #[serde(default)]
    mutual: bool,
}

impl FilePeers {
    pub(super) fn checked(
        self,
        slot: Option<i64>,
        base: &Path,
        deleted: &mut Deleted,
        problems: &mut Vec<String>,
    ) -> Option<ClusterConfig> {
        let voters = self.addresses.len();
        if !VOTERS.contains(&voters) {
            problems.push(format!(
                "peers.addresses has {voters} addresses; a cluster needs 3 or 5, one per slot"
            ));
        }
        let Some(slot) = slot else {
            problems.push(
                "slot is missing; set it to this node's position in the clients' address list"
                    .into(),
            );
            return None;
        };
        let slot = in_range("slot", slot, &(0..=voters.saturating_sub(1)))
            .map_err(|it| problems.push(format!("{it}, as peers.addresses has {voters} addresses")))
            .unwrap_or(voters);
        let files = TokenFiles {
            current: self.token_file.map(|file| base.join(file)),
            previous: self.previous_token_file.map(|file| base.join(file)),
            is_revocable: false,
        };
        let peer_tokens = files.read(PEER_TOKEN_VARIABLE, deleted, problems);
        let peer_tls = self.tls.and_then(|tls| {
            let read = PeerTls::from_files(
                &base.join(tls.certificate_file),
                &base.join(tls.key_file),
                &base.join(tls.authority_file),
                tls.mutual,
            );
            read.map_err(|problem| problems.push(problem)).ok()
        });
        if peer_tokens.current.is_none() {
            problems.push(format!(
                "cluster mode requires a peer token; set {PEER_TOKEN_VARIABLE} or peers.token_file"
            ));
        }
        let advertised = advertised(&self.listen, self.addresses.get(slot)).clone();
        Some(ClusterConfig {
            slot: slot as u8,
            peer_tls: peer_tls.map(|tls| tls.dialed_as(&advertised.host)),
            advertised,
            peer_listen: self.listen,
            addresses: self.addresses,
            peer_tokens,
        })
    }
}

/// Chooses between the listen address and the one listed for this node's slot. Names win, because
/// they survive a change of IP address.
fn advertised<'a>(listen: &'a Address, listed: Option<&'a Address>) -> &'a Address {
    match listed {
        Some(listed) if listen.host.is_wildcard() => listed,
        Some(listed) if listen.numeric().is_some() && listed.numeric().is_none() => listed,
        _ => listen,
    }
}

impl ClusterConfig {
    /// The address that the cluster announces to clients for this node.
    #[must_use]
    pub fn client_address(&self, config: &Config) -> Address {
        match &config.advertise {
            Some(address) => address.clone(),
            None if config.listen.host.is_wildcard() => {
                self.advertised.host.with_port(config.listen.port)
            }
            None => config.listen.clone(),
        }
    }

    pub(super) fn check(&self, config: &Config, problems: &mut Vec<String>) {
        if let Some(Err(reason)) = config
            .advertise
            .as_ref()
            .map(|it| Address::dialable(&it.to_string()))
        {
            problems.push(format!("advertise: {reason}"));
        }
        let listen = &self.peer_listen;
        if listen.port == 0 || config.listen.port == 0 {
            problems.push(
                "listen and peers.listen need a fixed port in cluster mode, not 0".to_owned(),
            );
        }
        if config
            .admin
            .iter()
            .chain([&config.listen])
            .any(|other| other.overlaps(listen))
        {
            problems.push(format!(
                "peers.listen = {listen}: already used by listen or admin; choose another port"
            ));
        }
        if let Some(tls) = &self.peer_tls {
            problems.extend(tls.check_host(&self.advertised.host).err());
        }
        for (slot, address) in self.addresses.iter().enumerate() {
            if let Err(reason) = Address::dialable(&address.to_string()) {
                problems.push(format!("peers.addresses, slot {slot}: {reason}"));
            }
            if self.addresses[..slot].contains(address) {
                problems.push(format!(
                    "peers.addresses has {address} twice; each slot needs its own address"
                ));
            }
        }
    }
}
