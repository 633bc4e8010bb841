//! Measures the stall, failed calls and order that the waiters of a hot key see across a fault.
//!
//! Each round has new clients and its own key. It lets the queue turn over once, so that the order
//! of all waiters is known, injects the fault, and ends when those waiters have been served.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use ticketing_bench::spread;
use ticketing_client::Client;
use ticketing_harness::admin::{http_get, metric};
use ticketing_harness::{Result, Signal, millis, secs};
use ticketing_loadgen::checker::QueueSummary;
use ticketing_loadgen::clock::now_ns;
use ticketing_loadgen::connect::raise_file_limit;

use crate::load::{Library, Load, Workload};
use crate::nodes::Cluster;
use crate::published_client::PublishedClient;
use ticketing_harness::network;

const CLIENTS: usize = 8;
const WAITERS: usize = 256;
/// The waiters of the additional client that a connection fault affects.
const VICTIM_WAITERS: usize = 20;
const WAIT: Duration = Duration::from_secs(120);
/// No bound is tighter than this if there are more than [`WAITERS`] waiters.
const LONG_QUEUE_STALL_MS: u64 = 500;
/// A client that does not resume waits this long for the old leader's reply before it cancels.
const NO_RESUME_DELAY_MS: u64 = 250;
/// The pause between rounds that overlap.
const STAGGER: Duration = Duration::from_millis(500);
/// The bucket bound of `log_append_seconds` that is closest to a third of the tightest stall bound.
const SLOW_WRITE_S: &str = "0.049152";
/// The most rounds that one run repeats after a slow write. A write's time includes any time for which
/// the consensus thread was blocked, so unlimited repeats could hide a bug in the server.
const REPEATS_MAX: u32 = 5;

#[derive(Parser)]
pub struct Args {
    /// Rounds of each fault.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// The faults to inject, comma-separated. Defaults to all.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Waiters, spread over 8 clients.
    #[arg(long, default_value_t = WAITERS)]
    waiters: usize,
    /// Number of keys. Each worker moves to the next key after every acquire.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    keys: u16,
    /// Holders per key.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    permits: u16,
    /// The lease, in seconds.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(5..=50))]
    lease: u64,
    /// Do not resume. Calls may then fail, but none may be sent twice.
    #[arg(long)]
    no_resume: bool,
    /// Allow any stall that does not cost an extra lease, for shared machines such as CI.
    #[arg(long)]
    no_bounds: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// The leader gets SIGKILL.
    Kill,
    /// The leader gets SIGSTOP.
    Freeze,
    /// All of the leader's packets are dropped.
    Blackhole,
    /// The leader is frozen with one waiter, and the key is released on the new leader.
    LoneWaiter,
    /// The leader loses its peers, but clients can still reach it.
    Partition,
    /// Leadership is transferred.
    Transfer,
    /// The leader gets SIGTERM.
    Shutdown,
    /// The packets of one client's connection to the leader are dropped.
    DroppedFlow,
    /// A client with 20 waiters vanishes without closing its connection.
    Vanish,
    /// Like `vanish`, with the published version 3 client.
    VanishV3,
}

impl Fault {
    fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_name().to_owned()
    }
}

impl Args {
    /// The bounds on the p50 and the worst stall, in milliseconds.
    fn bounds_ms(&self, fault: Fault) -> [u64; 2] {
        let lease_ms = self.lease * 1_000;
        // The lease of a lost grant can begin before the stall does.
        let almost_lease_ms = lease_ms - 500;
        let bounds = match fault {
            Fault::Vanish | Fault::VanishV3 if self.no_bounds => {
                return [lease_ms + almost_lease_ms; 2];
            }
            _ if self.no_bounds => return [almost_lease_ms; 2],
            Fault::Vanish | Fault::VanishV3 => return [lease_ms + 4_000; 2],
            Fault::DroppedFlow => return [4_000; 2],
            Fault::Kill => [150, 500],
            Fault::Freeze | Fault::Blackhole | Fault::LoneWaiter | Fault::Partition => [1_000; 2],
            Fault::Transfer | Fault::Shutdown => [150; 2],
        };
        let floor = if self.waiters > WAITERS {
            LONG_QUEUE_STALL_MS
        } else {
            0
        };
        let delay = if self.no_resume {
            NO_RESUME_DELAY_MS
        } else {
            0
        };
        bounds.map(|bound| bound.max(floor) + delay)
    }
}

/// Runs all rounds and prints a Markdown table.
pub fn run(binary: &Path, nodes: usize, args: &Args) -> Result {
    raise_file_limit(0)?;
    let mut cluster = Cluster::start(binary, nodes)?;
    let faults = match &args.faults[..] {
        [] => Fault::value_variants(),
        faults => faults,
    };
    let mut table = "| fault | stall p50 ms | worst ms | bounds | failed calls | waiters | late \
                     resumes | overtaken when late |\n|---|--:|--:|--:|--:|--:|--:|--:|\n"
        .to_owned();
    let (mut problems, mut repeats) = (Vec::new(), 0);
    for &fault in faults {
        let rounds = (1..=args.rounds).map(|number| Round {
            args,
            fault,
            number,
        });
        let results = match fault {
            Fault::DroppedFlow | Fault::Vanish => connection_faults::<Client>(&cluster, rounds),
            Fault::VanishV3 => connection_faults::<PublishedClient>(&cluster, rounds),
            _ => rounds
                .map(|round| undisturbed(args, &mut repeats, || round.leader_fault(&mut cluster)))
                .collect(),
        };
        let results = results.inspect_err(|_| cluster.print_logs())?;
        let [_, p50, worst] = spread(results.iter().map(|it| it.queues.longest_stall_ms));
        let (name, [p50_max, worst_max]) = (fault.name(), args.bounds_ms(fault));
        if p50 >= p50_max as f64 || worst >= worst_max as f64 {
            problems.push(format!("{name}: the stall exceeded its bound"));
        }
        let (mut total, mut late_resumes) = (QueueSummary::default(), 0);
        for result in results {
            total.merge(&result.queues);
            late_resumes += result.late_resumes;
            problems.extend(result.problem);
        }
        table += &format!(
            "| {name} | {p50:.0} | {worst:.0} | {p50_max}, {worst_max} | {} | {} | {late_resumes} | {} |\n",
            total.failed_calls, total.waiters, total.late
        );
    }
    let Args {
        rounds,
        waiters,
        lease,
        no_resume,
        ..
    } = args;
    println!(
        "\n{nodes} nodes, {waiters} waiters, lease {lease} s, resume = {}, {rounds} rounds, {repeats} repeated\n{table}",
        !no_resume
    );
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("\n")),
    }
}

/// The stall of one round of a leader fault with the default arguments. Fails if a call fails or the order is lost.
pub fn stall_ms(cluster: &mut Cluster, fault: Fault, number: u32) -> Result<f64> {
    let args = &Args::parse_from(["failover"]);
    let result = Round {
        args,
        fault,
        number,
    }
    .leader_fault(cluster)?;
    result
        .problem
        .map_or(Ok(result.queues.longest_stall_ms), Err)
}

/// Runs a round, and repeats it if a disk paused, whatever its stall. Such a pause stops the queue even
/// without a fault. Once the run's `repeats` reach [`REPEATS_MAX`], every round counts.
fn undisturbed(
    args: &Args,
    repeats: &mut u32,
    mut round: impl FnMut() -> Result<RoundResult>,
) -> Result<RoundResult> {
    loop {
        let result = round()?;
        if result.slow_writes == 0 || result.problem.is_some() || args.no_bounds {
            return Ok(result);
        }
        if *repeats == REPEATS_MAX {
            println!("a log write took over {SLOW_WRITE_S} s, but the run has no repeats left");
            return Ok(result);
        }
        *repeats += 1;
        println!("repeating the round: a log write took over {SLOW_WRITE_S} s");
    }
}

/// The rounds overlap, because they leave the cluster intact and mostly wait for a timeout.
fn connection_faults<'a, C: Library>(
    cluster: &Cluster,
    rounds: impl Iterator<Item = Round<'a>>,
) -> Result<Vec<RoundResult>> {
    let results = thread::scope(|scope| {
        let mut running = Vec::new();
        for round in rounds {
            running.push(scope.spawn(round.connection_fault::<C>(cluster)?));
            thread::sleep(STAGGER);
        }
        running
            .into_iter()
            .map(|it| it.join().map_err(|_| "a round panicked")?)
            .collect()
    });
    network::heal()?;
    results
}

#[derive(Clone, Copy)]
struct Round<'a> {
    args: &'a Args,
    fault: Fault,
    number: u32,
}

struct RoundResult {
    queues: QueueSummary,
    /// Resumes that no grace period protected.
    late_resumes: u64,
    /// Log writes over [`SLOW_WRITE_S`] on the nodes that a leader fault spared.
    slow_writes: u64,
    problem: Option<String>,
}

impl<'a> Round<'a> {
    fn leader_fault(self, cluster: &mut Cluster) -> Result<RoundResult> {
        wait_healthy(cluster)?;
        let mut load = Load::start(&self.workload(cluster))?;
        warm_up(&load)?;
        let (leader, slots) = (cluster.leader()?, cluster.slots());
        let others = (0..slots).filter(|&slot| slot != leader);
        let others = Vec::from_iter(others.map(|slot| cluster.admin(slot)));
        let late_resumes = || -> u64 { others.iter().map(|&it| metric(it, "late_resumes")).sum() };
        let slow_writes = || -> Result<u64> { others.iter().copied().map(slow_writes).sum() };
        let (late_before, slow_before) = (late_resumes(), slow_writes()?);
        load.queues().measure_stalls_from(now_ns());
        match self.fault {
            Fault::Kill => cluster.kill(leader)?,
            Fault::Freeze | Fault::LoneWaiter => cluster.signal(leader, Signal::STOP)?,
            Fault::Blackhole => network::blackhole(leader)?,
            Fault::Partition => network::isolate(leader, slots)?,
            Fault::Transfer => cluster.make_leader((leader + 1) % slots)?,
            Fault::Shutdown => cluster.shut_down(leader)?,
            other => unreachable!("{other:?} is a connection fault"),
        }
        load.wait_for_turnover()?;
        load.drain()?;
        let mut result = self.evaluate(&load, load.resumed(), late_resumes() - late_before);
        result.slow_writes = slow_writes()? - slow_before;
        match self.fault {
            Fault::Kill | Fault::Shutdown => cluster.spawn(leader)?,
            Fault::Freeze | Fault::LoneWaiter => cluster.signal(leader, Signal::CONT)?,
            _ => network::heal()?,
        }
        Ok(result)
    }

    /// Injects the fault and returns the rest of the round.
    fn connection_fault<C: Library>(
        self,
        cluster: &Cluster,
    ) -> Result<impl FnOnce() -> Result<RoundResult> + use<'a, C>> {
        wait_healthy(cluster)?;
        let workload = self.workload(cluster);
        let mut load = Load::start(&workload)?;
        let server = cluster.client_address(cluster.leader()?);
        // A client of an earlier round may reconnect meanwhile, which makes the port ambiguous.
        let (mut victim, port) = loop {
            let before = network::client_ports(server)?;
            let mut victim = load.join::<C>(&Workload {
                clients: 1,
                workers: VICTIM_WAITERS,
                ..workload.clone()
            })?;
            match Vec::from_iter(&network::client_ports(server)? - &before)[..] {
                [] => return Err("the client did not connect to the leader".to_owned()),
                [port] => break (Some(victim), port),
                _ => victim.drain()?,
            }
        };
        warm_up(&load)?;
        load.queues().measure_stalls_from(now_ns());
        network::drop_flow(port, server)?;
        if let Some(victim) = victim.take_if(|_| self.fault != Fault::DroppedFlow) {
            victim.vanish();
        }
        Ok(move || {
            load.wait_for_turnover()?;
            load.drain()?;
            victim.iter_mut().try_for_each(Load::drain)?;
            let resumed = load.resumed() + victim.map_or(0, |victim| victim.resumed());
            // Without a leader change there is no grace period, so every resume is late. The client
            // counts a redirected resume more than once.
            Ok(self.evaluate(&load, resumed, resumed.min(VICTIM_WAITERS as u64)))
        })
    }

    fn workload(self, cluster: &Cluster) -> Workload {
        let (waiters, hold_ms) = match self.fault {
            Fault::LoneWaiter => (1, 50),
            // With no hold time, a fault usually finds a grant in flight. With one, it usually
            // finds a holder, but a long queue would take too long to turn over.
            _ => (
                self.args.waiters,
                u64::from(self.number.is_multiple_of(2) && self.args.waiters <= WAITERS),
            ),
        };
        let mut workload = Workload {
            clients: CLIENTS,
            workers: waiters + usize::from(self.args.permits),
            permits: self.args.permits,
            prefix: format!("{}-{}", self.fault.name(), self.number),
            keys: self.args.keys.into(),
            hold: millis(hold_ms),
            wait: WAIT,
            lease: secs(self.args.lease),
            ..cluster.workload()
        };
        workload.target.no_resume = self.args.no_resume;
        workload
    }

    fn evaluate(self, load: &Load, resumed: u64, late_resumes: u64) -> RoundResult {
        let (queues, no_resume) = (load.queues().summary(), self.args.no_resume);
        let label = format!("{}, round {}", self.fault.name(), self.number);
        println!("{label}: {queues}");
        let may_fail = no_resume
            && !matches!(
                self.fault,
                Fault::Transfer | Fault::Shutdown | Fault::Vanish | Fault::VanishV3
            );
        // A grant whose reply was lost is issued again, with a higher token than its co-holders'.
        let reissued = u64::from(self.args.permits - 1) * u64::from(self.args.keys);
        let problem = if queues.failed_calls > 0 && !may_fail {
            Some(format!("calls failed: {}", load.summary()))
        } else if no_resume && resumed > 0 {
            Some(format!("{resumed} acquires were sent twice"))
        } else if queues.late > late_resumes + reissued {
            Some(format!(
                "{} waiters were overtaken, but only {late_resumes} resumed late",
                queues.late
            ))
        } else if queues.waiters == 0 {
            Some("no waiter was queued, so the order was not checked".to_owned())
        } else {
            None
        };
        RoundResult {
            queues,
            late_resumes,
            slow_writes: 0,
            problem: problem.map(|problem| format!("{label}: {problem}")),
        }
    }
}

/// The number of a node's log writes that took over [`SLOW_WRITE_S`].
fn slow_writes(admin: SocketAddr) -> Result<u64> {
    // One scrape, because the buckets of two would count different writes.
    let text = http_get(admin, "/metrics").map_err(|error| format!("scrape {admin}: {error}"))?;
    let within = |bound_s: &str| -> Result<u64> {
        let name = format!("ticketing_log_append_seconds_bucket{{le=\"{bound_s}\"}} ");
        let count = text
            .lines()
            .find_map(|it| it.strip_prefix(&name)?.parse().ok());
        count.ok_or(format!("no metric {name}"))
    };
    Ok(within("+Inf")? - within(SLOW_WRITE_S)?)
}

fn warm_up(load: &Load) -> Result {
    // This lets all workers start, and varies the point of the queue at which the fault strikes.
    thread::sleep(millis(fastrand::u64(50..150)));
    load.wait_for_turnover()
}

/// Waits until the cluster has recovered from the previous round.
fn wait_healthy(cluster: &Cluster) -> Result {
    let slots = || 0..cluster.slots();
    slots().try_for_each(|slot| cluster.wait_listening(slot))?;
    let committed = |slot| cluster.status_field(slot, "commit_index");
    let highest = slots().filter_map(committed).max();
    cluster.wait_until("all nodes are connected and have caught up", || {
        slots().all(|slot| {
            committed(slot) >= highest && (0..slot).all(|peer| cluster.is_connected(slot, peer))
        })
    })
}

#[test]
fn all_rounds_of_a_run_share_the_repeats() {
    let (args, mut repeats, mut attempts) = (Args::parse_from(["failover"]), 0, 0);
    for _ in 0..50 {
        let slow_round = || {
            attempts += 1;
            Ok(RoundResult {
                queues: QueueSummary::default(),
                late_resumes: 0,
                slow_writes: 1,
                problem: None,
            })
        };
        assert!(undisturbed(&args, &mut repeats, slow_round).is_ok());
    }
    assert_eq!(attempts, 50 + REPEATS_MAX);
}
