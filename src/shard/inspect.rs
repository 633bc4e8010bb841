//! Answering operators: locks are looked up a few at a time between rounds, so that nobody waits for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::SyncSender;

use crate::channels::inspect::{Expiry, LockStatus, Question, TakenBack, Wanted};
use crate::limits::{EVENTS_KEPT, LOCKS_LOOKED_AT_PER_ROUND, QUESTIONS_WAITING};
use crate::locks::{Answer, Command, LockState, LockView, Origin, key_hash};

use super::leadership::{Asked, OPERATOR, foreign};
use super::state::Shard;

/// What operators have asked and not been told yet.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    looks: VecDeque<Look>,
    // By the number in their origins.
    taken_back: BTreeMap<u32, SyncSender<TakenBack>>,
    numbers: u32,
    // The latest last.
    expiries: VecDeque<Expiry>,
}

/// A look through all locks, and how far it is.
#[derive(Debug)]
struct Look {
    next: u32,
    most: usize,
    // By heat, then place: the coolest is first, and the first to go.
    hottest: BTreeMap<(u32, u64, u32), LockStatus>,
    answer: SyncSender<Vec<LockStatus>>,
}

impl Shard {
    /// Takes a question in. One too many is dropped, which its asker hears as no answer.
    pub(super) fn question(&mut self, now_ms: u64, question: Question) {
        match question {
            Question::Locks {
                wanted: Wanted::Key(key),
                answer,
            } => {
                let hash = key_hash(self.setup.key_seed, &key);
                let found = self.table.lock(now_ms, hash, &key).map(status);
                // Whoever asked may be gone.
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

    /// Remembers a lease that ran out, unless it did before this start and is only read again.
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

    /// Goes on looking for locks; true while there are more.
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

    /// Tells an operator what became of a lock that was to be taken back.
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
