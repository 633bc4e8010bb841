//! The event log of a run, and its hash.

use super::events::Us;

/// Whether to print the event log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Compute only the hash.
    Nothing,
    /// Also print every line to stdout.
    Print,
}

/// Hashes events and optionally describes them as text.
///
/// The hash covers only numbers, never text or addresses, so it is the same in every build.
#[derive(Debug)]
pub struct EventLog {
    keep: Keep,
    hash: u64,
}

impl EventLog {
    pub fn new(keep: Keep) -> Self {
        Self { keep, hash: 0 }
    }

    pub fn record(&mut self, number: u64) {
        self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    /// Logs a line of text. `message` is evaluated only if it is printed.
    pub fn trace(&self, now_us: Us, message: impl FnOnce() -> String) {
        if self.keep == Keep::Print {
            println!(
                "{:4}.{:06} {}",
                now_us / 1_000_000,
                now_us % 1_000_000,
                message()
            );
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }
}
