//! Metrics in the Prometheus text format.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use ticketing_core::locks::Refusal;
use ticketing_core::metrics::cluster_view::ClusterState;
use ticketing_core::metrics::counters::{Counter, DurationHistogram, Histogram, ShardCounters};
use ticketing_core::metrics::health::{Problem, Problems};

use super::credential_metrics::CredentialMetrics;
use super::{NodeStatus, NodeView, Rooms};

/// Encodes the current values of all metrics.
pub(super) fn encode(view: &NodeView, rooms: Rooms) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::with_prefix("ticketing");
    registry.register_collector(Box::new(Snapshot::of(view)));
    registry.register_collector(Box::new(CredentialMetrics(view.credentials.get())));
    registry.register_collector(Box::new(rooms));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

/// Excludes the mapped log, whose pages the kernel can reclaim.
fn anonymous_bytes() -> Option<u64> {
    let pages = procfs::process::Process::myself().ok()?.statm().ok()?;
    Some(pages.resident.saturating_sub(pages.shared) * procfs::page_size())
}

/// Durations are recorded in microseconds and exposed in seconds.
const PER_SECOND: f64 = 1e6;

type OfShard = fn(&ShardCounters) -> &Counter;

/// Counters, summed over all shards.
const COUNTERS: &[(&str, &str, OfShard)] = &[
    ("connections_accepted", "Connections accepted", |s| {
        &s.accepted
    }),
    ("accept_errors", "Failed accept calls", |s| &s.accept_errors),
    (
        "handshakes_refused",
        "Handshakes that failed authentication",
        |s| &s.handshakes_refused,
    ),
    (
        "handshakes_dropped",
        "Handshakes that were aborted or timed out",
        |s| &s.handshakes_dropped,
    ),
    (
        "connections_malformed",
        "Connections closed for malformed framing",
        |s| &s.malformed,
    ),
    (
        "connections_silent",
        "Connections closed for missing heartbeats or a TCP timeout",
        |s| &s.silent,
    ),
    ("acquires", "Acquires received", |s| &s.acquires),
    ("resumes", "Acquires that were resumes", |s| &s.resumes),
    (
        "late_resumes",
        "Resumes with a sequence number that arrived outside a grace period",
        |s| &s.late_resumes,
    ),
    ("cancels", "Cancels received", |s| &s.cancels),
    (
        "stale_attempts",
        "Acquire attempts that were superseded or cancelled",
        |s| &s.stale_attempts,
    ),
    ("releases", "Releases received", |s| &s.releases),
    (
        "requests_forwarded",
        "Requests forwarded to the shard that owns their key",
        |s| &s.forwarded,
    ),
    ("expired", "Leases that expired", |s| &s.expired),
    (
        "grants_abandoned",
        "Grants released because the client had disconnected or timed out",
        |s| &s.grants_abandoned,
    ),
    ("force_releases", "Locks released with force-release", |s| {
        &s.force_releases
    }),
    (
        "grants_rejected",
        "Committed grants rejected because the key was held",
        |s| &s.grants_rejected,
    ),
];

/// Reply counters by kind, summed over all shards.
const REPLIES: &[(&str, OfShard)] = &[
    ("acquired", |s| &s.replies_acquired),
    ("released", |s| &s.replies_released),
    ("not_found", |s| &s.replies_not_found),
    ("timed_out", |s| &s.replies_timed_out),
    ("held", |s| s.refusals(Refusal::KeyHeld)),
    ("busy", |s| &s.replies_busy),
    ("dismissed", |s| &s.replies_dismissed),
    ("indeterminate", |s| &s.replies_indeterminate),
    ("error", |s| &s.replies_error),
    ("moved", |s| &s.replies_moved),
];

/// Gauges, summed over all shards.
const GAUGES: &[(&str, &str, OfShard)] = &[
    ("connections", "Authenticated client connections", |s| {
        &s.connections
    }),
    ("unauthenticated", "Connections in the handshake", |s| {
        &s.unauthenticated
    }),
    ("locks_held", "Locks held", |s| &s.locks_held),
    ("locks_shared", "Shared locks and permits held", |s| {
        &s.locks_shared
    }),
    (
        "locks_limit",
        "The most locks that this node admits as leader",
        |s| &s.locks_limit,
    ),
    ("waiting", "Requests in wait queues", |s| &s.waiting),
];

#[derive(Debug)]
struct Snapshot {
    counters: Vec<(&'static str, &'static str, u64)>,
    gauges: Vec<(&'static str, &'static str, u64)>,
    replies: Vec<(&'static str, u64)>,
    refusals: Vec<(&'static str, u64)>,
    times: Vec<(&'static str, &'static str, Distribution)>,
    batches: Distribution,
    channels: Vec<(&'static str, usize)>,
    status: NodeStatus,
    own_problems: Problems,
    cluster: ClusterState,
}

/// Merged histograms: the sum of all samples, and each bucket's upper bound and count.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    sum: f64,
    pub(super) buckets: Vec<(f64, u64)>,
}

impl Distribution {
    /// Merges `histograms`, dividing their values by `per_unit`.
    pub(super) fn of<'a, const FIRST_BIT: u32, const BUCKETS: usize>(
        histograms: impl Iterator<Item = &'a Histogram<FIRST_BIT, BUCKETS>>,
        per_unit: f64,
    ) -> Self {
        let mut all = Self::default();
        for histogram in histograms {
            all.sum += histogram.sum() as f64 / per_unit;
            for (at, (bound, count)) in histogram.buckets().enumerate() {
                match all.buckets.get_mut(at) {
                    Some((_, sum)) => *sum += count,
                    None => {
                        let bound = bound.map_or(f64::INFINITY, |bound| bound as f64 / per_unit);
                        all.buckets.push((bound, count));
                    }
                }
            }
        }
        all
    }

    fn encode(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        (name, help, unit): (&str, &str, Option<&Unit>),
    ) -> Result<(), std::fmt::Error> {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder
            .encode_descriptor(name, help, unit, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }
}

impl Snapshot {
    fn of(view: &NodeView) -> Self {
        let consensus = &view.consensus;
        let mut counters: Vec<_> = COUNTERS
            .iter()
            .map(|&(name, help, of)| (name, help, view.sum(of)))
            .collect();
        counters.extend([
            (
                "log_batches",
                "Log batches written",
                consensus.batches.get(),
            ),
            (
                "log_commands",
                "Log entries written",
                consensus.commands.get(),
            ),
            (
                "executor_stalls",
                "Times a shard or the replica made no progress for two seconds",
                view.stalls.total.get(),
            ),
            (
                "stderr_lines_dropped",
                "Log lines lost because stderr was blocked or failed",
                ticketing_console::dropped_lines(),
            ),
            (
                "stderr_lines_suppressed",
                "Log lines suppressed by the rate limit",
                crate::runtime::logging::suppressed_lines(),
            ),
            ("log_syncs", "Log syncs", consensus.syncs.get()),
            ("snapshots", "Snapshots written", consensus.snapshots.get()),
            (
                "scrubbed_bytes",
                "Bytes of log and snapshot verified in the background",
                consensus.scrubbed_bytes.get(),
            ),
            (
                "scrub_passes",
                "Completed scrubs of the log and snapshot",
                consensus.scrub_passes.get(),
            ),
            (
                "storage_errors",
                "Damaged files found while running",
                consensus.storage_errors.get(),
            ),
            (
                "leader_changes",
                "Leader changes seen by this node",
                view.cluster
                    .as_ref()
                    .map_or(0, |cluster| cluster.leader_changes_total()),
            ),
        ]);
        let mut gauges: Vec<_> = GAUGES
            .iter()
            .map(|&(name, help, of)| (name, help, view.sum(of)))
            .collect();
        gauges.extend([
            ("shards", "Number of shards", view.shards.len() as u64),
            (
                "memory_used_bytes",
                "Anonymous resident memory",
                anonymous_bytes().unwrap_or(0),
            ),
            (
                "memory_limit_bytes",
                "The memory that the process could use at startup",
                consensus.memory_limit_bytes.get(),
            ),
            ("term", "Raft term", consensus.term.get()),
            ("last_index", "Last log index", consensus.last_index.get()),
            (
                "persisted_index",
                "Last persisted log index",
                consensus.persisted_index.get(),
            ),
            (
                "commit_index",
                "Last committed log index",
                consensus.commit_index.get(),
            ),
            (
                "proposal_bytes_waiting",
                "Bytes of proposals waiting to be appended",
                consensus.waiting_bytes.get(),
            ),
            (
                "log_segments",
                "Segment files of the log",
                consensus.segments.get(),
            ),
            (
                "log_full",
                "1 while the disk is too full for a new log segment and acquires are rejected as \
                 Busy",
                consensus.log_full.get(),
            ),
            (
                "storage_damaged",
                "1 until the damaged files have been replaced",
                consensus.storage_damaged.get(),
            ),
            (
                "storage_volatile",
                "1 if the data directory is on storage that is not durable",
                consensus.storage_volatile.get(),
            ),
            (
                "grant_wait_seconds",
                "Time until a single node grants locks again after a dropped write",
                consensus.grant_wait_ms.get().div_ceil(1_000),
            ),
            (
                "snapshot_index",
                "Last log index in the newest snapshot",
                consensus.snapshot_index.get(),
            ),
            (
                "snapshot_bytes",
                "Size of the newest snapshot",
                consensus.snapshot_bytes.get(),
            ),
        ]);
        let status = view.status();
        let cluster = status.cluster.as_ref();
        let is_leader = cluster.map_or(view.is_serving(), |cluster| cluster.is_ready);
        let knows_leader = cluster.map_or(is_leader, |cluster| cluster.leader_slot.is_some());
        gauges.extend([
            (
                "leading",
                "1 while this node is the leader and ready to serve",
                u64::from(is_leader),
            ),
            (
                "leader_known",
                "1 while this node knows the leader",
                u64::from(knows_leader),
            ),
            (
                "config_reload_failed",
                "1 if the last config reload failed",
                u64::from(status.secrets.reload_error.is_some()),
            ),
            (
                "start_time_seconds",
                "Process start as a Unix timestamp",
                view.started_ms / 1_000,
            ),
        ]);
        // If statvfs fails, omit the disk metrics instead of reporting wrong values.
        if let size_bytes @ 1.. = view.consensus.disk_size_bytes.get() {
            gauges.extend([
                (
                    "disk_free_bytes",
                    "Free space on the data directory's file system",
                    view.consensus.disk_free_bytes.get(),
                ),
                (
                    "disk_size_bytes",
                    "Size of the data directory's file system",
                    size_bytes,
                ),
            ]);
        }
        let from_shards = |of: fn(&ShardCounters) -> &DurationHistogram| {
            Distribution::of(view.shards.iter().map(|shard| of(shard)), PER_SECOND)
        };
        let of_log = |times| Distribution::of(std::iter::once(times), PER_SECOND);
        Self {
            times: vec![
                (
                    "acquire",
                    "Latency of granted acquires, including time in the wait queue",
                    from_shards(|shard| &shard.acquire_us),
                ),
                (
                    "release",
                    "Latency of successful releases",
                    from_shards(|shard| &shard.release_us),
                ),
                (
                    "hold",
                    "Time from a grant to its release or expiry; reported by the leader",
                    from_shards(|shard| &shard.hold_us),
                ),
                (
                    "parse",
                    "Time from reading requests to routing them",
                    from_shards(|shard| &shard.parse_us),
                ),
                (
                    "queue",
                    "Time that proposals wait before the leader appends them",
                    of_log(&consensus.queue_us),
                ),
                (
                    "apply",
                    "Time from a commit on the leader until a shard starts applying it",
                    from_shards(|shard| &shard.apply_us),
                ),
                (
                    "reply",
                    "Time to apply entries and write the replies to their sockets",
                    from_shards(|shard| &shard.reply_us),
                ),
                (
                    "commit",
                    "Time from appending a batch on the leader to its commit",
                    of_log(&consensus.commit_us),
                ),
                (
                    "log_append",
                    "Time from building a log batch until it is written and synced",
                    of_log(&consensus.append_us),
                ),
            ],
            batches: Distribution::of(std::iter::once(&consensus.batch_entries), 1.0),
            channels: view
                .channels
                .as_ref()
                .map_or_else(Vec::new, |channels| channels.depths().to_vec()),
            status,
            own_problems: view.health().get(),
            cluster: view.cluster.as_ref().map(|it| it.get()).unwrap_or_default(),
            counters,
            gauges,
            refusals: Refusal::ALL
                .iter()
                .map(|&it| (it.label(), view.sum(|shard| shard.refusals(it))))
                .collect(),
            replies: REPLIES
                .iter()
                .map(|&(kind, of)| (kind, view.sum(of)))
                .collect(),
        }
    }
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        for &(name, help, value) in &self.counters {
            let counter = ConstCounter::new(value);
            let metric = encoder.encode_descriptor(name, help, None, counter.metric_type())?;
            counter.encode(metric)?;
        }
        for &(name, help, value) in &self.gauges {
            // The conversion never saturates: even log indexes stay below 2^53.
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            let metric = encoder.encode_descriptor(name, help, None, gauge.metric_type())?;
            gauge.encode(metric)?;
        }
        counters_by_label(
            &mut encoder,
            ("replies", "Replies sent"),
            "kind",
            &self.replies,
        )?;
        let metric = ("refusals", "Requests and connections refused");
        counters_by_label(&mut encoder, metric, "reason", &self.refusals)?;
        for (name, help, times) in &self.times {
            times.encode(&mut encoder, (name, help, Some(&Unit::Seconds)))?;
        }
        let of_batches = ("log_batch_entries", "Entries per log batch", None);
        self.batches.encode(&mut encoder, of_batches)?;
        let channels = self
            .channels
            .iter()
            .map(|&(kind, depth)| (kind.to_owned(), depth as u64));
        let help = "Messages queued in the fullest cross-core channel of each kind";
        by_label(&mut encoder, ("channel_depth", help), "channel", channels)?;
        let others = self.status.members.iter().filter(|member| !member.is_self);
        let others = others.filter_map(|member| Some((member.slot?.to_string(), member)));
        let connected = others
            .clone()
            .map(|(slot, member)| (slot, u64::from(member.is_connected)));
        let help = "1 while this node is connected to the peer in the given slot";
        by_label(&mut encoder, ("member_connected", help), "slot", connected)?;
        let own = Problem::ALL
            .iter()
            .map(|&it| (it.label().to_owned(), self.own_problems.contains(it).into()));
        let help = "1 while this node has the given problem";
        by_label(&mut encoder, ("unhealthy", help), "reason", own)?;
        let help = "1 while the peer in the given slot has the given problem";
        let mut metric =
            encoder.encode_descriptor("member_unhealthy", help, None, MetricType::Gauge)?;
        for (slot, member) in others.clone() {
            for reason in Problem::ALL.iter().map(|it| it.label()) {
                let is_present = self
                    .status
                    .problems_of(member)
                    .any(|it| it.reason == reason);
                let labels = [("slot", slot.as_str()), ("reason", reason)];
                ConstGauge::new(i64::from(is_present)).encode(metric.encode_family(&labels)?)?;
            }
        }
        let help = "1 while the voter in the given slot differs from most in the given setting";
        let mut metric =
            encoder.encode_descriptor("member_differs", help, None, MetricType::Gauge)?;
        // During a replacement two members share a slot, and a series must not repeat.
        let differences = self.cluster.members.iter().flat_map(|member| {
            let all = member.differences.iter();
            all.filter_map(|it| Some((member.slot?.to_string(), it.setting.as_str())))
        });
        for (slot, setting) in std::collections::BTreeSet::from_iter(differences) {
            let labels = [("slot", slot.as_str()), ("setting", setting)];
            ConstGauge::new(1).encode(metric.encode_family(&labels)?)?;
        }
        // A member that has never replied to this leader lacks at least the entries of its term.
        let lag = others
            .filter_map(|(slot, member)| Some((slot, member.lag.or(self.cluster.term_entries)?)));
        let help = "Log entries by which the peer in the given slot lags; reported by the leader";
        by_label(&mut encoder, ("member_lag", help), "slot", lag)?;
        let status = &self.status;
        let expiries = status
            .secrets
            .certificates
            .iter()
            .map(|it| (it.certificate.clone(), it.expires_at_s.cast_unsigned()));
        let metric = (
            "certificate_expiry_time_seconds",
            "Expiry of a TLS certificate in use, as a Unix timestamp",
        );
        by_label(&mut encoder, metric, "certificate", expiries)?;
        let build = Info::new([
            ("version", status.version.clone()),
            ("mode", status.mode.clone()),
            ("durability", status.durability.clone()),
        ]);
        let help = "Server version, mode and durability";
        let metric = encoder.encode_descriptor("build", help, None, build.metric_type())?;
        build.encode(metric)
    }
}

/// Encodes a gauge family with one label.
fn by_label(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    label: &str,
    values: impl Iterator<Item = (String, u64)>,
) -> Result<(), std::fmt::Error> {
    let family: Family<[(String, String); 1], Gauge> = Family::default();
    for (of, value) in values {
        let labels = [(label.to_owned(), of)];
        let gauge = family.get_or_create(&labels);
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
    }
    let metric = encoder.encode_descriptor(name, help, None, family.metric_type())?;
    family.encode(metric)
}

fn counters_by_label(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    label: &str,
    values: &[(&str, u64)],
) -> Result<(), std::fmt::Error> {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    values.iter().try_for_each(|&(of, value)| {
        ConstCounter::new(value).encode(metric.encode_family(&[(label, of)])?)
    })
}
