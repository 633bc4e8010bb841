//! Upper bounds on the times at which grants committed, and thus on when their leases began
//! (`docs/adr/0022-leases-outlast-restarts.md`).

use std::collections::VecDeque;

use crate::locks::limits::{COMMIT_AGE_MS_MAX, COMMIT_MARKS_MAX, COMMIT_TIME_STEP_MS};

/// States that every entry with at most this token had committed by this time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitMark {
    /// The token of the last entry that the mark covers.
    pub token: u64,
    /// Negative for a time before the clock started.
    pub at_ms: i64,
}

impl CommitMark {
    fn step(self) -> i64 {
        self.at_ms.div_euclid(COMMIT_TIME_STEP_MS)
    }
}

/// Marks with rising tokens and times, at most one per [`COMMIT_TIME_STEP_MS`]. Dropping a mark
/// only makes leases end later, which is safe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitTimes(VecDeque<CommitMark>);

impl CommitTimes {
    /// The marks, oldest first.
    pub fn marks(&self) -> impl DoubleEndedIterator<Item = CommitMark> {
        self.0.iter().copied()
    }

    /// A time by which the entry with `token` had committed.
    pub fn of(&self, token: u64) -> Option<i64> {
        self.0.get(self.position(token)).map(|mark| mark.at_ms)
    }

    /// Adds a mark, and returns whether it improved a bound.
    pub fn insert(&mut self, mark: CommitMark) -> bool {
        let mut end = self.position(mark.token);
        match self.0.get(end) {
            Some(next) if next.step() <= mark.step() => return false,
            Some(next) if next.token == mark.token => end += 1,
            _ => {}
        }
        let start = self.0.partition_point(|known| known.step() < mark.step());
        self.0.drain(start..end);
        self.0.insert(start, mark);
        // Of the marks that are too old for any lease to outlast, the newest suffices.
        let is_old =
            |known: &CommitMark| known.at_ms.saturating_add(COMMIT_AGE_MS_MAX) < mark.at_ms;
        while self.0.get(1).is_some_and(is_old) || self.0.len() > COMMIT_MARKS_MAX {
            self.0.pop_front();
        }
        true
    }

    /// Returns the bounds of the entries up to `token`, and nothing about later ones.
    #[must_use]
    pub fn up_to(&self, token: u64) -> Self {
        let earlier = self.marks().take(self.position(token));
        let last = self.of(token).map(|at_ms| CommitMark { token, at_ms });
        Self(earlier.chain(last).collect())
    }

    /// Moves the marks that `token` covers to `other`. Returns whether that improved a bound.
    pub fn move_up_to(&mut self, token: u64, other: &mut Self) -> bool {
        let partly = self.of(token).map(|at_ms| CommitMark { token, at_ms });
        let covered = self.0.partition_point(|mark| mark.token <= token);
        let marks = self.0.drain(..covered).chain(partly);
        marks.fold(false, |improved, mark| other.insert(mark) | improved)
    }

    /// Converts the times to a clock that is `ahead_ms` ahead.
    #[must_use]
    pub fn shifted(mut self, ahead_ms: i64) -> Self {
        self.0.iter_mut().for_each(|mark| mark.at_ms += ahead_ms);
        self
    }

    fn position(&self, token: u64) -> usize {
        self.0.partition_point(|mark| mark.token < token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(marks: &[(u64, i64)]) -> CommitTimes {
        let mut times = CommitTimes::default();
        for &(token, at_ms) in marks {
            times.insert(CommitMark { token, at_ms });
        }
        times
    }

    #[test]
    fn bounds_are_never_early_and_at_most_a_step_late() {
        let mut rng = fastrand::Rng::with_seed(1);
        for count in 1..200 {
            let marks: Vec<_> = (0..count)
                .map(|_| rng.u64(1..100))
                .collect::<Vec<_>>()
                .into_iter()
                .map(|token| (token, token as i64 * 100 + rng.i64(-5_000..-3_000)))
                .collect();
            let times = times(&marks);
            for token in 1..=100 {
                let covering = marks.iter().filter(|mark| mark.0 >= token);
                let exact = covering.map(|mark| mark.1).min();
                assert_eq!(times.of(token).is_some(), exact.is_some());
                let late_ms = times.of(token).zip(exact).map_or(0, |(a, b)| a - b);
                assert!((0..COMMIT_TIME_STEP_MS).contains(&late_ms));
            }
        }
    }

    #[test]
    fn stays_bounded_and_covers_the_longest_lease() {
        let marks: Vec<_> = (1..10_000).map(|n| (n, n as i64 * 100)).collect();
        let times = times(&marks);
        assert!(times.marks().count() <= COMMIT_MARKS_MAX);
        assert!(times.of(1) < Some(999_900 - COMMIT_AGE_MS_MAX));
    }

    #[test]
    fn splits_within_a_mark() {
        let mut all = times(&[(10, 1_000), (20, 2_000), (30, 3_000)]);
        let (expected, mut moved) = (times(&[(10, 1_000), (15, 2_000)]), CommitTimes::default());
        assert_eq!(all.up_to(15), expected);
        assert!(all.move_up_to(15, &mut moved));
        assert_eq!((moved, all), (expected, times(&[(20, 2_000), (30, 3_000)])));
    }
}
