//! Limits new numbers per client address, in bounded memory.

use std::collections::HashMap;
use std::mem;
use std::num::NonZeroU32;
use std::str::FromStr;

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use ticketing_core::auth::sources::Source;

use super::limits::ADDRESSES_REMEMBERED;

/// Joins per minute, all of which may come at once.
#[derive(Clone, Copy, Debug)]
pub struct JoinLimit(Option<NonZeroU32>);

/// Forgets the least recently seen addresses first, so an address that keeps trying stays limited.
/// governor's keyed limiter has no bound on its keys.
pub(super) struct JoinLimiter {
    limit: JoinLimit,
    recent: HashMap<Source, Allowance>,
    older: HashMap<Source, Allowance>,
}

struct Allowance {
    limiter: DefaultDirectRateLimiter,
    /// Joins that were allowed but got no number. They are used first.
    refunds: u32,
}

impl FromStr for JoinLimit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.strip_suffix("/min").and_then(|it| it.parse().ok()) {
            None if text != "off" => {
                Err("must be a rate of at least 1/min, such as 300/min, or `off`")
            }
            per_min => Ok(Self(per_min)),
        }
    }
}

impl JoinLimiter {
    pub fn new(limit: JoinLimit) -> Self {
        Self {
            limit,
            recent: HashMap::new(),
            older: HashMap::new(),
        }
    }

    pub fn try_take(&mut self, source: Source) -> bool {
        match self.allowance(source) {
            Some(it) if it.refunds == 0 => return it.limiter.check().is_ok(),
            Some(it) => it.refunds -= 1,
            None => {}
        }
        true
    }

    /// Undoes [`Self::try_take`].
    pub fn refund(&mut self, source: Source) {
        if let Some(it) = self.allowance(source) {
            it.refunds += 1;
        }
    }

    fn allowance(&mut self, source: Source) -> Option<&mut Allowance> {
        let quota = Quota::per_minute(self.limit.0?);
        if self.recent.len() == ADDRESSES_REMEMBERED {
            mem::swap(&mut self.recent, &mut self.older);
            self.recent.clear();
        }
        Some(self.recent.entry(source).or_insert_with(|| {
            self.older.remove(&source).unwrap_or_else(|| Allowance {
                limiter: RateLimiter::direct(quota),
                refunds: 0,
            })
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn a_crowd_neither_grows_the_table_nor_frees_a_limited_address() {
        let mut limiter = JoinLimiter::new("1/min".parse().unwrap());
        let source = |n: usize| Source::from(IpAddr::from((n as u32).to_be_bytes()));
        assert!(limiter.try_take(source(0)));
        limiter.refund(source(0));
        for n in 0..3 * ADDRESSES_REMEMBERED {
            assert!(limiter.try_take(source(n)));
            assert!(n % 1_000 != 0 || !limiter.try_take(source(0)));
            assert!(limiter.recent.len() + limiter.older.len() <= 2 * ADDRESSES_REMEMBERED);
        }
    }
}
