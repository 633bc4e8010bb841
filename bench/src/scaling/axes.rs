//! The dimensions of the scaling benchmark and their measurement.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use ticketing_loadgen::local::{Launcher, LocalService};

use super::connections::Wire;
use super::driver::{Driver, Shape};
use super::report::{AxisReport, Event, Step, is_cliff};
use crate::Result;
use crate::machine::cpu_time;

const WARM_UP: Duration = Duration::from_secs(1);
const SEED: u64 = 7;
/// The log-age benchmark measures throughput after the server has taken this many snapshots.
const SNAPSHOTS: [usize; 2] = [2, 5];
/// The log-age benchmark takes a measurement after each of these numbers of server restarts.
const RESTARTS: [usize; 2] = [1, 3];
const AGING_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A dimension to scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Axis {
    /// Varies the number of held keys.
    Keys,
    /// Waiters on one key.
    Waiters,
    /// The number of connections, with the total number of requests held constant.
    Connections,
    /// Server shards.
    Shards,
    /// The age of the log: how many entries, snapshots and restarts it has been through.
    LogAge,
}

struct Point {
    at: usize,
    shape: Shape,
    shards: usize,
    /// The explanation, if throughput here is expected to be less than half of the previous
    /// point's.
    reason: Option<&'static str>,
}

/// Well below the server's per-connection request limit.
const REQUESTS_PER_CONNECTION: usize = 16_384;

impl Axis {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Axis::Keys => "keys",
            Axis::Waiters => "waiters",
            Axis::Connections => "connections",
            Axis::Shards => "shards",
            Axis::LogAge => "log-age",
        }
    }

    /// The label in tables and plots.
    pub fn unit(self) -> &'static str {
        match self {
            Axis::Keys => "keys held",
            Axis::Waiters => "waiters",
            Axis::Connections => "connections",
            Axis::Shards => "shards",
            Axis::LogAge => "million log entries",
        }
    }

    /// The server's durability mode. The benchmark of many waiters on one key uses `memory`,
    /// because one disk sync per grant would hide all other costs.
    pub fn durability(self) -> &'static str {
        match self {
            Axis::Waiters => "memory",
            _ => "sync",
        }
    }

    fn points(self) -> Vec<Point> {
        let point = |at, shape| Point {
            at,
            shape,
            shards: 1,
            reason: None,
        };
        match self {
            Axis::Keys => [1, 10, 100, 1_000, 10_000, 100_000, 1_000_000]
                .map(|keys| {
                    point(
                        keys,
                        Shape {
                            keys,
                            ..DEFAULT_SHAPE
                        },
                    )
                })
                .into(),
            Axis::Waiters => [1, 10, 100, 1_000, 10_000, 100_000]
                .map(|requesters| {
                    let connections =
                        (requesters / REQUESTS_PER_CONNECTION + 1).max(DEFAULT_SHAPE.connections);
                    let keys = 1;
                    point(
                        requesters,
                        Shape {
                            keys,
                            requesters,
                            connections,
                        },
                    )
                })
                .into(),
            Axis::Connections => [1, 10, 100, 1_000, 10_000]
                .map(|connections| Point {
                    reason: (connections == UNBATCHED_CONNECTIONS).then_some(UNBATCHED_REASON),
                    ..point(
                        connections,
                        Shape {
                            connections,
                            ..DEFAULT_SHAPE
                        },
                    )
                })
                .into(),
            Axis::Shards => (1..=4)
                .map(|shards| Point {
                    shards,
                    ..point(shards, DEFAULT_SHAPE)
                })
                .collect(),
            Axis::LogAge => vec![point(0, DEFAULT_SHAPE)],
        }
    }
}

/// At this many connections, requests are no longer batched effectively.
const UNBATCHED_CONNECTIONS: usize = 100;
const UNBATCHED_REASON: &str = "each socket read or write carries 2 or 3 requests instead of 25";

const DEFAULT_SHAPE: Shape = Shape {
    keys: 10_000,
    requesters: 256,
    connections: 2,
};

/// Settings shared by all axes.
pub struct Settings {
    /// Starts the servers.
    pub launcher: Launcher,
    /// The measurement time per step.
    pub time: Duration,
    /// Measure only the step with this value. Ignored for the log-age axis.
    pub at: Option<usize>,
}

/// Measures every step of an axis.
///
/// # Errors
///
/// Fails on a server error or an invariant violation.
pub fn measure_axis(axis: Axis, settings: &Settings) -> Result<AxisReport> {
    if axis == Axis::LogAge {
        return measure_log_age(settings);
    }
    let mut steps: Vec<Step> = Vec::new();
    let is_wanted = |point: &Point| settings.at.is_none_or(|at| point.at == at);
    for point in axis.points().into_iter().filter(is_wanted) {
        push_step(axis, &mut steps, || measure(axis, &point, settings))?;
    }
    if steps.is_empty() {
        return Err("--at matches no step of this axis".into());
    }
    Ok(AxisReport::new(axis, steps, Vec::new()))
}

/// Measures a step. After a sharp drop in throughput it measures again, in case the machine was
/// busy.
fn push_step(
    axis: Axis,
    steps: &mut Vec<Step>,
    mut measure: impl FnMut() -> Result<Step>,
) -> Result<()> {
    let mut step = measure()?;
    if steps
        .last()
        .is_some_and(|previous| is_cliff(previous, &step))
    {
        let retry = measure()?;
        if retry.handoffs_per_s > step.handoffs_per_s {
            step = retry;
        }
    }
    let (unit, rate) = (axis.unit(), step.handoffs_per_s);
    eprintln!("{} {unit}: {rate:.0} handoffs/s", step.at);
    steps.push(step);
    Ok(())
}

fn measure(axis: Axis, point: &Point, settings: &Settings) -> Result<Step> {
    let mut launcher = settings.launcher.clone();
    launcher.durability = axis.durability();
    launcher.args.push(format!("--shards={}", point.shards));
    let mut server = launcher.single()?;
    let mut step = Driver::start(
        server.target.addresses[0].parse()?,
        point.shape,
        Wire::V3,
        SEED,
    )
    .and_then(|mut driver| sample(&mut driver, &server, settings.time, point.at as f64))
    .map_err(|error| server.with_logs(format!("{} {}: {error}", point.at, axis.unit())))?;
    server.stop()?;
    step.reason = point.reason;
    Ok(step)
}

fn sample(driver: &mut Driver, server: &LocalService, time: Duration, at: f64) -> Result<Step> {
    driver.run(WARM_UP)?;
    let (server, client) = (server.pids()[0], std::process::id());
    let (server_before, client_before) = (cpu_time(server)?, cpu_time(client)?);
    let sample = driver.run(time)?;
    let per_handoff = |cpu: Duration| cpu.as_secs_f64() * 1e6 / sample.handoffs.max(1) as f64;
    let latency_us = |percentile| (sample.latency.percentile_ms(percentile) * 1e3).round() as u64;
    Ok(Step {
        at,
        handoffs_per_s: sample.handoffs as f64 / sample.elapsed.as_secs_f64(),
        slowest_per_s: sample.slowest_per_s,
        p50_us: latency_us(50.0),
        p99_us: latency_us(99.0),
        max_us: latency_us(100.0),
        server_cpu_us: per_handoff(cpu_time(server)?.saturating_sub(server_before)),
        client_cpu_us: per_handoff(cpu_time(client)?.saturating_sub(client_before)),
        reason: None,
    })
}

/// Measures one server with a new log, after snapshots and segment reuse, and after restarts.
fn measure_log_age(settings: &Settings) -> Result<AxisReport> {
    let axis = Axis::LogAge;
    let mut steps: Vec<Step> = Vec::new();
    let mut events = Vec::new();
    let mut server = settings.launcher.single()?;
    let mut driver = Driver::start(
        server.target.addresses[0].parse()?,
        DEFAULT_SHAPE,
        Wire::V3,
        SEED,
    )?;
    let first = driver.highest_token();
    let mut measured = |driver: &mut Driver, server: &LocalService| -> Result<f64> {
        let at = million(driver.highest_token() - first);
        push_step(axis, &mut steps, || {
            sample(driver, server, settings.time, at)
        })?;
        Ok(at)
    };
    measured(&mut driver, &server)?;
    let mut age = Age::default();
    for snapshots in SNAPSHOTS {
        let deadline = Instant::now() + AGING_TIMEOUT;
        while age.snapshots < snapshots || age.reused == 0 {
            driver.run(POLL_INTERVAL)?;
            age.update(&server.data_dir())?;
            if Instant::now() > deadline {
                return Err(format!(
                    "timed out waiting for {snapshots} snapshots and a recycled log segment \
                     after {AGING_TIMEOUT:?}"
                )
                .into());
            }
        }
        let at = measured(&mut driver, &server)?;
        let label = format!(
            "{} snapshots, {} segments reused",
            age.snapshots, age.reused
        );
        events.push(Event { at, label });
    }
    let mut restarts = 0;
    for wanted in RESTARTS {
        while restarts < wanted {
            driver.settle()?;
            settings.launcher.restart(&mut server)?;
            driver.reconnect(server.target.addresses[0].parse()?)?;
            restarts += 1;
        }
        let at = measured(&mut driver, &server)?;
        let label = format!("{restarts} restart{}", if restarts == 1 { "" } else { "s" });
        events.push(Event { at, label });
    }
    drop(driver);
    server.stop()?;
    Ok(AxisReport::new(axis, steps, events))
}

fn million(entries: u64) -> f64 {
    entries as f64 / 1e6
}

/// Snapshots taken and segments reused, inferred from file names.
#[derive(Debug, Default)]
struct Age {
    snapshots: usize,
    newest: Option<String>,
    reused: usize,
}

impl Age {
    fn update(&mut self, data: &Path) -> io::Result<()> {
        let newest = names(&data.join("snapshots"), ".snap")?.pop();
        if newest.is_some() && newest != self.newest {
            self.newest = newest;
            self.snapshots += 1;
        }
        // Segment names are sequence numbers in hex, starting at 1.
        let segments = names(&data.join("log"), ".seg")?;
        let uses = segments
            .last()
            .and_then(|name| usize::from_str_radix(name, 16).ok());
        self.reused = uses.unwrap_or_default().saturating_sub(segments.len());
        Ok(())
    }
}

/// The sorted stems of the files with this suffix.
fn names(dir: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        names.extend(name.strip_suffix(suffix).map(str::to_owned));
    }
    names.sort_unstable();
    Ok(names)
}
