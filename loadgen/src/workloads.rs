//! The open-loop workloads, which send requests on a schedule regardless of the replies.
//!
//! Each returns its unfinished tasks once it has sent its last request.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clock::now_ns;
use crate::engine::{Engine, LockClient, Observer, Outcome};
use crate::sale::{Inventory, Zipf};

/// Bounds memory use when the service cannot keep up.
const IN_FLIGHT_MAX: usize = 200_000;
const BUYER_RETRIES: usize = 5;
const BUYER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Acquires random keys, `rate` times per second, until the engine is stopped.
pub async fn steady(
    engine: &Arc<Engine<impl LockClient, impl Observer>>,
    start_ns: u64,
    rate: u64,
    keys: u32,
) -> Result<JoinSet<()>, String> {
    let mut running = JoinSet::new();
    let mut rng = Rng::with_seed(0x5eed);
    let mut number = 0_u64;
    while !engine.is_stopping() {
        let due_ns = start_ns + number * 1_000_000_000 / rate;
        if due_ns > now_ns() {
            engine.sleep_until(due_ns).await;
            reap(&mut running)?;
            continue;
        }
        if running.len() >= IN_FLIGHT_MAX {
            // When the loop is behind schedule, finished tasks pile up in `running`. Remove them
            // before concluding that too many are in flight.
            reap(&mut running)?;
            tokio::task::yield_now().await;
        }
        if running.len() >= IN_FLIGHT_MAX {
            return Err(format!(
                "{IN_FLIGHT_MAX} acquires are in flight: the service cannot sustain --rate {rate}"
            ));
        }
        let (engine, key) = (Arc::clone(engine), rng.u32(..keys));
        running.spawn(async move {
            engine.pair(number as usize, vec![key], Some(due_ns)).await;
        });
        number += 1;
    }
    Ok(running)
}

fn reap(running: &mut JoinSet<()>) -> Result<(), String> {
    while let Some(result) = running.try_join_next() {
        result.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Starts each buyer at a random time within `period_ns`.
pub async fn sale(
    engine: &Arc<Engine<impl LockClient, impl Observer>>,
    period_ns: std::ops::Range<u64>,
    inventory: &Arc<Inventory>,
    buyers: u32,
    skew: f64,
) -> JoinSet<()> {
    let events = Zipf::new(inventory.events(), skew);
    let seats = Zipf::new(inventory.per_event(), skew);
    let mut rng = Rng::with_seed(0x5a1e);
    let mut arrivals: Vec<_> = (0..buyers)
        .map(|_| {
            let seat = inventory.seat(events.at(rng.f64()), seats.at(rng.f64()));
            let work_ms = engine.params.hold.mul_f64(2.0 * rng.f64()).as_millis() as u64;
            (rng.u64(period_ns.clone()), seat, work_ms)
        })
        .collect();
    arrivals.sort_unstable();

    let mut running = JoinSet::new();
    for (buyer, (at_ns, seat, work_ms)) in (0_u32..).zip(arrivals) {
        engine.sleep_until(at_ns).await;
        if engine.is_stopping() {
            break;
        }
        let (engine, inventory) = (Arc::clone(engine), Arc::clone(inventory));
        running.spawn(async move {
            let inventory = &*inventory;
            inventory.record_arrival();
            let buy = |token: Option<u64>| async move {
                if inventory.is_free(seat) {
                    sleep(Duration::from_millis(work_ms)).await;
                    inventory.sell(seat, buyer, token.unwrap_or(0));
                }
            };
            for _ in 0..=BUYER_RETRIES {
                let pair = engine.pair_with(buyer as usize, vec![seat], Some(at_ns), buy);
                match pair.await {
                    Outcome::Granted => return,
                    Outcome::TimedOut | Outcome::Busy | Outcome::Invalid => break,
                    _ if engine.is_stopping() => break,
                    _ => sleep(BUYER_RETRY_DELAY).await,
                }
            }
            inventory.record_unserved();
        });
    }
    running
}
