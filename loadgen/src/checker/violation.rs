//! Invariant violations.

use std::collections::BTreeMap;
use std::fmt;

/// Messages kept per kind of violation. Further violations are only counted.
pub const EXAMPLES_MAX: usize = 5;

/// An invariant violation. Keys are numbers: 7 stands for `PREFIX-7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A key had more holders than one of them allowed.
    Overlap {
        key: u32,
        /// The existing holder's token.
        first: u64,
        /// The new holder's token.
        second: u64,
    },
    /// Two grants had the same token.
    DuplicateToken { token: u64 },
    /// A token did not exceed that of an earlier grant.
    TokenRegression {
        token: u64,
        /// The earlier grant's token.
        previous: u64,
    },
    /// An acquire was granted ahead of an earlier waiter.
    OutOfOrder {
        key: u32,
        /// The token granted to the later acquire.
        token: u64,
        /// Time between the two acquires.
        later_ms: u64,
    },
    /// An acquire timed out although no client held any key.
    Deadlock {
        /// Its first key.
        key: u32,
    },
    /// A reply was late or missing.
    LateReply {
        key: u32,
        /// Time since the acquire was sent.
        elapsed_ms: u64,
        wait_ms: u64,
    },
    /// The server expired a lock while its lease was still valid.
    EarlyExpiry { key: u32, token: u64, left_ms: u64 },
    /// A valid request was rejected as invalid.
    Rejected { reason: String },
    /// A waiting visitor's number was replaced.
    LostNumber { old: u64, new: u64 },
    /// Two visitors got the same number.
    DuplicateNumber { number: u64 },
    /// A new number was below one that had been issued before the visitor arrived.
    NumberRegression { number: u64, previous: u64 },
    /// A visitor who kept polling was still waiting after a higher number had entered.
    Overtaken { number: u64, by: u64 },
    /// A visitor in the shop was sent back to the waiting room.
    LostPass { after_s: u64 },
    /// The shop served a visitor who had no pass.
    Bypass,
}

impl Violation {
    /// A short name for the kind of violation.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Overlap { .. } => "overlap",
            Self::Deadlock { .. } => "deadlock",
            Self::DuplicateToken { .. } => "duplicate token",
            Self::TokenRegression { .. } => "token regression",
            Self::OutOfOrder { .. } => "out of order",
            Self::LateReply { .. } => "late reply",
            Self::EarlyExpiry { .. } => "early expiry",
            Self::Rejected { .. } => "rejected",
            Self::LostNumber { .. } => "lost number",
            Self::DuplicateNumber { .. } => "duplicate number",
            Self::NumberRegression { .. } => "number regression",
            Self::Overtaken { .. } => "overtaken",
            Self::LostPass { .. } => "lost pass",
            Self::Bypass => "bypass",
        }
    }
}

impl std::error::Error for Violation {}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.kind())?;
        match self {
            Self::Overlap { key, first, second } => write!(
                f,
                "key {key} was granted with token {second} while token {first} still held it"
            ),
            Self::DuplicateToken { token } => write!(f, "token {token} was granted twice"),
            Self::TokenRegression { token, previous } => {
                write!(
                    f,
                    "fencing tokens must increase, but token {token} was granted after token \
                 {previous}"
                )
            }
            Self::OutOfOrder {
                key,
                token,
                later_ms,
            } => write!(
                f,
                "key {key} was granted (token {token}) ahead of a waiter that arrived {later_ms} \
                 ms earlier"
            ),
            Self::LateReply {
                key,
                elapsed_ms,
                wait_ms,
            } => write!(
                f,
                "an acquire of key {key} with a {wait_ms} ms timeout got no reply within \
                 {elapsed_ms} ms"
            ),
            Self::EarlyExpiry {
                key,
                token,
                left_ms,
            } => write!(
                f,
                "key {key} (token {token}) expired with {left_ms} ms of its lease left"
            ),
            Self::Deadlock { key } => {
                write!(f, "an acquire of key {key} timed out while no key was held")
            }
            Self::Rejected { reason } => write!(f, "a valid request failed: {reason}"),
            Self::LostNumber { old, new } => write!(
                f,
                "number {old} was replaced by {new}; was the room deleted, or is its session \
                 shorter than the time between two polls?"
            ),
            Self::DuplicateNumber { number } => write!(f, "two visitors got number {number}"),
            Self::NumberRegression { number, previous } => {
                write!(f, "number {number} was issued after number {previous}")
            }
            Self::Overtaken { number, by } => write!(
                f,
                "number {number} kept polling, but still waited after number {by} had entered"
            ),
            Self::LostPass { after_s } => write!(
                f,
                "a visitor had to wait again {after_s} s after entering; is the room's session \
                 long enough, and is every --page behind the same room?"
            ),
            Self::Bypass => f.write_str(
                "the shop served a visitor who had no pass; does the proxy drop the gateway's \
                 Set-Cookie header, or admit everybody when a gateway fails?",
            ),
        }
    }
}

/// Counts violations and keeps the first few messages of each kind.
#[derive(Clone, Debug, Default)]
pub struct Violations {
    counts: BTreeMap<&'static str, usize>,
    examples: Vec<String>,
}

impl Violations {
    pub fn add(&mut self, violation: &Violation) {
        let count = self.counts.entry(violation.kind()).or_default();
        *count += 1;
        if *count <= EXAMPLES_MAX {
            self.examples.push(violation.to_string());
        }
    }

    /// Adds the violations of a checker that looks for other kinds.
    #[must_use]
    pub fn with(mut self, other: Self) -> Self {
        self.counts.extend(other.counts);
        self.examples.extend(other.examples);
        self
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.counts.values().sum()
    }

    #[must_use]
    pub fn examples(&self) -> &[String] {
        &self.examples
    }
}
