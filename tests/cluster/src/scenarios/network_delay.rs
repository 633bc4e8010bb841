//! Measures what the distance between nodes costs, beside the least that the round trips allow.

use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use ticketing_bench::machine::{Awake, Repeats, describe, with_steal};
use ticketing_bench::measure::WINDOW;
use ticketing_bench::throughput::{self, HELD_KEY_HOLD, PIPELINED_TASKS, sample_leader};
use ticketing_bench::{Result, format_number, median, published};
use ticketing_harness::{RawClient, TIMEOUT, raw, secs};
use ticketing_protocol::Reply;

use super::failover::{self, Fault};
use crate::delay::Delay;
use crate::nodes::{Cluster, host};

const ROUND_TRIPS_MS: [u16; 4] = [0, 1, 5, 20];
/// From this round trip time on, an acquire or a handoff may take at most [`ROUND_TRIPS_MAX`] longer than
/// without a delay. Below it, the machine's noise dominates.
const BOUNDED_FROM_MS: u16 = 5;
const ROUND_TRIPS_MAX: f64 = 1.3;
/// Idle time after startup, during which the nodes preallocate log segments.
const SETTLE: Duration = secs(6);
/// Operations per latency measurement.
const SAMPLES: usize = 100;

#[derive(clap::Args)]
pub struct Args {
    /// Rounds, each with a new cluster for every delay.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Update the table on the benchmark page.
    #[arg(long)]
    publish: bool,
}

struct Row {
    label: &'static str,
    /// The result if nothing but round trips of this many milliseconds took time.
    ideal: fn(f64) -> f64,
    is_bounded: bool,
}

impl Row {
    const fn new(label: &'static str, ideal: fn(f64) -> f64) -> Self {
        Self {
            label,
            ideal,
            is_bounded: false,
        }
    }

    const fn one_commit(label: &'static str) -> Self {
        Self {
            label,
            ideal: |ms| ms,
            is_bounded: true,
        }
    }
}

/// In the order of [`measure`]'s results.
const ROWS: [Row; 9] = [
    Row::new("ping, ms", |ms| ms),
    Row::one_commit("uncontended acquire, ms"),
    Row::new("lone pair, ms", |ms| 2.0 * ms),
    Row::one_commit("handoff, ms"),
    Row::one_commit("handoff of a set of 4 keys, ms"),
    Row::new("hot key with a 2 ms hold, pairs/s", |ms| {
        1e3 / (HELD_KEY_HOLD.as_secs_f64() * 1e3 + ms)
    }),
    Row::new("pipelined, pairs/s", |ms| {
        f64::from(PIPELINED_TASKS) * 1e3 / (2.0 * ms)
    }),
    // The connection closes and a redial is refused. Then come the pre-vote, the vote, the no-op and the grant.
    Row::new("stall when the leader is killed, ms", |ms| 5.5 * ms),
    Row::new("stall when the leader freezes, ms", |ms| 4.5 * ms),
];

/// Fails on an unplanned election, a failed call, or a needless round trip.
pub fn run(binary: &Path, nodes: usize, args: &Args) -> Result<()> {
    let (awake, mut repeats) = (Awake::keep(), Repeats::default());
    let mut results = ROUND_TRIPS_MS.map(|_| Vec::new());
    for round in 1..=args.rounds {
        for (round_trip_ms, results) in ROUND_TRIPS_MS.into_iter().zip(&mut results) {
            let _delay = Delay::start(round_trip_ms)?;
            let figures = repeats.undisturbed(|| {
                let mut cluster = Cluster::start(binary, nodes)?;
                with_steal(|| measure(&mut cluster, round).inspect_err(published::block))
                    .inspect_err(|_| cluster.print_logs())
            })?;
            println!(
                "round {round}, {round_trip_ms} ms: {}",
                figures.map(format_number).join("; ")
            );
            results.push(figures);
        }
    }

    let headings = ROUND_TRIPS_MS.map(|it| format!("{it} ms")).join(" | ");
    let mut table = format!("| added round trip | {headings} |\n|---|--:|--:|--:|--:|\n");
    let mut problems = Vec::new();
    for (index, row) in ROWS.iter().enumerate() {
        let medians = results
            .each_ref()
            .map(|it| median(it.iter().map(|it| it[index])));
        table += &format!("| {} | {} |", row.label, format_number(medians[0]));
        for (round_trip_ms, value) in ROUND_TRIPS_MS.into_iter().zip(medians).skip(1) {
            let ideal = (row.ideal)(round_trip_ms.into());
            table += &format!(" {} ({}) |", format_number(value), format_number(ideal));
            if row.is_bounded && round_trip_ms >= BOUNDED_FROM_MS {
                let added = (value - medians[0]) / ideal;
                let summary = format!(
                    "{}: {added:.2} round trips more at {round_trip_ms} ms",
                    row.label
                );
                println!("{summary}");
                // A reply in less than a round trip has not waited for a majority.
                problems.extend((value < ideal || added > ROUND_TRIPS_MAX).then_some(summary));
            }
        }
        table += "\n";
    }
    table += "\n";
    table += &published::stamp(args.rounds, &repeats, &describe(&awake)?);
    println!("\n{table}");
    if args.publish {
        published::replace(published::PAGE, "delay", &table)?;
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("\n").into()),
    }
}

fn measure(cluster: &mut Cluster, round: u32) -> Result<[f64; ROWS.len()]> {
    std::thread::sleep(SETTLE);
    let (terms, tokens) = (cluster.terms(), [cluster.token("client")]);
    let ping = ping_ms()?;
    let [acquire, release, handoff] = latencies_ms(cluster, &["a"])?;
    let [_, _, set_handoff] = latencies_ms(cluster, &["a", "b", "c", "d"])?;
    let hot_key = sample_leader(cluster, &tokens, throughput::Load::HeldKey, WINDOW)?;
    let pipelined = sample_leader(cluster, &tokens, throughput::Load::Pipelined, WINDOW)?;
    if cluster.terms() != terms {
        return Err("there was an election without a fault".into());
    }
    Ok([
        ping,
        acquire,
        acquire + release,
        handoff,
        set_handoff,
        hot_key.pairs_per_s,
        pipelined.pairs_per_s,
        failover::stall_ms(cluster, Fault::Kill, round)?,
        failover::stall_ms(cluster, Fault::Freeze, round)?,
    ])
}

fn ping_ms() -> Result<f64> {
    let (here, there) = (
        UdpSocket::bind((host(0), 0))?,
        UdpSocket::bind((host(1), 0))?,
    );
    let ping = |_| {
        let began = Instant::now();
        for (from, to) in [(&here, &there), (&there, &here)] {
            to.set_read_timeout(Some(TIMEOUT))?;
            from.send_to(&[0], to.local_addr()?)?;
            to.recv(&mut [0])?;
        }
        Ok(ms_since(began))
    };
    Ok(median((0..SAMPLES).map(ping).collect::<Result<Vec<_>>>()?))
}

/// The p50 of an uncontended acquire, of a release, and of a handoff: from sending the release until the
/// waiter has its grant.
fn latencies_ms(cluster: &Cluster, keys: &[&str]) -> Result<[f64; 3]> {
    let acquire = |id| match keys {
        [key] => raw::acquire(id, key, 30, 30),
        _ => raw::acquire_set(id, keys, 30, 30),
    };
    let release = |id, token| match keys {
        [key] => raw::release(id, key, token),
        _ => raw::release_set(id, keys, token),
    };
    let (mut client, mut samples) = (cluster.connect_leader()?, Vec::new());
    for _ in 0..SAMPLES {
        let ids = [(); 4].map(|()| client.new_id());
        let (token, acquire_ms) = exchange(&mut client, &acquire(ids[0]), 1)?;
        client.send_bytes(&acquire(ids[1]));
        let (token, handoff_ms) = exchange(&mut client, &release(ids[2], token), 2)?;
        let (_, release_ms) = exchange(&mut client, &release(ids[3], token), 1)?;
        samples.push([acquire_ms, release_ms, handoff_ms]);
    }
    Ok([0, 1, 2].map(|index| median(samples.iter().map(|it| it[index]))))
}

/// Sends a request and waits for this many `replies`. Returns the token of the grant among them, or else 0,
/// and the time in milliseconds.
fn exchange(client: &mut RawClient, request: &[u8], replies: usize) -> Result<(u64, f64)> {
    let (began, mut granted) = (Instant::now(), 0);
    client.send_bytes(request);
    for _ in 0..replies {
        match client.try_reply(TIMEOUT)? {
            Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => granted = token,
            Reply::Released { .. } | Reply::SetReleased { .. } => {}
            other => return Err(format!("unexpected {other:?}").into()),
        }
    }
    Ok((granted, ms_since(began)))
}

fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}
