//! The grants of this gateway that callers may still release, so that a drain can wait for them.
//!
//! A lock can end without this gateway's knowledge: at another gateway, by a Cancel, by a later attempt
//! or by an operator. So a drain checks the remaining ones with the leader.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Instant;

use ticketing_client::{Client, Released, TicketSet};
use ticketing_protocol::limits::KEY_MAX_BYTES;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::limits::{HOLDER_CHECK_INTERVAL, HOLDER_CHECKS_MAX, HOLDERS_MAX};

/// By fencing token.
#[derive(Default)]
pub(super) struct Holders(RefCell<BTreeMap<u64, Holder>>);

#[derive(Clone)]
struct Holder {
    first_key: String,
    is_set: bool,
    valid_until: Instant,
}

impl Holders {
    pub(super) fn add(&self, held: &TicketSet) {
        let mut keys = held.keys();
        let holder = Holder {
            first_key: keys.next().unwrap_or_default().to_owned(),
            is_set: keys.next().is_some(),
            valid_until: held.valid_until(),
        };
        self.insert(held.token(), holder);
    }

    pub(super) fn remove(&self, token: u64) {
        self.0.borrow_mut().remove(&token);
    }

    pub(super) fn is_empty(&self) -> bool {
        let now = Instant::now();
        self.0.borrow().values().all(|it| it.valid_until <= now)
    }

    /// Keeps forgetting the grants that have ended, and never completes.
    pub(super) async fn watch(&self, client: &Client) {
        let mut batch = 1;
        loop {
            self.forget_expired();
            // A check without a leader would be retried in the background, and delay the exit.
            if let Some(problem) = client.leader_problem() {
                if problem.is_refusal() {
                    // No holder can release through a gateway that the cluster refuses.
                    self.0.borrow_mut().clear();
                }
                sleep(HOLDER_CHECK_INTERVAL).await;
                continue;
            }
            let mut checks = JoinSet::new();
            for (&token, holder) in self.0.borrow().iter().rev().take(batch) {
                let (client, holder) = (client.clone(), holder.clone());
                checks.spawn_local(async move {
                    holder.has_ended(&client, token).await.then_some(token)
                });
            }
            let ended = Vec::from_iter(checks.join_all().await.into_iter().flatten());
            ended.iter().for_each(|&token| self.remove(token));
            // One holder is enough to keep the drain waiting, so the others need no check yet.
            if ended.len() == batch {
                batch = HOLDER_CHECKS_MAX;
            } else {
                batch = 1;
                sleep(HOLDER_CHECK_INTERVAL).await;
            }
        }
    }

    fn insert(&self, token: u64, holder: Holder) {
        if self.0.borrow().len() == HOLDERS_MAX {
            self.forget_expired();
            // Free half of the entries, so that this scan is rare.
            while self.0.borrow().len() > HOLDERS_MAX / 2 {
                self.0.borrow_mut().pop_first();
            }
        }
        self.0.borrow_mut().insert(token, holder);
    }

    fn forget_expired(&self) {
        let now = Instant::now();
        self.0.borrow_mut().retain(|_, it| it.valid_until > now);
    }
}

impl Holder {
    /// Sends a release whose keys overlap the grant's, but differ from them. It never has an effect, and
    /// fails unless the token has ended (`docs/reference/client-protocol.md`, "Key sets").
    async fn has_ended(&self, client: &Client, token: u64) -> bool {
        let key = &self.first_key;
        let outcome = match self.is_set {
            true => client.release(key, token).await,
            false => client.release_set(&[key, &sibling(key)], token).await,
        };
        matches!(
            outcome,
            Ok(Released::NotCurrent | Released::NotCurrentAfterRetry)
        )
    }
}

/// Another valid key, with the longest common prefix, so that the same credential may use it.
fn sibling(key: &str) -> String {
    let stem = &key[..key.floor_char_boundary(KEY_MAX_BYTES - 1)];
    let last = if key.ends_with('0') { '1' } else { '0' };
    format!("{stem}{last}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn holder(lease_s: u64) -> Holder {
        Holder {
            first_key: String::new(),
            is_set: false,
            valid_until: Instant::now() + Duration::from_secs(lease_s),
        }
    }

    #[test]
    fn an_expired_lease_does_not_count() {
        let holders = Holders::default();
        holders.insert(1, holder(0));
        holders.insert(2, holder(250));
        assert!(!holders.is_empty());
        holders.remove(2);
        assert!(holders.is_empty());
    }

    #[test]
    fn the_limit_evicts_expired_leases_and_then_the_oldest() {
        for (lease_s, keeps_oldest) in [(0, true), (250, false)] {
            let holders = Holders::default();
            holders.insert(0, holder(250));
            (1..=HOLDERS_MAX as u64).for_each(|token| holders.insert(token, holder(lease_s)));
            let kept = holders.0.borrow();
            assert!(kept.len() <= HOLDERS_MAX);
            assert_eq!(kept.contains_key(&0), keeps_oldest);
        }
    }

    #[test]
    fn a_sibling_is_another_valid_key() {
        for key in [
            "a".to_owned(),
            "0".repeat(128),
            "1".repeat(128),
            "é".repeat(64),
        ] {
            let sibling = sibling(&key);
            assert!(sibling != key && ticketing_protocol::validate_key(sibling.as_bytes()).is_ok());
        }
    }
}
