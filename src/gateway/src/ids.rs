//! Acquires with an id (`docs/adr/0026-acquire-ids.md`).
//!
//! Every request is one attempt of a named acquire. The leader lets it replace the id's earlier attempts,
//! at whichever gateway they wait, so requests need no coordination here.

use std::collections::HashMap;
use std::time::Instant;

use ticketing_client::NamedAttempt;
use ticketing_client::limits::{NAMED_ATTEMPTS_MAX, WAIT_MAX};
use ticketing_client::sans_io::ClientId;
use ticketing_core::auth::token::AuthToken;

use super::limits::{ID_BYTES_MAX, IDS_REMEMBERED};
use super::problem::{Code, OTHER_TERMS, Problem};

/// A digest of the first key of each recent id. The cluster finds an id by its first key, so it notices
/// every change in a repeat but this one.
pub(super) struct RecentIds {
    /// The current and the previous generation.
    first_keys: [HashMap<ClientId, [u8; 8]>; 2],
    rotated_at: Instant,
}

pub(super) fn attempt(id: &str, number: u32) -> Result<NamedAttempt, Problem> {
    if !(1..=ID_BYTES_MAX).contains(&id.len()) || !id.bytes().all(|it| it.is_ascii_graphic()) {
        return Err(Code::Invalid.because(format_args!(
            "id: must be 1 to {ID_BYTES_MAX} characters of printable ASCII without spaces, such as a UUID"
        )));
    }
    if !(1..=NAMED_ATTEMPTS_MAX).contains(&number) {
        return Err(Code::Invalid.because(format!("attempt: must be 1 to {NAMED_ATTEMPTS_MAX}")));
    }
    let name = ClientId(digest(id));
    Ok(NamedAttempt { name, number })
}

impl RecentIds {
    pub(super) fn new() -> Self {
        Self {
            first_keys: Default::default(),
            rotated_at: Instant::now(),
        }
    }

    /// Returns whether the id is new. Fails if it had another first key.
    pub(super) fn insert(&mut self, name: ClientId, first_key: &str) -> Result<bool, Problem> {
        let first_key = digest(first_key);
        let known = self.first_keys.iter().find_map(|it| it.get(&name)).copied();
        if known.is_some_and(|it| it != first_key) {
            return Err(Code::Invalid.because(OTHER_TERMS));
        }
        if self.first_keys[0].len() == IDS_REMEMBERED || self.rotated_at.elapsed() > WAIT_MAX {
            self.first_keys.swap(0, 1);
            self.first_keys[0].clear();
            self.rotated_at = Instant::now();
        }
        self.first_keys[0].insert(name, first_key);
        Ok(known.is_none())
    }

    pub(super) fn remove(&mut self, name: ClientId) {
        for generation in &mut self.first_keys {
            generation.remove(&name);
        }
    }
}

fn digest<const N: usize>(text: &str) -> [u8; N] {
    let digest = AuthToken::none().derive(text.as_bytes());
    std::array::from_fn(|at| digest[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_ids_are_forgotten_at_the_limit() {
        let (mut ids, name) = (RecentIds::new(), |it| ClientId((it as u128).to_be_bytes()));
        ids.insert(name(0), "a").unwrap();
        for next in [IDS_REMEMBERED, 2 * IDS_REMEMBERED] {
            assert!(ids.insert(name(0), "b").is_err());
            ids.first_keys[0].extend((1..IDS_REMEMBERED).map(|it| (name(it), [0; 8])));
            ids.insert(name(next), "a").unwrap();
        }
        assert!(ids.insert(name(0), "b").unwrap());
    }
}
