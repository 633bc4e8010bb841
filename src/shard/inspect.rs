//! Handles admin queries. Lock listings scan the table incrementally to avoid delaying clients.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::SyncSender;

use crate::channels::inspect::{Expiry, LockStatus, Question, TakenBack, Wanted};
use crate::limits::{EVENTS_KEPT, LOCKS_LOOKED_AT_PER_ROUND, QUESTIONS_WAITING};
use crate::locks::{Answer, Command, LockState, LockView, Origin, key_hash};

use super::leadership::{Asked, OPERATOR, foreign};
use super::state::Shard;

/// Pending admin queries and recent expiries.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    looks: VecDeque<Look>,
    // Reply channels, keyed by the `connection` field of the release's origin.
    taken_back: BTreeMap<u32, SyncSender<TakenBack>>,
    numbers: u32,
    // Oldest first.
    expiries: VecDeque<Expiry>,
}

/// A scan for the hottest locks.
#[derive(Debug)]
struct Look {
    next: u32,
    most: usize,
    // Keyed by (waiters, time held, slab index), so the first entry is the one to evict.
    hottest: BTreeMap<(u32, u64, u32), LockStatus>,
    answer: SyncSender<Vec<LockStatus>>,
}

impl Shard {
    /// Handles a query. Above the limit it is dropped, which closes its reply channel.
    pub(super) fn question(&mut self, now_ms: u64, question: Question) {
        match question {
            Question::Locks {
                wanted: Wanted::Key(key),
                answer,
            } => {
                let hash = key_hash(self.setup.key_seed, &key);
                let found = self.table.lock(now_ms, hash, &key).map(status);
                // The admin server may have stopped waiting.
                let _ = answer.try_send(found.into_iter().collect());
            }
            Question::Locks {
                wanted: Wanted::Hottest(most),
                answer,
            } => {
                if self.inspection.looks.len() < QUESTIONS_WAITING {
                    self.inspection.looks.push_back(Look {
                        next: 0,
                        most,
                        hottest: BTreeMap::new(),
                        answer,
                    });
                }
            }
            Question::Expiries { answer } => {
                let _ = answer.try_send(self.inspection.expiries.iter().cloned().collect());
            }
            Question::Release { key, token, answer } => {
                if self.inspection.taken_back.len() >= QUESTIONS_WAITING {
                    return;
                }
                self.inspection.numbers = self.inspection.numbers.wrapping_add(1);
                let number = self.inspection.numbers;
                self.inspection.taken_back.insert(number, answer);
                let origin = foreign(OPERATOR, number, 0, token);
                let hash = key_hash(self.setup.key_seed, &key);
                self.ask(
                    now_ms,
                    origin,
                    now_ms,
                    (hash, &key),
                    Asked::Release { token },
                );
            }
        }
    }

    /// Records an expiry for the dashboard, unless it is being replayed at startup.
    pub(super) fn remember_expiry(&mut self, unix_ms: u64, command: Command<'_>) {
        let (Command::Expire { token, .. } | Command::ExpireSet { token, .. }) = command else {
            return;
        };
        if !self.may_listen() {
            return;
        }
        let expiries = &mut self.inspection.expiries;
        if expiries.len() == EVENTS_KEPT {
            expiries.pop_front();
        }
        expiries.push_back(Expiry {
            at_ms: unix_ms,
            key: String::from_utf8_lossy(command.key()).into_owned(),
            token,
        });
    }

    /// Advances the oldest scan. Returns whether work remains.
    pub(super) fn pump_inspection(&mut self, now_ms: u64) -> bool {
        let Some(look) = self.inspection.looks.front_mut() else {
            return false;
        };
        let end = look.next.saturating_add(LOCKS_LOOKED_AT_PER_ROUND);
        for (place, lock) in self.table.locks_at(now_ms, look.next..end) {
            let heat = (count(lock.waiters), lock.held_for_ms, place);
            let is_full = look.hottest.len() >= look.most;
            let coolest = look.hottest.first_key_value();
            if is_full && coolest.is_none_or(|(coolest, _)| *coolest >= heat) {
                continue;
            }
            if is_full {
                look.hottest.pop_first();
            }
            look.hottest.insert(heat, status(lock));
        }
        look.next = end;
        if end < self.table.places() {
            return true;
        }
        if let Some(look) = self.inspection.looks.pop_front() {
            let _ = look
                .answer
                .try_send(look.hottest.into_values().rev().collect());
        }
        !self.inspection.looks.is_empty()
    }

    /// Sends the result of a forced release to the admin server.
    pub(super) fn tell_taken_back(&mut self, origin: Origin, answer: Answer) {
        let told = match answer {
            Answer::Released => TakenBack::Released,
            Answer::NotFound => TakenBack::NotCurrent,
            Answer::GroupMismatch => TakenBack::PartOfSet,
            Answer::NotActive => TakenBack::NotLeading,
            _ => TakenBack::Unknown,
        };
        if told == TakenBack::Released {
            self.setup.counters.taken_back.add(1);
        }
        if let Some(asked) = self.inspection.taken_back.remove(&origin.connection) {
            let _ = asked.try_send(told);
        }
    }
}

fn count(waiters: usize) -> u32 {
    u32::try_from(waiters).unwrap_or(u32::MAX)
}

fn status(lock: LockView<'_>) -> LockStatus {
    LockStatus {
        key: String::from_utf8_lossy(lock.key).into_owned(),
        state: match lock.state {
            LockState::Granting => "granting",
            LockState::Held => "held",
            LockState::Releasing { .. } => "releasing",
            LockState::Expiring { .. } => "expiring",
        }
        .to_owned(),
        token: lock.token,
        held_ms: lock.held_for_ms,
        lease_ms: lock.lease_ms,
        lease_left_ms: lock.lease_left_ms,
        waiting: count(lock.waiters),
    }
}
