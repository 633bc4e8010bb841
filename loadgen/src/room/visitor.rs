//! One visitor, from its arrival to its last page in the shop.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit};

use super::browser::{Accept, Browser, Page, State, Status};
use super::rehearsal::{Estimates, Outcome};
use super::{Crowd, Observed, sleep_until, without_query};
use crate::checker::{Sent, Violation, Visit};
use crate::clock::now_ns;
use crate::run::shortened;

/// The mean time before a visitor reloads an error page.
const RELOAD_DELAY: Duration = Duration::from_secs(2);
/// The run ends once every poll has failed for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

const UNAVAILABLE: &str = "the room is unavailable";
const LIMITED: &str = "the room limits each network's share of the numbers, and all of these visitors have one \
    address; for the rehearsal, run `ticketing room set NAME --exempt-network ADDRESS` with the address that \
    `ticketing room status` names";
const PASS_LIMITED: &str = "the pass is at the room's --pass-limit; raise that, or --think";

pub(super) struct Visitor<'a> {
    crowd: &'a Crowd,
    browser: Browser,
    visit: Visit,
    estimates: Estimates,
    arrived_s: f64,
    is_slow: bool,
    has_waited: bool,
    was_limited: bool,
}

impl<'a> Visitor<'a> {
    /// Requests are boxed, so that the task of a sleeping visitor stays small.
    pub async fn run(crowd: Arc<Crowd>, index: u32, due_ns: u64, connection: OwnedSemaphorePermit) {
        let options = &crowd.options;
        let is_one_shot = fastrand::f64() < options.one_shot;
        let leaves_ns = match fastrand::f64() < options.leave {
            _ if is_one_shot => 0,
            true => after(options.leave_within.mul_f64(fastrand::f64())),
            false => u64::MAX,
        };
        let mut visitor = Visitor {
            crowd: &crowd,
            browser: options
                .address_of(index)
                .map(Browser::claiming)
                .unwrap_or_default(),
            visit: Visit::default(),
            estimates: Estimates::default(),
            arrived_s: crowd.elapsed_s(),
            is_slow: fastrand::f64() < options.slow,
            has_waited: false,
            was_limited: false,
        };
        crowd
            .observed()
            .report
            .arrive(visitor.arrived_s, now_ns().saturating_sub(due_ns));
        let mut next = Box::pin(visitor.poll()).await;
        drop(connection);
        let outcome = loop {
            match next.map_continue(after) {
                Break(outcome) => break outcome,
                Continue(due_ns) if due_ns >= leaves_ns => {
                    sleep_until(leaves_ns).await;
                    break Outcome::Left;
                }
                Continue(due_ns) => {
                    let _connection = visitor.connection_at(due_ns).await;
                    next = Box::pin(visitor.poll()).await;
                }
            }
        };
        crowd.observed().report.end_wait(
            outcome,
            visitor.arrived_s..crowd.elapsed_s(),
            &visitor.estimates,
        );
        if outcome == Outcome::Entered && !is_one_shot {
            Box::pin(visitor.shop()).await;
        }
    }

    async fn connection_at(&self, due_ns: u64) -> SemaphorePermit<'a> {
        sleep_until(due_ns).await;
        let connection = self.crowd.connections.acquire().await;
        self.crowd
            .observed()
            .report
            .lag
            .add(now_ns().saturating_sub(due_ns));
        connection.expect("never closed")
    }

    /// Returns how the wait ended, or the time until the next poll.
    async fn poll(&mut self) -> ControlFlow<Outcome, Duration> {
        let crowd = self.crowd;
        let sent = crowd.observed().checker.send(now_ns());
        let page = self
            .browser
            .load(&crowd.origin, &crowd.entrance, Accept::Json)
            .await;
        let observed = &mut *crowd.observed();
        observed.report.visitors.absent += u64::from(self.visit.polled(sent, now_ns()));
        observed.has_seen_room |= self.browser.has_pass() || matches!(page, Ok(Page::Room(_)));
        if self.browser.has_pass() {
            observed.failing_since_ns = None;
            observed.checker.entered(&self.visit, sent);
            if let Err(reason) = page {
                observed.report.shop_failed(crowd.elapsed_s(), &reason);
            }
            return Break(Outcome::Entered);
        }
        let reason = match page {
            Ok(Page::Room(Some(status))) => return self.wait(observed, sent, status),
            Ok(Page::Room(None)) => {
                "the waiting page is not JSON; does the proxy forward Accept?".to_owned()
            }
            Ok(Page::Shop) if observed.has_seen_room => {
                observed.violations.add(&Violation::Bypass);
                return Break(Outcome::Entered);
            }
            Ok(Page::Shop) => {
                "it responded with neither a waiting page nor a pass; check that the proxy \
                asks the gateway about this path, and forwards its Set-Cookie header"
                    .to_owned()
            }
            Ok(Page::Elsewhere(link)) => {
                let link = without_query(link);
                format!("it redirects to {link}; if that site is yours, use its URL")
            }
            Err(reason) => reason,
        };
        if !observed.has_seen_room {
            let url = without_query(&crowd.options.url);
            crowd.abort(format!("found no waiting room at {url}: {reason}"));
        }
        self.poll_failed(observed, &reason);
        Continue(jittered(RELOAD_DELAY))
    }

    fn wait(
        &mut self,
        observed: &mut Observed,
        sent: Sent,
        status: Status,
    ) -> ControlFlow<Outcome, Duration> {
        let advised = Duration::from_millis(status.retry_after_ms.into());
        let delay = match self.is_slow && self.has_waited {
            true => self.crowd.options.slow_interval,
            false => advised,
        };
        if status.state == State::Unavailable {
            self.poll_failed(observed, UNAVAILABLE);
            return Continue(delay);
        }
        observed.failing_since_ns = None;
        observed.report.poll.add(now_ns() - sent.at_ns);
        if let Some(draw) = &status.draw {
            observed.checker.observe_draw(draw);
        }
        match (status.state, status.uncalled()) {
            (State::Closed | State::Full, _) => return Break(Outcome::TurnedAway),
            (State::Limited, _) if self.crowd.options.address_of(0).is_none() => {
                self.crowd.abort(LIMITED.to_owned());
            }
            (State::Limited, _) => {
                observed.report.visitors.limited += u64::from(!self.was_limited);
                self.was_limited = true;
            }
            (_, Some(number)) => {
                self.has_waited = true;
                if let Some(violation) = observed.checker.waiting(&mut self.visit, sent, number) {
                    observed.report.visitors.overtaken +=
                        u64::from(matches!(violation, Violation::Overtaken { .. }));
                    observed.violations.add(&violation);
                }
            }
            (_, None) => {}
        }
        // A slow visitor's wait says more about its polls than about the estimate.
        if let Some(wait_s) = status.estimated_wait_s.filter(|_| !self.is_slow) {
            self.estimates.add(self.crowd.elapsed_s(), wait_s);
        }
        Continue(delay)
    }

    fn poll_failed(&self, observed: &mut Observed, reason: &str) {
        observed.report.room_failed(self.crowd.elapsed_s(), reason);
        let since_ns = *observed.failing_since_ns.get_or_insert_with(now_ns);
        let outage = Duration::from_nanos(now_ns() - since_ns);
        if outage > shortened(OUTAGE_MAX) {
            self.crowd.abort(format!(
                "every poll has failed for {} s ({reason}); check the logs of the proxy and the gateways",
                outage.as_secs()
            ));
        }
    }

    async fn shop(&mut self) {
        let (crowd, entered_s) = (self.crowd, self.crowd.elapsed_s());
        for target in &crowd.pages {
            let _connection = self
                .connection_at(after(jittered(crowd.options.think)))
                .await;
            let sent_ns = now_ns();
            let mut page = self.browser.load(&crowd.origin, target, Accept::Html).await;
            if matches!(page, Ok(Page::Room(None))) {
                // Only the JSON tells an outage from a pass that was refused.
                page = self.browser.load(&crowd.origin, target, Accept::Json).await;
            }
            let (observed, now_s) = (&mut *crowd.observed(), crowd.elapsed_s());
            match page {
                Ok(Page::Shop | Page::Elsewhere(_)) => observed.report.shop.add(now_ns() - sent_ns),
                Ok(Page::Room(Some(status))) if status.state == State::PassLimited => {
                    observed.report.shop_failed(now_s, PASS_LIMITED);
                }
                Ok(Page::Room(Some(status))) if status.state != State::Unavailable => {
                    let after_s = (now_s - entered_s) as u64;
                    return observed.violations.add(&Violation::LostPass { after_s });
                }
                Ok(Page::Room(_)) => observed.report.shop_failed(now_s, UNAVAILABLE),
                Err(reason) => observed
                    .report
                    .shop_failed(now_s, &format!("{}: {reason}", without_query(target))),
            }
        }
    }
}

fn after(delay: Duration) -> u64 {
    now_ns() + delay.as_nanos() as u64
}

fn jittered(mean: Duration) -> Duration {
    mean.mul_f64(0.5 + fastrand::f64())
}
