//! The leader's statistics of a room.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

const WINDOW_S: u64 = 60;

/// The statistics that only the leader has. The figures per minute cover the last 60 s, or less after a leader
/// change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// Uncalled numbers that are present.
    pub waiting: u64,
    /// Uncalled numbers that are skipped until their next poll.
    pub absent: u64,
    /// Absent numbers that were evicted to free memory, since the last leader change.
    pub evicted: u64,
    /// Visitors that have collected their pass since the last leader change.
    pub entered: u64,
    /// The gateways that serve the room. Without one, no number is called.
    pub gateways: usize,
    pub called_per_min: u64,
    /// Visitors that collected their pass in the last minute.
    pub entered_per_min: u64,
    /// The mean time from joining to entering, for the visitors who entered in the last minute.
    pub wait_s: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct LastMinute(VecDeque<Second>);

#[derive(Debug, Default)]
pub(super) struct Second {
    at_s: u64,
    pub called: u64,
    pub entered: u64,
    pub waited_s: u64,
}

impl LastMinute {
    pub fn at(&mut self, now_ms: u64) -> &mut Second {
        let at_s = now_ms / 1_000;
        if self.0.front().is_none_or(|it| it.at_s != at_s) {
            self.0.truncate(WINDOW_S as usize - 1);
            self.0.push_front(Second {
                at_s,
                ..Second::default()
            });
        }
        &mut self.0[0]
    }

    /// Returns the figures of the last minute. The other fields are 0.
    pub fn activity(&self, now_ms: u64) -> Activity {
        let seconds = self
            .0
            .iter()
            .filter(|it| it.at_s + WINDOW_S > now_ms / 1_000);
        let sum = |of: fn(&Second) -> u64| seconds.clone().map(of).sum::<u64>();
        Activity {
            called_per_min: sum(|it| it.called),
            entered_per_min: sum(|it| it.entered),
            wait_s: sum(|it| it.waited_s).checked_div(sum(|it| it.entered)),
            ..Activity::default()
        }
    }
}
