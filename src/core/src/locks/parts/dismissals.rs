//! The leader's memory of lasting dismissals. Forgetting one is harmless: the
//! next acquire gets the lock, finds no stock, and dismisses again. At the limit, the oldest is forgotten first.
//!
//! # Invariants
//! - Both maps have the same keys.
//! - They never have more than the limit.

use std::collections::BTreeMap;

use crate::bug;
use crate::locks::types::Reason;

#[derive(Default)]
pub struct Dismissals {
    by_key: BTreeMap<Box<[u8]>, Record>,
    /// The keys by [`Record::number`], so oldest first.
    by_age: BTreeMap<u64, Box<[u8]>>,
}

struct Record {
    number: u64,
    /// Until when new acquires are dismissed.
    until_ms: u64,
    reason: Reason,
}

impl Dismissals {
    /// Records a dismissal that lasts. It replaces an earlier one's reason, but does not shorten it.
    pub fn add(&mut self, limit: usize, now_ms: u64, key: &[u8], duration_ms: u16, reason: Reason) {
        let duration_ms = match u64::from(duration_ms) {
            _ if bug::DismissalNeverLasts.injected() => 0,
            ms if bug::DismissalOutlasts.injected() => 2 * ms,
            ms => ms,
        };
        let until_ms = self.remove(key).max(now_ms + duration_ms);
        if until_ms == now_ms {
            return;
        }
        if self.by_age.len() == limit
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_key.remove(&oldest);
        }
        let number = self.by_age.last_key_value().map_or(0, |it| it.0 + 1);
        self.by_age.insert(number, key.into());
        self.by_key.insert(
            key.into(),
            Record {
                number,
                until_ms,
                reason,
            },
        );
    }

    /// Returns when the key's dismissal would have ended, or 0.
    pub fn remove(&mut self, key: &[u8]) -> u64 {
        self.by_key.remove(key).map_or(0, |record| {
            self.by_age.remove(&record.number);
            record.until_ms
        })
    }

    /// The reason of the key's dismissal, while that lasts.
    pub fn reason(&self, now_ms: u64, key: &[u8]) -> Option<Reason> {
        let record = self.by_key.get(key)?;
        (now_ms < record.until_ms).then_some(record.reason)
    }
}

/// Invariants.
impl Dismissals {
    pub fn check_invariants(&self, limit: usize) {
        assert!(self.maps_have_the_same_keys());
        assert!(self.is_within(limit));
    }

    fn maps_have_the_same_keys(&self) -> bool {
        let mut records = self.by_key.iter();
        self.by_key.len() == self.by_age.len()
            && records.all(|(key, record)| self.by_age.get(&record.number) == Some(key))
    }

    fn is_within(&self, limit: usize) -> bool {
        self.by_key.len() <= limit
    }
}

#[test]
fn each_invariant_can_fail() {
    let add = |all: &mut Dismissals, key| all.add(2, 0, key, 9, Reason::new("sold out").unwrap());
    let violates = |invariant, corrupt: &dyn Fn(&mut Dismissals)| {
        let mut all = Dismissals::default();
        add(&mut all, b"a");
        crate::locks::assert_violates(all, |all| all.check_invariants(1), invariant, corrupt);
    };
    violates("maps_have_the_same_keys", &|all| all.by_age.clear());
    violates("is_within", &|all| add(all, b"b"));
}
