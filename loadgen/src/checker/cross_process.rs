//! Checks the histories of several loadgen processes against each other.
//!
//! Processes on one machine share a monotonic clock, so mutual exclusion and token order can be
//! checked between them. Across machines, only duplicate tokens can be detected.

use std::collections::HashMap;

use crate::checker::holders::Holders;
use crate::checker::{Violation, Violations};
use crate::history::Holding;

pub struct ProcessHistory {
    /// The kernel's boot ID. Histories with the same ID share a clock.
    pub boot_id: String,
    /// The key prefix. Histories with the same prefix share keys.
    pub prefix: String,
    /// The grants, in any order.
    pub holdings: Vec<Holding>,
}

/// A grant and the index of the process that received it.
#[derive(Clone, Copy)]
struct Entry<'a> {
    process: usize,
    holding: &'a Holding,
}

/// Finds violations that involve more than one process.
#[must_use]
pub fn check(histories: &[ProcessHistory]) -> Violations {
    let mut found = Violations::default();
    let mut by_machine: HashMap<&str, Vec<Entry<'_>>> = HashMap::new();
    for (process, it) in histories.iter().enumerate() {
        let holdings = it.holdings.iter().map(|holding| Entry { process, holding });
        by_machine.entry(&it.boot_id).or_default().extend(holdings);
    }
    for entries in by_machine.values_mut() {
        find_overlaps(entries, histories, &mut found);
        find_regressions(entries, &mut found);
    }
    let mut all: Vec<Entry<'_>> = by_machine.into_values().flatten().collect();
    all.sort_unstable_by_key(|entry| entry.holding.token);
    for pair in all.windows(2) {
        if pair[0].holding.token == pair[1].holding.token && pair[0].process != pair[1].process {
            let token = pair[0].holding.token;
            found.add(&Violation::DuplicateToken { token });
        }
    }
    found
}

fn find_overlaps(entries: &mut [Entry<'_>], histories: &[ProcessHistory], found: &mut Violations) {
    let name = |entry: &Entry<'_>| (&histories[entry.process].prefix, entry.holding.key);
    entries.sort_unstable_by(|a, b| {
        let begins = a.holding.from_ns.cmp(&b.holding.from_ns);
        name(a).cmp(&name(b)).then(begins)
    });
    for of_key in entries.chunk_by(|a, b| name(a) == name(b)) {
        let mut holders = Holders::default();
        // Identify each holder by its position, which also leads to its process.
        for (position, &Entry { process, holding }) in (0..).zip(of_key) {
            if holders
                .add(holding.mode, position, holding.from_ns, holding.until_ns)
                .is_some()
                && let Some(other) = holders
                    .tokens()
                    .map(|at| of_key[at as usize])
                    .find(|it| it.process != process)
            {
                found.add(&Violation::Overlap {
                    key: holding.key,
                    first: other.holding.token,
                    second: holding.token,
                });
            }
        }
    }
}

/// Finds grants whose token is too low: another process had already received a higher token when
/// the acquire was sent.
fn find_regressions(entries: &mut [Entry<'_>], found: &mut Violations) {
    let mut by_reply = entries.to_vec();
    by_reply.sort_unstable_by_key(|entry| entry.holding.from_ns);
    entries.sort_unstable_by_key(|entry| entry.holding.sent_ns);
    let mut known = by_reply.iter().peekable();
    let mut highest: Option<&Entry<'_>> = None;
    for next in entries.iter() {
        while let Some(earlier) =
            known.next_if(|earlier| earlier.holding.from_ns < next.holding.sent_ns)
        {
            if highest.is_none_or(|highest| highest.holding.token < earlier.holding.token) {
                highest = Some(earlier);
            }
        }
        if let Some(highest) = highest
            && next.holding.token < highest.holding.token
            && next.process != highest.process
        {
            found.add(&Violation::TokenRegression {
                token: next.holding.token,
                previous: highest.holding.token,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(boot_id: &str, prefix: &str, holdings: &[(u32, u64, [u64; 3])]) -> ProcessHistory {
        let holdings = holdings
            .iter()
            .map(|(key, token, [sent_ns, from_ns, until_ns])| Holding {
                key: *key,
                mode: Default::default(),
                token: *token,
                sent_ns: *sent_ns,
                from_ns: *from_ns,
                until_ns: *until_ns,
            });
        ProcessHistory {
            boot_id: boot_id.to_owned(),
            prefix: prefix.to_owned(),
            holdings: holdings.collect(),
        }
    }

    fn kinds(histories: &[ProcessHistory]) -> Vec<String> {
        let found = check(histories);
        assert_eq!(found.count(), found.examples().len());
        let kind = |text: &String| text.split(':').next().unwrap_or_default().to_owned();
        found.examples().iter().map(kind).collect()
    }

    #[test]
    fn accepts_alternating_holders() {
        let one = process("m", "p", &[(1, 10, [0, 1, 5]), (1, 30, [6, 21, 29])]);
        let two = process("m", "p", &[(1, 20, [2, 5, 20]), (2, 25, [3, 6, 40])]);
        assert_eq!(kinds(&[one, two]), [""; 0]);
    }

    #[test]
    fn detects_overlap_on_one_machine() {
        let held = |boot_id, prefix, token, times| process(boot_id, prefix, &[(1, token, times)]);
        let first = || held("m", "p", 10, [0, 1, 9]);
        assert_eq!(
            kinds(&[first(), held("m", "p", 11, [0, 8, 9])]),
            ["overlap"]
        );
        assert_eq!(kinds(&[first(), held("m", "p", 11, [0, 9, 10])]), [""; 0]);
        assert_eq!(
            kinds(&[first(), held("m", "other", 11, [0, 8, 9])]),
            [""; 0]
        );
        assert_eq!(
            kinds(&[first(), held("other", "p", 11, [0, 8, 9])]),
            [""; 0]
        );
        // The overlap with the long hold (token 10) must be found even though a short hold starts
        // in between.
        let long = process("m", "p", &[(1, 10, [0, 1, 90]), (1, 11, [0, 2, 3])]);
        assert_eq!(kinds(&[long, held("m", "p", 12, [0, 8, 9])]), ["overlap"]);
    }

    #[test]
    fn compares_tokens_across_processes() {
        let first = || process("m", "p", &[(1, 10, [0, 1, 2])]);
        let other = |boot_id, token, sent| process(boot_id, "p", &[(2, token, [sent, 9, 10])]);
        assert_eq!(kinds(&[first(), other("m", 9, 2)]), ["token regression"]);
        assert_eq!(kinds(&[first(), other("m", 9, 1)]), [""; 0]);
        assert_eq!(kinds(&[first(), other("far", 9, 2)]), [""; 0]);
        assert_eq!(kinds(&[first(), other("far", 10, 2)]), ["duplicate token"]);
    }
}
