use ticketing_core::metrics::cluster_view::{ClusterState, ClusterView, MemberView};
use ticketing_core::metrics::counters::ReplicaCounters;
use ticketing_raftlog::{Durability, NodeId};

use super::*;

/// A node with two shards, and a clock that only [`Node::after`] advances.
struct Node {
    view: NodeView,
    sampler: Sampler,
    now: Instant,
}

impl Node {
    fn new(cluster: Option<Arc<ClusterView>>) -> Self {
        let shards = vec![Arc::default(), Arc::default()];
        let consensus = Arc::new(ReplicaCounters::new(0));
        let id = NodeId([1; 16]);
        let view = NodeView::new(id, Durability::Sync, shards, consensus, cluster);
        let now = Instant::now();
        let sampler = Sampler::new(&view, now);
        Self { view, sampler, now }
    }

    fn after(&mut self, seconds: u64) -> Option<(Sample, Vec<String>)> {
        self.now += Duration::from_secs(seconds);
        self.sampler.sample(&self.view, self.now)
    }

    fn sample_after(&mut self, seconds: u64) -> Sample {
        self.after(seconds).expect("a sample").0
    }
}

fn times(history: &History, after_ms: u64) -> Vec<u64> {
    let entries = history.after(after_ms);
    entries.iter().map(|entry| entry.at_ms).collect()
}

#[test]
fn keeps_only_the_newest_samples() {
    let (history, limit) = (History::default(), HISTORY_SAMPLES as u64);
    for at_ms in 1..=limit + 10 {
        history.record(at_ms, Sample::default());
    }
    assert_eq!(times(&history, 0), Vec::from_iter(11..=limit + 10));
    assert_eq!(times(&history, limit + 8), [limit + 9, limit + 10]);
}

#[test]
fn times_increase_when_the_clock_is_set_back() {
    let history = History::default();
    for at_ms in [1_000, 2_000, 3_000, 4_000, 2_000, 2_500] {
        history.record(at_ms, Sample::default());
    }
    assert_eq!(times(&history, 0), [1_000, 2_000, 2_500]);
}

#[test]
fn keeps_samples_that_arrive_together() {
    let history = History::default();
    (0..3).for_each(|_| history.record(10, Sample::default()));
    assert_eq!(times(&history, 0), [10, 11, 12]);
}

#[test]
fn a_deposed_leader_contributes_only_its_refusals() {
    let history = History::default();
    let sample = |term, acquired_per_s, busy_per_s| Sample {
        term,
        acquired_per_s,
        busy_per_s,
        ..Sample::default()
    };
    history.record(1_000, sample(2, 200, 0));
    history.record(1_500, sample(1, 23, 5));
    history.record(2_000, sample(2, 201, 1));
    // Without a recent sample from a later term, this one is the best available.
    history.record(2_000 + CURRENT_FOR_MS, sample(1, 0, 7));
    let charted = Vec::from_iter(history.after(0).into_iter().map(|entry| entry.sample));
    assert_eq!(
        charted,
        [sample(2, 200, 0), sample(2, 201, 6), sample(1, 0, 7)]
    );
}

#[test]
fn rates_cover_all_shards_and_the_time_since_the_previous_sample() {
    let mut node = Node::new(None);
    for shard in &node.view.shards {
        shard.replies_acquired.add(100);
        shard.replies_released.add(90);
        shard.replies_busy.add(40);
        shard.replies_timed_out.add(3);
        shard.replies_indeterminate.add(2);
        shard.replies_error.add(1);
        shard.locks_held.set(5);
        shard.waiting.set(6);
        shard.connections.set(7);
    }
    let gauges = Sample {
        locks_held: 10,
        waiting: 12,
        connections: 14,
        ..Sample::default()
    };
    let expected = Sample {
        acquired_per_s: 100,
        released_per_s: 90,
        busy_per_s: 40,
        timed_out_per_s: 3,
        indeterminate_per_s: 2,
        error_per_s: 1,
        ..gauges.clone()
    };
    assert_eq!(node.sample_after(2), expected);
    assert_eq!(node.sample_after(1), gauges);
}

#[test]
fn percentiles_cover_only_their_interval() {
    let latency = |p50_us, p99_us| Some(Latency { p50_us, p99_us });
    let mut node = Node::new(None);
    let shards = node.view.shards.clone();
    // The buckets are 96 to 128 µs and 768 to 1,024 µs.
    (0..980).for_each(|_| shards[0].acquire_us.record(100));
    (0..20).for_each(|_| shards[1].acquire_us.record(1_000));
    assert_eq!(node.sample_after(1).acquire, latency(112, 896));

    shards[0].acquire_us.record(1_000);
    shards[0].release_us.record(100);
    node.view.consensus.append_us.record(u64::MAX);
    let sample = node.sample_after(1);
    assert_eq!(sample.acquire, latency(896, 1_021));
    assert_eq!(sample.release, latency(112, 128));
    // The overflow bucket has only a lower bound.
    assert_eq!(sample.log_append, latency(1 << 28, 1 << 28));

    assert_eq!(node.sample_after(1).acquire, None);
}

#[test]
fn sampling_follows_the_leadership() {
    let cluster = Arc::new(ClusterView::default());
    let mut node = Node::new(Some(Arc::clone(&cluster)));
    // This node is slot 1, and slot 2 is disconnected.
    let member = |slot: u8| MemberView {
        slot: Some(slot),
        node_id: format!("node-{slot}"),
        role: "follower",
        is_self: slot == 1,
        is_connected: slot != 2,
        ..MemberView::default()
    };
    let mut second = |leader_slot, busy| {
        let state = ClusterState {
            slot: 1,
            leader_slot,
            is_ready: leader_slot == Some(1),
            members: (0..3).map(member).collect(),
            ..ClusterState::default()
        };
        cluster.set(0, state);
        node.view.shards[0].replies_busy.add(busy);
        // Count terms along with the refusals. The sample after a step-down keeps the old term.
        node.view.consensus.term.set(busy);
        let (sample, peers) = node.after(1)?;
        assert_eq!(sample.term, busy.min(3));
        assert_eq!(sample.slot, Some(1));
        Some((sample.busy_per_s, peers.join(",")))
    };
    assert_eq!(second(Some(0), 1), None, "follower");
    assert_eq!(second(None, 2), Some((2, String::new())), "no leader");
    assert_eq!(second(Some(1), 3), Some((3, "node-0".into())), "leader");
    assert_eq!(second(Some(0), 4), Some((4, "node-0".into())), "step-down");
    assert_eq!(second(Some(0), 5), None, "follower again");
}
