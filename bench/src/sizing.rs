//! Splits the leader's CPU time into fixed and marginal costs, and projects to more cores.

use crate::format_number;
use crate::throughput::{Load, Sample, Trial, loads_in, median_of};

/// The projection's time between batches, which the sizing guide states.
const BATCH_INTERVAL_US: f64 = 2_000.0;
const SHARDS: [f64; 5] = [1.0, 2.0, 4.0, 8.0, 16.0];

/// The CPU time of one executor.
struct Cost {
    per_batch_us: f64,
    per_pair_us: f64,
}

/// A Markdown table of the fixed and marginal costs.
pub fn cost_table(trials: &[Trial]) -> String {
    let mut table =
        "| executor | fixed, us/batch | marginal, us/pair |\n|---|--:|--:|\n".to_owned();
    let names = [
        "consensus",
        "a shard, pipelined",
        "a shard, one request per connection",
    ];
    for (name, cost) in names.iter().zip(costs(trials)) {
        let [fixed, marginal] = [cost.per_batch_us, cost.per_pair_us].map(two_digits);
        table += &format!("| {name} | {fixed} | {marginal} |\n");
    }
    table
}

/// A Markdown table of the rate at which the first executor saturates, by shard count.
pub fn projection_table(trials: &[Trial]) -> String {
    let mut table = "| shards | pairs/s, pipelined | limited by | pairs/s, one request per \
                     connection | limited by |\n|--:|--:|---|--:|---|\n"
        .to_owned();
    let [consensus, per_shard @ ..] = costs(trials).map(|it| it.pairs_per_s());
    for shards in SHARDS {
        let cells = per_shard.map(|rate| match shards * rate {
            rate if rate < consensus => two_digits(rate) + " | shards",
            _ => two_digits(consensus) + " | consensus",
        });
        table += &format!("| {shards} | {} |\n", cells.join(" | "));
    }
    table
}

fn costs(trials: &[Trial]) -> [Cost; 3] {
    let shards = trials.first().map_or(1, |it| it.own.shards) as f64;
    [
        Cost::fit(trials, Load::Pipelined, 1.0, |it| it.consensus_us),
        Cost::fit(trials, Load::Pipelined, shards, |it| it.shard_us),
        Cost::fit(trials, Load::Connections, shards, |it| it.shard_us),
    ]
}

impl Cost {
    /// The cheapest batches of any load give the fixed cost, and the rest of `load`'s time is
    /// marginal. A regression would not do, because the marginal cost differs between the loads.
    fn fit(trials: &[Trial], load: Load, threads: f64, cpu_us: fn(Sample) -> f64) -> Self {
        let batch_us = |load| median_of(trials, load, |it| cpu_us(it.own) * it.own.pairs_per_batch);
        let fixed_us = loads_in(trials).map(batch_us).fold(f64::INFINITY, f64::min);
        let marginal_us = |it: &Trial| cpu_us(it.own) - fixed_us / it.own.pairs_per_batch;
        Self {
            per_batch_us: fixed_us / threads,
            per_pair_us: median_of(trials, load, marginal_us).max(0.0),
        }
    }

    fn pairs_per_s(&self) -> f64 {
        (1.0 - self.per_batch_us / BATCH_INTERVAL_US).max(0.0) * 1e6 / self.per_pair_us
    }
}

/// More digits would overstate the precision.
fn two_digits(value: f64) -> String {
    format_number(format!("{value:.1e}").parse().unwrap_or(value))
}

#[test]
fn cost_per_batch_is_not_charged_to_every_pair() {
    let trial = |(load, pairs_per_batch, shard_us, consensus_us)| Trial {
        load,
        own: Sample {
            shard_us,
            consensus_us,
            pairs_per_batch,
            shards: 2,
            ..Sample::default()
        },
        references: Vec::new(),
    };
    let samples = [
        (Load::HotKey, 1.0, 400.0, 200.0),
        (Load::Pipelined, 400.0, 3.0, 1.0),
        (Load::Connections, 100.0, 34.0, 2.5),
    ];
    let table = projection_table(&samples.map(trial));
    for row in [
        "| 2 | 900,000 | shards | 60,000 | shards |",
        "| 8 | 1,800,000 | consensus | 240,000 | shards |",
    ] {
        assert!(table.contains(row), "{table}");
    }
}
