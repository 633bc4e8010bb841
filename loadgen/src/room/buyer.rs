//! One buyer's visit to the waiting room.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;

use super::gateways::Response;
use super::{RETRY_DELAY, Room};
use crate::checker::{Sent, Violation, Visit};
use crate::clock::now_ns;
use crate::engine::{Op, Outcome, Release};
use crate::stats::RELEASE_UNKNOWN;

/// The longest that a gateway allows.
const DISMISSAL_S: u64 = 60;
/// The gateway measures a wait in whole milliseconds, on a clock that may be adjusted.
const EARLY_TIMEOUT_NS: u64 = 1_000_000_000;
/// A gateway gives up a place after three intervals and 1.5 s, and a grant 1.5 s after that.
const LINGER_INTERVALS: u64 = 3;
const LINGER_NS: u64 = 5_000_000_000;

pub(super) struct Buyer<'a> {
    room: &'a Room,
    number: u32,
    visit: Visit,
    op: Op,
    place: Option<String>,
    attempt: u32,
    /// The tokens in responses that the buyer did not use.
    unused_tokens: Vec<u64>,
}

impl<'a> Buyer<'a> {
    pub fn new(room: &'a Room, number: u32, scheduled_ns: u64) -> Self {
        Self {
            room,
            number,
            visit: Visit::default(),
            op: Op {
                scheduled_ns,
                ..Op::default()
            },
            place: None,
            attempt: 0,
            unused_tokens: Vec::new(),
        }
    }

    /// `arriving` is held until the first response.
    pub async fn run(mut self, arriving: OwnedSemaphorePermit) {
        let (room, outcome) = (self.room, self.wait(arriving).await);
        (room.checker()).set_waiting(&mut self.visit, false, now_ns());
        let Some(outcome) = outcome else { return };
        self.op.outcome = outcome;
        if let Some(token) = self.op.token {
            self.shop(token).await;
        }
        room.stats.done(&self.op);
    }

    /// Polls until the wait ends. Returns `None` if the buyer leaves silently.
    async fn wait(&mut self, arriving: OwnedSemaphorePermit) -> Option<Outcome> {
        let (room, options, mut arriving) = (self.room, &self.room.options, Some(arriving));
        let has = |share| fastrand::f64() < share;
        let (leaves, mut sleeps) = (has(options.leave), has(options.sleep));
        let (clicks_twice, loses) = (has(options.double_click), has(options.lose_responses));
        // The position at which the buyer leaves or sleeps.
        let mut away_at = None;
        loop {
            let (sent, mut response) = self.poll(clicks_twice).await;
            arriving.take();
            let is_lost = loses && fastrand::bool();
            if let Some(ms) = response.retry_after_ms {
                // After the sell-out, a new leader may queue a buyer that was dismissed.
                let ahead = response.ahead.filter(|_| !is_lost && !room.is_sold_out());
                (room.checker()).waiting(&mut self.visit, sent, ahead, ms * 1_000_000, now_ns());
            }
            if is_lost {
                self.unused_tokens.extend(token(&response));
                continue;
            }
            self.place = response.place.take().or(self.place.take());
            if let Some(token) = token(&response) {
                self.op.token = Some(token);
                self.op.valid_until_ns = sent.at_ns + response.valid_for_ms * 1_000_000;
                (room.checker()).admitted(&mut self.visit, token, self.op.valid_until_ns, now_ns());
                room.stats.granted(self.op.scheduled_ns, now_ns());
                return Some(Outcome::Granted);
            }
            let mut pause = match (response.retry_after_ms, response.code.as_str()) {
                (Some(ms), _) => Duration::from_millis(ms),
                (_, "superseded") => Duration::ZERO,
                _ => match self.refused(&response) {
                    Some(outcome) => return Some(outcome),
                    None => RETRY_DELAY,
                },
            };
            if let Some(ahead) = response.ahead
                && (leaves || sleeps)
                && ahead <= *away_at.get_or_insert_with(|| fastrand::u32(..=ahead))
            {
                if leaves {
                    let gone_ns = now_ns() + LINGER_INTERVALS * pause.as_nanos() as u64 + LINGER_NS;
                    room.leavers_gone_ns.fetch_max(gone_ns, Relaxed);
                    room.checker().room.left += 1;
                    return None;
                }
                (room.checker()).set_waiting(&mut self.visit, false, now_ns());
                (pause, sleeps) = (pause + options.sleep_for, false);
            }
            if !room.pause(pause).await {
                return None;
            }
        }
    }

    /// Sends the next request, in a double click twice at once, and returns the better response.
    async fn poll(&mut self, clicks_twice: bool) -> (Sent, Response) {
        let (room, options) = (self.room, &self.room.options);
        self.attempt += 1;
        let body = json!({
            "key": room.key,
            "id": format!("{}-{}", room.run_id, self.number),
            "permits": options.permits,
            "lease_s": options.lease.as_secs_f64(),
            "wait_s": options.wait.as_secs_f64(),
            "block_s": 0,
            "dismissible": true,
            "place": self.place,
            // The others order their requests by their latest place alone.
            "attempt": self.number.is_multiple_of(2).then_some(self.attempt),
        });
        let copies = 1 + u32::from(clicks_twice);
        let _connections = room.gateways.reserve(copies).await;
        let sent = {
            let mut checker = room.checker();
            checker.room.polls += u64::from(copies);
            checker.sending(&mut self.visit, now_ns())
        };
        let call = || room.gateways.call_reserved("acquire", body.to_string());
        if !clicks_twice {
            return (sent, call().await);
        }
        let mut both = <[_; 2]>::from(tokio::join!(call(), call()));
        both.sort_by_key(|it| {
            (
                it.token.is_some(),
                it.ahead.is_some(),
                it.code != "superseded",
            )
        });
        let [worse, better] = both;
        if let Some(token) = token(&worse) {
            room.violation(&Violation::SecondPermit { token });
        }
        (sent, better)
    }

    /// Returns the outcome of a refusal that ends the wait.
    fn refused(&mut self, response: &Response) -> Option<Outcome> {
        let room = self.room;
        let deadline_ns = self.op.scheduled_ns + room.options.wait.as_nanos() as u64;
        let is_over = now_ns() + EARLY_TIMEOUT_NS > deadline_ns;
        let (outcome, is_expected) = match response.code.as_str() {
            "dismissed" if room.is_sold_out() => return Some(Outcome::Dismissed),
            "dismissed" => (Outcome::Dismissed, false),
            "timed_out" => (Outcome::TimedOut, is_over),
            "invalid" => (Outcome::Invalid, false),
            "overloaded" => (Outcome::Overloaded, true),
            _ => (Outcome::Failed, true),
        };
        let reason = format!("{}: {}", response.code, response.detail);
        room.failed(outcome.name(), &reason);
        room.checker().absent(&mut self.visit);
        if !is_expected {
            room.violation(&Violation::LostPlace { reason });
        }
        (!is_expected || is_over).then_some(outcome)
    }

    async fn shop(&mut self, token: u64) {
        let room = self.room;
        // A release succeeds only if the id still has that permit too.
        for &token in &self.unused_tokens {
            if room.release(token, None).await.0 == Release::Released {
                room.violation(&Violation::SecondPermit { token });
            }
        }
        room.pause(room.options.hold).await;
        room.sold.fetch_add(1, Relaxed);
        let dismissal = json!({"reason": "sold out", "duration_s": DISMISSAL_S});
        self.op.release_sent_ns = now_ns();
        room.checker().releasing(token, now_ns());
        let is_retried;
        (self.op.release, is_retried) = room
            .release(token, room.is_sold_out().then_some(dismissal))
            .await;
        self.op.done_ns = now_ns();
        let left_ms = self.op.valid_until_ns.saturating_sub(now_ns()) / 1_000_000;
        match self.op.release {
            Release::NotCurrent if is_retried => self.op.release = Release::Released,
            Release::NotCurrent if left_ms > 0 => room.violation(&Violation::EarlyExpiry {
                key: 0,
                token,
                left_ms,
            }),
            _ => {}
        }
    }
}

impl Room {
    /// Repeats a release until it is answered. Also returns whether an earlier try may have succeeded.
    pub(super) async fn release(
        &self,
        token: u64,
        dismiss: Option<serde_json::Value>,
    ) -> (Release, bool) {
        let body = json!({"key": self.key, "token": token, "dismiss": dismiss});
        let mut is_retried = false;
        loop {
            let response = self.gateways.call("release", body.to_string()).await;
            match response.released {
                Some(true) => return (Release::Released, false),
                Some(false) => return (Release::NotCurrent, is_retried || response.retried),
                None => self.failed(RELEASE_UNKNOWN, &response.detail),
            }
            is_retried = true;
            if response.code == "invalid" || !self.pause(RETRY_DELAY).await {
                return (Release::Failed(Outcome::Unknown), true);
            }
        }
    }
}

pub(super) fn token(response: &Response) -> Option<u64> {
    response.token.as_ref()?.parse().ok()
}
