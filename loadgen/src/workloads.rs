//! The open-loop workloads, which send requests on a schedule regardless of the replies.
//!
//! Each returns its unfinished tasks once it has sent its last request.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clock::now_ns;
use crate::engine::{Engine, LockClient, Observer, Outcome, Terms};
use crate::sale::{Inventory, Seating, Zipf};
use crate::saturation::{Meter, Schedule};

/// Bounds memory use when the service cannot keep up. Further acquires are counted, but not sent.
pub const IN_FLIGHT_MAX: usize = 200_000;
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After spawning this many tasks, a send loop waits for the worker threads to reach them.
/// Otherwise a loop that is behind schedule would bury the reply handling in the run queue.
const SPAWN_BATCH: usize = 1_024;
/// For how long after the end of a run the acquires that were due before the end are still sent.
const SEND_GRACE_NS: u64 = 250_000_000;
/// How often a buyer retries after failures other than overload.
const BUYER_RETRIES: u32 = 5;
/// The longest pause before a buyer's first retry. It doubles with each further retry.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// With [`Seating::Checked`], one in this many buyers does not buy. Otherwise no waiter would get a seat.
const ABANDON_ONE_IN: u32 = 10;

/// Draws the keys of a fixed-rate workload.
pub struct Keys {
    count: u32,
    /// `None` if all keys are equally likely, which needs no table.
    zipf: Option<Zipf>,
    rng: Rng,
}

impl Keys {
    pub fn new(count: u32, skew: f64) -> Self {
        Self {
            count,
            zipf: (skew > 0.0).then(|| Zipf::new(count, skew)),
            rng: Rng::with_seed(0x5eed),
        }
    }

    fn draw(&mut self) -> u32 {
        match &self.zipf {
            Some(zipf) => zipf.at(self.rng.f64()),
            None => self.rng.u32(..self.count),
        }
    }
}

/// Acquires random keys on `schedule`, until it ends or the engine is stopped.
pub async fn steady(
    engine: &Arc<Engine<impl LockClient, impl Observer>>,
    meter: &Meter,
    schedule: Schedule,
    keys: &mut Keys,
) -> Result<JoinSet<()>, String> {
    meter.start(schedule);
    let mut tasks = Tasks::default();
    let (mut next, mut until_ns) = (0, schedule.until_ns);
    loop {
        let (now_ns, due_ns) = (now_ns(), schedule.due_ns(next));
        if now_ns < until_ns && engine.is_stopping() {
            until_ns = now_ns;
            meter.interrupt(now_ns);
        }
        if now_ns >= until_ns && (due_ns >= until_ns || now_ns > until_ns + SEND_GRACE_NS) {
            meter.stopped_at(next);
            return Ok(tasks.running);
        }
        if due_ns > now_ns {
            engine.sleep_until(due_ns.min(until_ns)).await;
        } else if tasks.is_full()? {
            let first_not_due = schedule.due_before(now_ns + 1);
            meter.skipped(next..first_not_due);
            next = first_not_due;
            sleep(IN_FLIGHT_POLL_INTERVAL).await;
        } else {
            let (engine, key) = (Arc::clone(engine), keys.draw());
            let pair = async move {
                engine.pair(next as usize, vec![key], Some(due_ns)).await;
            };
            tasks.spawn(pair).await?;
            next += 1;
        }
    }
}

/// The tasks of a send loop.
#[derive(Default)]
struct Tasks {
    running: JoinSet<()>,
    spawned: usize,
}

impl Tasks {
    async fn spawn(
        &mut self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), String> {
        self.running.spawn(task);
        self.spawned += 1;
        if self.spawned.is_multiple_of(SPAWN_BATCH) {
            wait_for_workers().await;
            self.reap()?;
        }
        Ok(())
    }

    fn is_full(&mut self) -> Result<bool, String> {
        if self.running.len() >= IN_FLIGHT_MAX {
            self.reap()?;
        }
        Ok(self.running.len() >= IN_FLIGHT_MAX)
    }

    fn reap(&mut self) -> Result<(), String> {
        while let Some(result) = self.running.try_join_next() {
            result.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// Waits until the worker threads have reached the end of the run queue as it is now.
pub async fn wait_for_workers() {
    // An empty task fails only if the runtime is shutting down.
    let _ = tokio::spawn(async {}).await;
}

/// The buyers of a sale.
pub struct Crowd {
    pub buyers: u32,
    /// When buyers arrive, in monotonic time.
    pub period_ns: Range<u64>,
    /// The time in which the arrival rate halves; `None` for a constant rate.
    pub half_life: Option<Duration>,
}

impl Crowd {
    /// The time by which `share` (0 to 1) of the buyers have arrived.
    fn arrival_ns(&self, share: f64) -> u64 {
        let length_ns = (self.period_ns.end - self.period_ns.start) as f64;
        let offset_ns = match self.half_life.map(|it| it.as_nanos() as f64) {
            None => share * length_ns,
            // The quantile of an exponential distribution that is truncated to the period.
            Some(half_ns) => {
                let within_period = 1.0 - (-length_ns / half_ns).exp2();
                -half_ns * (1.0 - share * within_period).log2()
            }
        };
        self.period_ns.start + offset_ns as u64
    }
}

/// Starts each buyer at a random time.
pub async fn sale(
    engine: &Arc<Engine<impl LockClient, impl Observer>>,
    inventory: &Arc<Inventory>,
    crowd: &Crowd,
) -> Result<JoinSet<()>, String> {
    let mut rng = Rng::with_seed(0x5a1e);
    let mut buyers: Vec<_> = (0..crowd.buyers)
        .map(|number| Buyer {
            number,
            wish: [rng.f64(), rng.f64()],
            work: engine.params.hold.mul_f64(2.0 * rng.f64()),
            arrival_ns: crowd.arrival_ns(rng.f64()),
        })
        .collect();
    buyers.sort_unstable_by_key(|buyer| buyer.arrival_ns);

    let mut tasks = Tasks::default();
    for buyer in buyers {
        engine.sleep_until(buyer.arrival_ns).await;
        if engine.is_stopping() {
            break;
        }
        let (engine, inventory) = (Arc::clone(engine), Arc::clone(inventory));
        let shopping = async move { buyer.shop(&engine, &inventory).await };
        tasks.spawn(shopping).await?;
    }
    Ok(tasks.running)
}

struct Buyer {
    number: u32,
    /// The argument of [`Inventory::choose`].
    wish: [f64; 2],
    /// How long the purchase of a free seat takes.
    work: Duration,
    arrival_ns: u64,
}

impl Buyer {
    async fn shop(
        mut self,
        engine: &Engine<impl LockClient, impl Observer>,
        inventory: &Inventory,
    ) {
        inventory.count(|it| &mut it.buyers);
        let deadline_ns = self.arrival_ns + engine.params.wait.as_nanos() as u64;
        let (mut retries, mut failures, mut lost_seat) = (0, 0, false);
        while let Some(key) = inventory.choose(self.wish) {
            if lost_seat && inventory.seating == Seating::Checked {
                inventory.count(|it| &mut it.chose_again);
            }
            let Err(outcome) = self.try_seat(key, engine, inventory).await else {
                return;
            };
            lost_seat = matches!(outcome, Outcome::Granted | Outcome::Dismissed);
            let mut retry_ns = now_ns();
            if lost_seat {
                self.wish[1] = fastrand::f64();
            } else {
                retry_ns += backoff(retries, fastrand::f64()).as_nanos() as u64;
                retries += 1;
            }
            let gives_up = match outcome {
                _ if lost_seat && inventory.sold_out_ns().is_some() => break,
                Outcome::Granted | Outcome::Dismissed | Outcome::Overloaded => {
                    retry_ns >= deadline_ns
                }
                Outcome::Held | Outcome::TimedOut | Outcome::Invalid => true,
                _ => {
                    failures += 1;
                    failures > BUYER_RETRIES
                }
            };
            if !gives_up {
                engine.sleep_until(retry_ns).await;
            }
            if gives_up || engine.is_stopping() {
                return inventory.count(|it| &mut it.unserved);
            }
            if outcome == Outcome::Overloaded {
                inventory.count(|it| &mut it.overload_retries);
            }
        }
        inventory.count(|it| &mut it.turned_away);
    }

    /// Locks `key` and buys its seat. Fails with the acquire's outcome if the buyer still wants a seat.
    async fn try_seat(
        &self,
        key: u32,
        engine: &Engine<impl LockClient, impl Observer>,
        inventory: &Inventory,
    ) -> Result<(), Outcome> {
        let mut is_done = false;
        let done = &mut is_done;
        let buy = move |token, valid_until_ns| async move {
            *done = self.buy(key, token, valid_until_ns, inventory).await;
            inventory.dismisses() && inventory.free_seat(key).is_none()
        };
        let terms = Terms {
            dismissible: inventory.dismisses(),
            ..Terms::default()
        };
        let (task, since_ns) = (self.number as usize, Some(self.arrival_ns));
        let outcome = engine
            .pair_with(task, vec![key], terms, since_ns, buy)
            .await;
        match outcome {
            Outcome::Granted if is_done || inventory.seating == Seating::Blind => return Ok(()),
            Outcome::Granted => return Err(outcome),
            Outcome::Dismissed => inventory.count(|it| &mut it.dismissed),
            _ => {}
        }
        inventory.record_wait_ended();
        Err(outcome)
    }

    /// The work under the lock. Returns whether the buyer bought the seat or no longer wants one.
    async fn buy(
        &self,
        key: u32,
        token: Option<u64>,
        valid_until_ns: u64,
        inventory: &Inventory,
    ) -> bool {
        inventory.record_wait_ended();
        let Some(seat) = inventory.free_seat(key) else {
            inventory.count(|it| &mut it.taken);
            return false;
        };
        sleep(self.work).await;
        if inventory.seating == Seating::Checked && self.number.is_multiple_of(ABANDON_ONE_IN) {
            inventory.count(|it| &mut it.abandoned);
            return true;
        }
        inventory.sell(seat, token.unwrap_or(0), valid_until_ns)
    }
}

/// The pause before retry number `retry`, for a `jitter` from 0 to 1.
fn backoff(retry: u32, jitter: f64) -> Duration {
    let longest = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(retry));
    longest.min(BACKOFF_MAX).mul_f64(0.5 + jitter / 2.0)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::engine::{Failure, Grant, Op, Params};

    const SECOND: Duration = Duration::from_secs(1);

    /// Fails every acquire with this outcome, or never replies.
    struct Failing(Option<Outcome>);

    impl LockClient for Failing {
        type Lock = ();

        async fn acquire(&self, _: &[u32], _: &Params) -> Result<Grant<()>, Failure> {
            match self.0 {
                Some(outcome) => Err(Failure::new(outcome, "scripted")),
                None => std::future::pending().await,
            }
        }

        async fn release(&self, (): ()) -> Result<bool, Failure> {
            unreachable!("nothing is granted")
        }
    }

    /// Counts the acquires sent.
    impl Observer for AtomicUsize {
        type Pending = ();

        fn requested(&self, _: &Op) {
            self.fetch_add(1, Relaxed);
        }
        fn replied(&self, (): (), _: &Op) {}
        fn releasing(&self, _: &Op) {}
        fn finished(&self, _: &Op) {}
    }

    fn engine(outcome: Option<Outcome>) -> Arc<Engine<Failing, AtomicUsize>> {
        let clients = vec![Failing(outcome)];
        Engine::new(clients, Params::default(), AtomicUsize::new(0))
    }

    #[tokio::test]
    async fn skips_acquires_at_the_in_flight_bound() {
        let (engine, meter, mut keys) = (engine(None), Meter::default(), Keys::new(1, 0.0));
        let schedule = Schedule::new(1_000_000, now_ns(), Duration::ZERO, 3_600 * SECOND);
        let stop = async {
            while meter.load(Duration::ZERO, Default::default()).unsent == 0 {
                sleep(SECOND / 100).await;
            }
            engine.stop();
        };
        let (running, ()) = tokio::join!(steady(&engine, &meter, schedule, &mut keys), stop);
        assert_eq!(running.unwrap().len(), IN_FLIGHT_MAX);
    }

    #[tokio::test]
    async fn ends_on_time_and_yields_when_behind_schedule() {
        let (engine, meter) = (engine(Some(Outcome::Overloaded)), Meter::default());
        // No machine keeps up with this rate. The runtime has one thread, so tasks run only if the
        // send loop yields.
        let rate = 1_000_000_000_000;
        let schedule = Schedule::new(rate, now_ns(), Duration::ZERO, SECOND);
        let running = steady(&engine, &meter, schedule, &mut Keys::new(1, 0.0)).await;
        let (load, sent) = (
            meter.load(Duration::ZERO, Default::default()),
            engine.observer.load(Relaxed),
        );
        let unstarted = running.unwrap().len();
        assert!(unstarted < SPAWN_BATCH, "{unstarted}");
        assert_eq!(load.overdue, rate - (sent + unstarted) as u64);
    }

    #[tokio::test]
    async fn buyer_gives_up_after_its_retries_or_its_wait() {
        for (outcome, sent) in [
            (Outcome::Unknown, 1 + BUYER_RETRIES),
            (Outcome::Dismissed, 1),
        ] {
            let inventory = Inventory::new(Seating::Checked, 1, 1, 0.0);
            let buyer = Buyer {
                number: 0,
                wish: [0.0; 2],
                work: Duration::ZERO,
                arrival_ns: now_ns(),
            };
            let engine = engine(Some(outcome));
            buyer.shop(&engine, &inventory).await;
            assert_eq!(engine.observer.load(Relaxed), sent as usize);
            assert_eq!(inventory.result().unserved, 1);
        }
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        assert_eq!(backoff(0, 0.0), BACKOFF_MIN / 2);
        assert_eq!(backoff(1, 1.0), BACKOFF_MIN * 2);
        assert_eq!(backoff(u32::MAX, 1.0), BACKOFF_MAX);
    }

    #[test]
    fn arrival_rate_halves_every_half_life() {
        let crowd = Crowd {
            buyers: 7,
            period_ns: 500..3_500,
            half_life: Some(Duration::from_nanos(1_000)),
        };
        // Four buyers arrive in the first half-life, two in the second and one in the third.
        for (arrived, at_ns) in [(0.0, 500), (4.0, 1_500), (6.0, 2_500), (7.0, 3_500)] {
            assert!(crowd.arrival_ns(arrived / 7.0).abs_diff(at_ns) <= 1);
        }
    }

    #[test]
    fn skew_favors_the_first_key() {
        for (skew, expected) in [(0.0, 0..30), (1.0, 150..250)] {
            let mut keys = Keys::new(100, skew);
            let first = (0..1_000).filter(|_| keys.draw() == 0).count();
            assert!(expected.contains(&first), "{first}");
        }
    }
}
