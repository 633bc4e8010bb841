//! The cluster's recent activity, for the dashboard's charts.
//!
//! Only the leader serves requests, and its counters are lost when it dies. It therefore sends each
//! sample to its peers, and every node keeps the samples of all recent leaders.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};
use ticketing_core::channels::inspect::LockFilter;
use tokio::time::{MissedTickBehavior, interval};

use self::rooms::{RoomHistory, RoomPoint, SAMPLES_PER_POINT};
use super::metrics::Distribution;
use super::{NodeStatus, NodeView, Shards};
use crate::limits::{HISTORY_ROOM_POINTS, HISTORY_SAMPLES};
use crate::runtime;

/// Time between the samples of the dashboard's charts.
const HISTORY_INTERVAL: Duration = Duration::from_secs(1);
/// How many of the longest wait queues a sample names.
const HOT_KEYS_MAX: usize = 5;
/// A sample lacks the hot keys or the rooms if a shard takes longer to list them.
const LISTING_TIMEOUT: Duration = Duration::from_millis(250);
/// A p99 acquire latency that makes the log name the hottest key, as a timeout does.
const SLOW_ACQUIRE_US: u64 = 5_000_000;
/// The least time between two such log lines.
const HOT_KEY_LOG_INTERVAL: Duration = Duration::from_secs(10);

mod rooms;
#[cfg(test)]
mod tests;

/// A sample is current until the next one is overdue.
const CURRENT_FOR_MS: u64 = 2 * HISTORY_INTERVAL.as_millis() as u64;

/// One node's activity during one `HISTORY_INTERVAL`. The gauges are from the interval's end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sample {
    /// The slot of the measured node; `None` in single mode.
    slot: Option<u8>,
    /// The term in which that node led, or else its current term.
    term: u64,
    acquired_per_s: u64,
    released_per_s: u64,
    busy_per_s: u64,
    timed_out_per_s: u64,
    indeterminate_per_s: u64,
    error_per_s: u64,
    dismissed_per_s: u64,
    locks_held: u64,
    waiting: u64,
    connections: u64,
    acquire: Option<Latency>,
    release: Option<Latency>,
    hold: Option<Latency>,
    log_append: Option<Latency>,
    /// Longest wait queue first.
    hot_keys: Vec<HotKey>,
    /// The history moves these out of the sample, and keeps them for longer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rooms: Vec<RoomPoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HotKey {
    key: String,
    waiting: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Latency {
    p50_us: u64,
    p99_us: u64,
}

impl Sample {
    fn add_refusals(&mut self, other: &Self) {
        let add = |own: &mut u64, other| *own = own.saturating_add(other);
        add(&mut self.busy_per_s, other.busy_per_s);
        add(&mut self.timed_out_per_s, other.timed_out_per_s);
        add(&mut self.indeterminate_per_s, other.indeterminate_per_s);
        add(&mut self.error_per_s, other.error_per_s);
        add(&mut self.dismissed_per_s, other.dismissed_per_s);
    }
}

/// The last [`HISTORY_SAMPLES`] samples.
#[derive(Debug, Default)]
pub(super) struct History(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// Oldest first.
    list: VecDeque<Entry>,
    /// The refusals of deposed leaders, to be added to the next sample.
    carried: Sample,
    rooms: RoomHistory,
}

#[derive(Clone, Debug, Serialize)]
struct Entry {
    /// When this node took or received the sample, so that the nodes' clocks need not agree.
    at_ms: u64,
    #[serde(flatten)]
    sample: Sample,
}

impl History {
    /// Appends a sample. `at_ms` is the current time in Unix milliseconds.
    pub(super) fn record(&self, mut at_ms: u64, mut sample: Sample) {
        let Entries {
            list,
            carried,
            rooms,
        } = &mut *self.lock();
        if let Some(last) = list.back()
            && last.at_ms.abs_diff(at_ms) < CURRENT_FOR_MS
        {
            if sample.term < last.sample.term {
                // A deposed leader's rates would show as an outage while its successor is serving.
                return carried.add_refusals(&sample);
            }
            // Samples arrive in a burst after a stall.
            at_ms = at_ms.max(last.at_ms + 1);
        }
        sample.add_refusals(&std::mem::take(carried));
        // The charts need increasing times, even if the clock is set back.
        list.retain(|entry| entry.at_ms < at_ms);
        if list.len() == HISTORY_SAMPLES {
            list.pop_front();
        }
        rooms.record(at_ms, std::mem::take(&mut sample.rooms));
        list.push_back(Entry { at_ms, sample });
    }

    fn after(&self, after_ms: u64) -> Vec<Entry> {
        let entries = self.lock();
        let newer = entries.list.iter().filter(|entry| entry.at_ms > after_ms);
        newer.cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Deserialize)]
pub(super) struct HistoryQuery {
    #[serde(default)]
    after_ms: u64,
}

/// The response of `/history`.
#[derive(Serialize)]
pub(super) struct HistoryResponse {
    now_ms: u64,
    interval_ms: u128,
    samples_max: usize,
    samples: Vec<Entry>,
    room_points_max: usize,
    room_points: Vec<RoomPoint>,
}

pub(super) async fn handle(
    State(history): State<Arc<History>>,
    Query(query): Query<HistoryQuery>,
) -> Json<HistoryResponse> {
    Json(HistoryResponse {
        samples: history.after(query.after_ms),
        now_ms: runtime::unix_ms(),
        interval_ms: HISTORY_INTERVAL.as_millis(),
        samples_max: HISTORY_SAMPLES,
        room_points_max: HISTORY_ROOM_POINTS,
        room_points: history.lock().rooms.after(query.after_ms),
    })
}

/// Samples this node's counters forever. `send` passes a sample to the peer with the given node ID.
pub(super) async fn run(
    view: Arc<NodeView>,
    shards: Shards,
    history: Arc<History>,
    send: impl Fn(&str, &Sample),
) {
    let mut ticks = interval(HISTORY_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut sampler = Sampler::new(&view, Instant::now());
    let mut log = HotKeyLog::default();
    for count in 0.. {
        ticks.tick().await;
        if let Some((mut sample, peers)) = sampler.sample(&view, Instant::now()) {
            if sample.waiting > 0 {
                sample.hot_keys = hot_keys(shards.clone()).await.unwrap_or_default();
            }
            if count % SAMPLES_PER_POINT == 0 {
                sample.rooms = room_points(shards.clone()).await.unwrap_or_default();
            }
            log.observe(&sample);
            peers.iter().for_each(|peer| send(peer, &sample));
            history.record(runtime::unix_ms(), sample);
        }
    }
}

async fn hot_keys(shards: Shards) -> Option<Vec<HotKey>> {
    let list = move || shards.locks(&LockFilter::Contended(HOT_KEYS_MAX), LISTING_TIMEOUT);
    let locks = tokio::task::spawn_blocking(list).await.ok()??.into_iter();
    let hot_keys = locks.map(|lock| HotKey {
        key: lock.key,
        waiting: lock.waiting,
    });
    Some(hot_keys.collect())
}

async fn room_points(shards: Shards) -> Option<Vec<RoomPoint>> {
    let found = tokio::task::spawn_blocking(move || shards.rooms(LISTING_TIMEOUT))
        .await
        .ok()??;
    Some(found.rooms.into_iter().filter_map(RoomPoint::new).collect())
}

/// Names the hottest key of a slow sale in the log, which outlasts the history.
#[derive(Default)]
struct HotKeyLog {
    /// From the previous sample, because a queue whose waiters have timed out is gone.
    previous: Option<HotKey>,
    logged: Option<Instant>,
}

impl HotKeyLog {
    fn observe(&mut self, sample: &Sample) {
        let previous = std::mem::replace(&mut self.previous, sample.hot_keys.first().cloned());
        let hottest = previous.iter().chain(&self.previous);
        let is_slow = sample.acquire.is_some_and(|it| it.p99_us > SLOW_ACQUIRE_US);
        if (is_slow || sample.timed_out_per_s > 0)
            && (self.logged).is_none_or(|at| at.elapsed() >= HOT_KEY_LOG_INTERVAL)
            && let Some(HotKey { key, waiting }) = hottest.max_by_key(|it| it.waiting)
        {
            self.logged = Some(Instant::now());
            tracing::warn!(?key, waiting, "acquires are slow; longest wait queue");
        }
    }
}

/// Turns the node's cumulative counters into samples.
struct Sampler {
    previous: Totals,
    /// The term, if this node was the leader at the previous sample.
    led_in: Option<u64>,
}

impl Sampler {
    fn new(view: &NodeView, now: Instant) -> Self {
        Self {
            previous: Totals::read(view, now),
            led_in: None,
        }
    }

    /// Returns the activity since the previous call, and the peers that should receive it. Returns
    /// `None` on a follower, which gets its samples from the leader.
    fn sample(&mut self, view: &NodeView, now: Instant) -> Option<(Sample, Vec<String>)> {
        let status = view.status();
        let before = std::mem::replace(&mut self.previous, Totals::read(view, now));
        let term = view.consensus.term.get();
        let previous = std::mem::replace(&mut self.led_in, status.is_leader().then_some(term));
        let led_in = self.led_in.or(previous);
        // A former leader sends one more sample, which has the requests that its step-down failed.
        let peers = if led_in.is_some() {
            let peers = status.connected_peers();
            peers.map(|peer| peer.node_id.clone()).collect()
        } else if status.cluster.as_ref()?.leader_slot.is_none() {
            // Without a leader, each node charts its own replies, so that an outage is visible.
            Vec::new()
        } else {
            return None;
        };
        let term = led_in.unwrap_or(term);
        Some((self.previous.since(&before, &status, term), peers))
    }
}

/// The cumulative counters at one instant. The histograms are in microseconds.
struct Totals {
    at: Instant,
    acquired: u64,
    released: u64,
    busy: u64,
    timed_out: u64,
    indeterminate: u64,
    error: u64,
    dismissed: u64,
    acquire: Distribution,
    release: Distribution,
    hold: Distribution,
    log_append: Distribution,
}

impl Totals {
    fn read(view: &NodeView, at: Instant) -> Self {
        let shards = || view.shards.iter();
        Self {
            at,
            acquired: view.sum(|shard| &shard.replies_acquired),
            released: view.sum(|shard| &shard.replies_released),
            busy: view.sum(|shard| &shard.replies_busy),
            timed_out: view.sum(|shard| &shard.replies_timed_out),
            indeterminate: view.sum(|shard| &shard.replies_indeterminate),
            error: view.sum(|shard| &shard.replies_error),
            dismissed: view.sum(|shard| &shard.replies_dismissed),
            acquire: Distribution::of(shards().map(|shard| &shard.acquire_us), 1.0),
            release: Distribution::of(shards().map(|shard| &shard.release_us), 1.0),
            hold: Distribution::of(shards().map(|shard| &shard.hold_us), 1.0),
            log_append: Distribution::of(std::iter::once(&view.consensus.append_us), 1.0),
        }
    }

    fn since(&self, before: &Self, status: &NodeStatus, term: u64) -> Sample {
        let elapsed = self.at - before.at;
        let rate = |of: fn(&Self) -> u64| per_second(of(self).saturating_sub(of(before)), elapsed);
        Sample {
            slot: status.cluster.as_ref().map(|cluster| cluster.slot),
            term,
            acquired_per_s: rate(|totals| totals.acquired),
            released_per_s: rate(|totals| totals.released),
            busy_per_s: rate(|totals| totals.busy),
            timed_out_per_s: rate(|totals| totals.timed_out),
            indeterminate_per_s: rate(|totals| totals.indeterminate),
            error_per_s: rate(|totals| totals.error),
            dismissed_per_s: rate(|totals| totals.dismissed),
            locks_held: status.locks_held,
            waiting: status.waiting,
            connections: status.connections,
            acquire: Latency::between(&before.acquire, &self.acquire),
            release: Latency::between(&before.release, &self.release),
            log_append: Latency::between(&before.log_append, &self.log_append),
            hold: Latency::between(&before.hold, &self.hold),
            hot_keys: Vec::new(),
            rooms: Vec::new(),
        }
    }
}

fn per_second(count: u64, elapsed: Duration) -> u64 {
    (count as f64 / elapsed.as_secs_f64()).round() as u64
}

impl Latency {
    /// The percentiles of the values recorded between two readings, or `None` if there are none.
    fn between(before: &Distribution, after: &Distribution) -> Option<Self> {
        let buckets: Vec<_> = (after.buckets.iter().zip(&before.buckets))
            .map(|(&(bound, count), &(_, earlier))| (bound, count.saturating_sub(earlier)))
            .collect();
        Some(Self {
            p50_us: quantile(&buckets, 0.5)?,
            p99_us: quantile(&buckets, 0.99)?,
        })
    }
}

/// Interpolates within the bucket, like Prometheus's `histogram_quantile`.
fn quantile(buckets: &[(f64, u64)], fraction: f64) -> Option<u64> {
    let total: u64 = buckets.iter().map(|(_, count)| count).sum();
    let mut rank = fraction * total as f64;
    let mut lower = 0.0;
    for &(upper, count) in buckets {
        let count = count as f64;
        if count > 0.0 && rank <= count {
            let width = if upper.is_finite() {
                upper - lower
            } else {
                0.0
            };
            return Some((lower + width * rank / count).round() as u64);
        }
        rank -= count;
        lower = upper;
    }
    None
}
