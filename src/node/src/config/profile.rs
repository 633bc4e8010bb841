//! The settings that the members of a cluster compare: those that a client or an operator would
//! notice after a leader change.
//!
//! The patterns below name every field, so a new one does not compile until it is compared or
//! exempted here. New settings in `[limits]` and `[raft]` are compared automatically.

use ticketing_core::auth::credentials::{Credential, UNNAMED};
use ticketing_core::auth::token::{AuthToken, AuthTokens};
use ticketing_core::limits::PEER_BODY_MAX;
use ticketing_core::peers::{Profile, Setting};
use ticketing_raftlog::ClusterId;

use super::{AdminTokens, ClusterConfig, Config};
use crate::limits::CREDENTIALS_MAX;

// A profile is sent in one frame, and a credential's settings take less than 1 KiB of it.
const _: () = assert!(CREDENTIALS_MAX * 1024 < PEER_BODY_MAX / 2);

impl Config {
    /// Describes this running config, with the tokens and credentials of `reloaded`.
    #[must_use]
    pub fn profile(&self, reloaded: &Self, cluster_id: ClusterId) -> Profile {
        let Self {
            durability,
            tls,
            limits,
            raft,
            memory,
            // Taken from `reloaded`.
            credentials: _,
            admin_tokens: _,
            cluster: _,
            // These depend on the host, and do not change how a leader treats clients.
            listen: _,
            advertise: _,
            data_dir: _,
            unused_data_dir: _,
            shards: _,
            cores: _,
            log: _,
            admin: _,
            admin_tls: _,
            allow_cleartext: _,
            source: _,
            deleted: _,
        } = self;
        let mut profile = Builder {
            profile: Profile {
                locks_capacity: Some(memory.locks_capacity()),
                numbers_capacity: Some(memory.room_numbers()),
                ..Profile::default()
            },
            cluster_id,
        };
        profile.value(Profile::VERSION, ticketing_console::version::get());
        profile.value("durability", format!("{durability:?}").to_lowercase());
        profile.value("tls", if tls.is_some() { "on" } else { "off" });
        for (name, value) in limits.values().into_iter().chain(raft.values()) {
            profile.value(name, value);
        }
        for (name, suffix, total) in memory.totals() {
            let settings = &mut profile.profile.settings;
            settings.remove(name);
            settings.insert(format!("{name}{suffix}"), total);
        }
        for credential in &reloaded.credentials.0 {
            profile.credential(credential);
        }
        let AdminTokens {
            admin,
            read,
            is_required: _,
        } = &reloaded.admin_tokens;
        profile.tokens("admin_token", &AuthTokens::one(admin.clone()));
        profile.tokens("read_token", &AuthTokens::one(read.clone()));
        if let Some(ClusterConfig {
            peer_tokens,
            // A wrong one makes the node unreachable at once.
            slot: _,
            peer_listen: _,
            advertised: _,
            addresses: _,
            peer_tls: _,
        }) = &reloaded.cluster
        {
            profile.tokens("peers.token", peer_tokens);
        }
        profile.profile
    }
}

struct Builder {
    profile: Profile,
    cluster_id: ClusterId,
}

impl Builder {
    fn credential(&mut self, credential: &Credential) {
        let Credential {
            id,
            name,
            tokens,
            prefixes,
            nominal_limits,
            connections_max: _,
            acquires_max: _,
            locks_max: _,
            has_default_locks: _,
            usage: _,
        } = credential;
        if *id == UNNAMED {
            return self.tokens("client_token", tokens);
        }
        let name = format!("credentials.{name}");
        self.value(&name, "present");
        self.tokens(&format!("{name}.token"), tokens);
        let digest = |prefix: &String| AuthToken::none().derive(prefix.as_bytes());
        self.set(&format!("{name}.prefixes"), prefixes.iter().map(digest));
        for (limit, value) in ["connections", "acquires", "locks"]
            .iter()
            .zip(nominal_limits)
        {
            self.value(&format!("{name}.{limit}"), value);
        }
    }

    /// Each token keys an HMAC of the cluster ID. The digest is useless as a token, and differs
    /// between clusters. Keying it with the peer token would make all tokens differ while that one
    /// is rotated.
    fn tokens(&mut self, name: &str, tokens: &AuthTokens) {
        let purpose = [&b"TCK/SETTINGS"[..], &self.cluster_id.0].concat();
        let digests = tokens.iter().map(|token| token.derive(&purpose));
        match tokens.current.is_none() {
            true => self.value(name, "empty"),
            false => self.set(name, digests),
        }
    }

    /// Adds a set, in which order and repetition do not matter.
    fn set(&mut self, name: &str, digests: impl Iterator<Item = [u8; 32]>) {
        let sorted = Vec::from_iter(std::collections::BTreeSet::from_iter(digests));
        let digest = hex::encode(AuthToken::none().derive(&sorted.concat()));
        self.profile
            .settings
            .insert(name.to_owned(), Setting::Digest(digest));
    }

    fn value(&mut self, name: &str, value: impl ToString) {
        self.profile
            .settings
            .insert(name.to_owned(), Setting::Value(value.to_string()));
    }
}
