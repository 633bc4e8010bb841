//! The steps that decide an update: the settings, the sweep, the new numbers and the calls.

use core::net::IpAddr;

use ticketing_protocol::extension::{RoomRefusal, RoomReply};

use super::{Poll, Queued, Scheduler};
use crate::bug;
use crate::rooms::command::{Update, Voids};
use crate::rooms::limits::{CALL_INTERVAL_MS, QUIET_WAIT_MS};
use crate::rooms::presence::Presence;
use crate::rooms::quota::Reservation;
use crate::rooms::record::Record;
use crate::rooms::settings::Settings;
use crate::rooms::shares::Load;
use crate::rooms::types::{Now, Rejection, RoomOutputs, RoomResult};

/// An update that is being decided, and the record that it will be applied to.
pub(super) struct Draft<'a> {
    pub now_ms: u64,
    pub record: &'a Record,
    pub update: Update,
    /// Whether this update's sweep retires numbers. If so, joins must not evict, because they could pick a
    /// number that the sweep already retires.
    frees_memory: bool,
}

enum Join {
    Issued,
    /// The room is full, but this update frees memory. The join is tried again in the next update.
    Deferred,
    Refused(RoomResult),
}

impl<'a> Draft<'a> {
    /// Starts a draft with the operators' and shops' commands among `requests`. Also opens a scheduled room if
    /// its opening time has come.
    pub fn new<R>(now: Now, record: &'a Record, requests: &[(R, Queued)]) -> Self {
        let mut draft = Self {
            now_ms: now.ms,
            record,
            update: Update::default(),
            frees_memory: false,
        };
        for (_, request) in requests {
            match request {
                Queued::Change(change) => {
                    draft.update.settings = Some(draft.settings().with(change, now.unix_ms));
                }
                Queued::EndSessions(voids) => draft.end_sessions(*voids),
                Queued::Invite(count) => draft.update.invitations += count,
                _ => {}
            }
        }
        let settings = draft.settings();
        let is_scheduled = (settings.is_scheduled || bug::ClockUndoesOpening.injected())
            && now.unix_ms < settings.opens_at_unix_ms;
        if is_scheduled != settings.is_scheduled {
            draft.update.settings = Some(Settings {
                is_scheduled,
                ..settings.clone()
            });
            // The room opens now. End the sessions from before it was scheduled, so that their visitors must
            // queue too.
            if !bug::OpeningKeepsSessions.injected() {
                draft.end_sessions(Voids::CalledPasses);
            }
        }
        draft
    }

    pub fn settings(&self) -> &Settings {
        let changed = self.update.settings.as_ref();
        changed.unwrap_or(&self.record.header().settings)
    }

    pub fn issued(&self) -> u64 {
        self.record.header().issued + u64::from(self.update.joins)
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

    /// Gives each join a number or refuses it. Returns the requests whose replies must wait for this update to
    /// commit. `reservation` is `None` while the log has no space, and joins then get Busy.
    pub(super) fn issue(
        &mut self,
        draft: &mut Draft<'_>,
        requests: Vec<(R, Queued)>,
        mut reservation: Option<&mut Reservation>,
        out: &mut RoomOutputs<R>,
    ) -> Vec<(R, Queued)> {
        let (now_ms, record, mut waiting) = (draft.now_ms, draft.record, Vec::new());
        let mut evictable = record.ended_sessions(now_ms).chain(record.eviction_order());
        for (sender, request) in requests {
            let Queued::Join { address, can_wait } = request else {
                waiting.push((sender, request));
                continue;
            };
            let outcome = match &mut reservation {
                _ if draft.settings().is_closed => Join::Refused(Ok(RoomReply::Closed)),
                None => Join::Refused(Err(Rejection::Busy)),
                Some(reservation) => {
                    self.join(draft, address, can_wait, reservation, &mut evictable)
                }
            };
            match outcome {
                Join::Issued => {
                    let (number, issued_s) = (draft.issued(), record.clock_s(now_ms));
                    waiting.push((sender, Queued::Poll(Poll { number, issued_s })));
                }
                Join::Deferred => self.queued.push((sender, request)),
                Join::Refused(reply) => out.replies.push((sender, reply)),
            }
        }
        waiting
    }

    /// Issues one number, if the network's share allows it. A full room first retires the next number in
    /// `evictable`.
    fn join(
        &mut self,
        draft: &mut Draft<'_>,
        address: IpAddr,
        can_wait: bool,
        reservation: &mut Reservation,
        evictable: impl Iterator<Item = u64>,
    ) -> Join {
        let (now_ms, settings, network) = (draft.now_ms, draft.settings(), address.into());
        let is_exempt = settings.exempts(address) && !bug::IgnoresExemption.injected();
        let present_numbers = self.presence.total() + u64::from(draft.update.joins);
        let is_quiet = settings.allows_calls()
            && self
                .pacing
                .allows_within(now_ms, present_numbers + 1, QUIET_WAIT_MS);
        let is_called_at_once = is_quiet && present_numbers < self.pacing.calls_allowed(now_ms);
        if !can_wait && !is_called_at_once {
            return Join::Refused(Ok(RoomReply::Limited));
        }
        let load = match is_quiet {
            true => Load::Quiet,
            false => Load::Busy { present_numbers },
        };
        self.shares.observe(now_ms, load);
        if !is_exempt && !self.shares.allows(now_ms, network, load) {
            self.refusals.add(RoomRefusal::NetworkShare, address, 1);
            return Join::Refused(Ok(RoomReply::Limited));
        }
        if !reservation.try_add_number() {
            let retired = &mut draft.update.retired;
            let may_evict = !draft.frees_memory && !retired.is_full();
            match may_evict
                .then(|| still_absent(&self.presence, evictable).next())
                .flatten()
            {
                Some(number) => {
                    retired.fill([number]);
                    self.evicted += u64::from(draft.record.is_uncalled(number));
                }
                None if retired.is_empty() => {
                    self.refusals.add(RoomRefusal::Full, address, 1);
                    return Join::Refused(Ok(RoomReply::Full));
                }
                None => return Join::Deferred,
            }
        }
        if !is_exempt {
            self.shares.charge(now_ms, network);
        }
        if !is_quiet {
            self.shares.issued(draft.settings().network_share_per_mille);
        } else if !is_exempt && can_wait {
            self.shares.record_quiet_join(now_ms, network);
        }
        draft.update.joins += 1;
        Join::Issued
    }

    /// Calls as many of the lowest present numbers as the rate allows. If the rate allows more, also calls the
    /// numbers that this same update issues.
    pub(super) fn call(&mut self, draft: &mut Draft<'_>) {
        let (now_ms, share_per_mille) = (draft.now_ms, draft.settings().network_share_per_mille);
        let joining = draft.record.header().issued + 1..draft.issued() + 1;
        let (allowed, update) = (self.pacing.calls_allowed(now_ms), &mut draft.update);
        let at_ms = self.gateways.served_until_ms();
        let is_complete = bug::CallsNewcomersFirst.injected() && !joining.is_empty()
            || self.presence.call_lowest(at_ms, allowed, update);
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
fn still_absent(
    presence: &Presence,
    numbers: impl Iterator<Item = u64>,
) -> impl Iterator<Item = u64> {
    numbers.filter(|&it| !presence.contains(it) || bug::EvictsReturned.injected())
}
