//! Remembers how long each kind of disk operation has recently hung, for the keepalives. Some kinds, such as
//! reads for peers, occur only on a leader, so a former leader's history is the only evidence about them.

use crate::peers::wire::DiskWaits;
use crate::replica::DiskOpKind;

/// How long a wait is reported after it has ended.
const MEMORY_MS: u64 = 300_000;
const KINDS_MAX: usize = size_of::<DiskWaits>() / size_of::<u32>();
const _: () = assert!(DiskOpKind::ALL.len() <= KINDS_MAX);

#[derive(Debug, Default)]
pub(super) struct DiskHistory([Wait; KINDS_MAX]);

#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    longest_ms: u32,
    until_ms: u64,
}

impl DiskHistory {
    /// Call this repeatedly while an operation hangs.
    pub(super) fn record(&mut self, now_ms: u64, kind: DiskOpKind, waited_ms: u64) {
        let waited_ms = u32::try_from(waited_ms).unwrap_or(u32::MAX);
        let longest_ms = self.waits_ms(now_ms)[kind as usize].max(waited_ms);
        // A wait of at least half the remembered one renews it. Shorter waits let it expire.
        if waited_ms >= longest_ms / 2 {
            let until_ms = now_ms + MEMORY_MS;
            self.0[kind as usize] = Wait {
                longest_ms,
                until_ms,
            };
        }
    }

    pub(super) fn waits_ms(&self, now_ms: u64) -> DiskWaits {
        self.0.map(|wait| {
            if now_ms < wait.until_ms {
                wait.longest_ms
            } else {
                0
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_longest_wait_of_a_kind_until_the_disk_has_long_been_faster() {
        let mut history = DiskHistory::default();
        let mut record = |now_ms, waited_ms| {
            history.record(now_ms, DiskOpKind::Scrub, waited_ms);
            history.waits_ms(now_ms)[DiskOpKind::Scrub as usize]
        };
        assert_eq!(record(20_000, 9_000), 9_000);
        assert_eq!(record(30_000, 8_000), 9_000);
        assert_eq!(record(30_000 + MEMORY_MS - 1, 2_000), 9_000);
        assert_eq!(record(30_000 + MEMORY_MS, 2_000), 2_000);
        assert_eq!(
            history.waits_ms(30_000 + MEMORY_MS).iter().sum::<u32>(),
            2_000
        );
        assert_eq!(
            history.waits_ms(30_000 + 2 * MEMORY_MS),
            DiskWaits::default()
        );
    }
}
