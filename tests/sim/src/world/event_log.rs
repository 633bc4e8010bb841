//! The event log of a run, and its hash.

use std::collections::VecDeque;

use super::events::Us;

/// How much of the event log to keep as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Keep no text, only the event log's hash.
    Nothing,
    /// Keep only this many of the most recent lines.
    Last(usize),
    /// Every line, printed to stdout immediately.
    Print,
}

/// Hashes events and optionally describes them as text.
///
/// The hash covers only numbers, never text or addresses, so it is the same in every build.
#[derive(Debug)]
pub struct EventLog {
    keep: Keep,
    lines: VecDeque<String>,
    hash: u64,
    events: u64,
}

impl EventLog {
    #[must_use]
    pub fn new(keep: Keep) -> Self {
        Self {
            keep,
            lines: VecDeque::new(),
            hash: 0xcbf2_9ce4_8422_2325,
            events: 0,
        }
    }

    /// Adds an event to the hash. By convention, the first number identifies the event type.
    pub fn record(&mut self, numbers: &[u64]) {
        self.events += 1;
        for &number in numbers {
            self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    }

    /// Logs a line of text. `message` is evaluated only if text is kept.
    pub fn trace(&mut self, now_us: Us, message: impl FnOnce() -> String) {
        let line = match self.keep {
            Keep::Nothing => return,
            Keep::Last(_) | Keep::Print => {
                let (s, us) = (now_us / 1_000_000, now_us % 1_000_000);
                format!("{s:4}.{us:06} {}", message())
            }
        };
        match self.keep {
            Keep::Last(max_lines) => {
                if self.lines.len() == max_lines {
                    self.lines.pop_front();
                }
                self.lines.push_back(line);
            }
            Keep::Print => println!("{line}"),
            Keep::Nothing => {}
        }
    }

    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.lines.iter().map(String::as_str)
    }

    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }
}

#[cfg(test)]
mod tests {
    use super::{EventLog, Keep};

    #[test]
    fn keeps_last_lines_without_changing_hash() {
        let trace = |keep| {
            let mut event_log = EventLog::new(keep);
            for number in 0..5 {
                event_log.record(&[number, 7]);
                event_log.trace(number, || format!("line {number}"));
            }
            event_log
        };
        let (quiet, traced) = (trace(Keep::Nothing), trace(Keep::Last(2)));
        assert_eq!((quiet.hash(), quiet.events()), (traced.hash(), 5));
        let lines: Vec<&str> = traced.lines().collect();
        assert!(lines.len() == 2 && lines[1].ends_with("line 4"));
        let mut other = EventLog::new(Keep::Nothing);
        other.record(&[7, 0]);
        assert_ne!(other.hash(), quiet.hash());
    }
}
