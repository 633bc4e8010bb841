//! The steps that decide an update: the settings, the sweep and the calls.

use ticketing_raftlog::CommandFormat;

use super::{Queued, Scheduler};
use crate::bug;
use crate::rooms::command::{Update, Voids};
use crate::rooms::limits::CALL_INTERVAL_MS;
use crate::rooms::presence::Presence;
use crate::rooms::record::Record;
use crate::rooms::settings::{Change, Settings};
use crate::rooms::types::{Now, Rejection, RoomOutputs};

/// An update that is being decided, and the record that it will be applied to.
pub(super) struct Draft<'a> {
    pub now_ms: u64,
    pub record: &'a Record,
    pub update: Update,
    /// Whether this update's sweep retires numbers. If so, joins must not evict, because they could pick a
    /// number that the sweep already retires.
    pub frees_memory: bool,
}

impl<'a> Draft<'a> {
    pub fn new(now: Now, record: &'a Record) -> Self {
        Self {
            now_ms: now.ms,
            record,
            update: Update::default(),
            frees_memory: false,
        }
    }

    /// Adds the operators' and shops' commands among `requests`, and opens a scheduled room if its time has come.
    /// Returns the requests that it has not rejected.
    pub fn edit<R>(
        &mut self,
        unix_ms: u64,
        requests: Vec<(R, Queued)>,
        usable: CommandFormat,
        out: &mut RoomOutputs<R>,
    ) -> Vec<(R, Queued)> {
        let mut accepted = Vec::with_capacity(requests.len());
        for (sender, request) in requests {
            match &request {
                Queued::Change(change) => {
                    if let Err(rejection) = self.change(unix_ms, change, usable) {
                        out.replies.push((sender, Err(rejection)));
                        continue;
                    }
                }
                Queued::Close(message) => {
                    self.update.settings = Some(self.settings().closed_by_shop(message, usable));
                }
                Queued::Reopen => self.update.settings = Some(self.settings().reopened_by_shop()),
                Queued::EndSessions(voids) => self.end_sessions(*voids),
                Queued::Invite(count) => self.update.invitations += count,
                Queued::Join { .. } | Queued::Poll(_) | Queued::Delete => {}
            }
            accepted.push((sender, request));
        }
        self.open_if_due(unix_ms);
        accepted
    }

    pub fn settings(&self) -> &Settings {
        let changed = self.update.settings.as_ref();
        changed.unwrap_or(&self.record.header().settings)
    }

    pub fn issued(&self) -> u64 {
        self.record.header().issued + u64::from(self.update.joins)
    }

    /// Whether this update gives numbers their places. They are in order only once it has been applied.
    pub fn draws(&self) -> bool {
        let count = |settings: &Settings| settings.draw?.count;
        count(self.settings()) != count(&self.record.header().settings)
    }

    fn change(
        &mut self,
        unix_ms: u64,
        change: &Change,
        usable: CommandFormat,
    ) -> Result<(), Rejection> {
        let old = self.settings();
        let new = old.with(change, unix_ms, self.issued());
        if change.draw_seed.is_some() {
            if old.draw.is_some_and(|draw| draw.count.is_some()) {
                return Err(Rejection::AlreadyDrawn);
            }
            if !new.is_scheduled || new.opens_at_unix_ms <= unix_ms {
                return Err(Rejection::NoOpening);
            }
            if new.format() > usable.max(old.format()) {
                return Err(Rejection::NeedsUpgrade);
            }
        }
        self.update.settings = Some(new.within(usable.max(old.format())));
        Ok(())
    }

    fn open_if_due(&mut self, unix_ms: u64) {
        let settings = self.settings();
        let is_scheduled = (settings.is_scheduled || bug::ClockUndoesOpening.injected())
            && unix_ms < settings.opens_at_unix_ms;
        if is_scheduled == settings.is_scheduled {
            return;
        }
        let mut opened = Settings {
            is_scheduled,
            ..settings.clone()
        };
        if let Some(draw) = &mut opened.draw {
            let count = self.issued() + 1 - draw.first;
            let omitted = u64::from(bug::DrawOmitsLastNumber.injected());
            draw.count.get_or_insert(count.saturating_sub(omitted));
        }
        self.update.settings = Some(opened);
        // End the sessions from before the room was scheduled, so that their visitors must queue too.
        if !bug::OpeningKeepsSessions.injected() {
            self.end_sessions(Voids::CalledPasses);
        }
    }

    fn end_sessions(&mut self, voids: Voids) {
        self.update.ends_sessions = self.update.ends_sessions.max(Some(voids));
    }
}

impl<R> Scheduler<R> {
    /// Adds the changes of presence to the draft, and retires the numbers that have expired. If fewer than
    /// `excess` have expired, evicts absent numbers to make up the difference.
    pub(super) fn sweep(&mut self, draft: &mut Draft<'_>, excess: u64) {
        let (now_ms, record, update) = (draft.now_ms, draft.record, &mut draft.update);
        let long_absent = record.long_absent(now_ms, self.limits.absence_ms);
        let long_absent = still_absent(&self.presence, long_absent);
        let expired = record.ended_sessions(now_ms).chain(long_absent);
        let excess = excess.saturating_sub(update.retired.fill(expired));
        let evictable = still_absent(&self.presence, record.eviction_order());
        self.evicted += update.retired.fill(evictable.take(excess as usize));
        draft.frees_memory = !update.retired.is_empty();

        self.presence.sweep(self.gateways.served_until_ms(), update);
        self.is_sweep_due = update.lists().iter().any(|it| it.1.is_full());
    }

    /// Calls as many of the first present numbers as the rate allows. If the rate allows more, also calls the
    /// numbers that this same update issues.
    pub(super) fn call(&mut self, draft: &mut Draft<'_>) {
        if draft.draws() && !bug::CallsBeforeDraw.injected() {
            self.may_call = true;
            return;
        }
        let (now_ms, share_per_mille) = (draft.now_ms, draft.settings().network_share_per_mille);
        let joining = draft.record.header().issued + 1..draft.issued() + 1;
        let (allowed, update) = (self.pacing.calls_allowed(now_ms), &mut draft.update);
        let at_ms = self.gateways.served_until_ms();
        let is_complete = bug::CallsNewcomersFirst.injected() && !joining.is_empty()
            || self.presence.call_first(at_ms, allowed, update);
        if is_complete {
            let left = allowed - update.calls.len();
            update.calls.fill(joining.take(left as usize));
        }
        self.pacing.spend(now_ms, update.calls.len());
        self.shares.called(update.calls.len(), share_per_mille);
        self.may_call = !is_complete || update.calls.is_full() || !self.queued.is_empty();
        self.next_call_ms = now_ms + CALL_INTERVAL_MS;
    }
}

/// Filters out the numbers that have just polled again, although the record still lists them as absent.
pub(super) fn still_absent(
    presence: &Presence,
    numbers: impl Iterator<Item = u64>,
) -> impl Iterator<Item = u64> {
    numbers.filter(|&it| !presence.contains(it) || bug::EvictsReturned.injected())
}
