//! Sends small and large crowds of calls through each interface, to show how the cost of a call grows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use procfs::process::Process;
use ticketing_harness::admin::metric;
use ticketing_harness::{Cgroup, Cluster, millis};

use super::driver::Driver;
use super::feature::Crowd;
use super::http::Http;
use super::processes::Processes;
use super::results::{Cost, Results, Trial};
use super::{Feature, Interface};
use crate::Result;
use crate::machine::{Repeats, with_steal};

/// A large crowd has this many times the calls of a small one.
const GROWTH: u32 = 10;
/// Small crowds are repeated until they have made as many calls as a large one, or for this long.
const SMALL_CROWDS_S: f64 = 1.0;
const THREADS_MAX: u32 = 1_000;
const PROCESSES_MAX: u32 = 100;
const QUEUEING_TIMEOUT: Duration = Duration::from_secs(120);
const HOLDER_LEASE_S: u8 = 250;

/// The cells of the results, and the size of their crowds.
pub struct Plan<'a> {
    /// The columns of the results.
    pub interfaces: &'a [Interface],
    /// The rows. An interface skips the features that it lacks.
    pub features: &'a [Feature],
    /// The size of a large crowd of tasks or connections.
    pub calls: u32,
    /// The share of one core that a library or a gateway may use.
    pub cpu_percent: Option<u32>,
    /// How often to measure each cell.
    pub rounds: u32,
}

/// How many calls ended in each way.
pub(super) type Outcomes = BTreeMap<String, u32>;

/// Makes the calls of one crowd at a time.
pub(super) trait Caller {
    /// The process that carries all calls, if there is one.
    fn pid(&self) -> Option<u32>;
    /// The CPU time that the interface has used so far.
    fn cpu_time(&self) -> Result<Duration>;
    fn start_calls(&mut self, crowd: &Crowd) -> Result<()>;
    fn cancel_calls(&mut self) -> Result<()>;
    fn wait_for_calls(&mut self) -> Result<Outcomes>;
}

/// Fails if a call ends in an unexpected way, unless the server refused it as overloaded.
pub fn measure(cluster: &Cluster, plan: &Plan<'_>, repeats: &mut Repeats) -> Result<Results> {
    let mut results = Results::default();
    for round in 1..=plan.rounds {
        for &feature in plan.features {
            for &interface in plan.interfaces {
                if !feature.exists_in(interface) {
                    continue;
                }
                let cell = format!("round {round}, {}, {feature:?}", interface.label());
                let trial = repeats
                    .undisturbed(|| with_steal(|| run_trial(cluster, plan, interface, feature)))
                    .map_err(|error| format!("{cell}: {error}"))?;
                eprintln!("{cell}: {trial}");
                results.add(interface, feature, trial);
            }
        }
    }
    Ok(results)
}

/// Runs small crowds and a large one in a new process. The first shows the memory that a small crowd needs,
/// but its CPU time includes imports and compilers.
fn run_trial(
    cluster: &Cluster,
    plan: &Plan<'_>,
    interface: Interface,
    feature: Feature,
) -> Result<Trial> {
    let mut caller = start_caller(cluster, interface, feature)?;
    let _quota = match (caller.pid(), plan.cpu_percent) {
        (Some(pid), Some(percent)) => Some(Cgroup::limit_cpu(pid, percent)?),
        _ => None,
    };
    let large_calls = match interface {
        Interface::JavaThreads | Interface::PythonThreads => plan.calls.min(THREADS_MAX),
        Interface::Php | Interface::Cli => plan.calls.min(PROCESSES_MAX),
        _ => plan.calls,
    };
    // On a fraction of a core, a new JVM needs longer to connect than a short wait lasts.
    run_crowd(cluster, caller.as_mut(), Feature::OwnKey, 1)?;
    let idle_bytes = caller.pid().map(peak_bytes).transpose()?;
    let mut run = |calls: u32| -> Result<Cost> {
        let cpu_before = caller.cpu_time()?;
        let began = Instant::now();
        let shed = run_crowd(cluster, caller.as_mut(), feature, calls)?;
        let seconds = began.elapsed().as_secs_f64();
        let cpu = caller.cpu_time()?.saturating_sub(cpu_before);
        let bytes = caller.pid().map(peak_bytes).transpose()?;
        let grown_bytes = bytes.zip(idle_bytes).map(|(peak, idle)| peak - idle);
        Ok(Cost {
            cpu_us: cpu.as_secs_f64() * 1e6 / f64::from(calls),
            memory_kb: grown_bytes.map(|bytes| bytes / 1e3 / f64::from(calls)),
            seconds,
            shed,
        })
    };
    let first = run(large_calls / GROWTH)?;
    // One small crowd may fall between two garbage collections, and so pay for none.
    let (mut small_crowds, mut seconds) = (Vec::new(), 0.0);
    while small_crowds.len() < GROWTH as usize && seconds < SMALL_CROWDS_S {
        let cost = run(large_calls / GROWTH)?;
        seconds += cost.seconds;
        small_crowds.push(cost);
    }
    let count = small_crowds.len() as f64;
    let small = Cost {
        cpu_us: small_crowds.iter().map(|cost| cost.cpu_us).sum::<f64>() / count,
        memory_kb: first.memory_kb,
        seconds: seconds / count,
        shed: first.shed + small_crowds.iter().map(|cost| cost.shed).sum::<u32>(),
    };
    let large = run(large_calls)?;
    Ok(Trial { small, large })
}

fn start_caller(
    cluster: &Cluster,
    interface: Interface,
    feature: Feature,
) -> Result<Box<dyn Caller>> {
    Ok(match interface {
        Interface::Http => Box::new(Http::start(cluster)?),
        Interface::Php => Box::new(Processes::php(cluster)?),
        Interface::Cli => Box::new(Processes::cli(cluster)),
        _ => {
            let mut command = Driver::command(interface, cluster)?;
            if feature == Feature::Hook {
                command.env("DRIVER_HOOK", "print");
            }
            Box::new(Driver::start(&mut command)?)
        }
    })
}

/// Returns how many calls the server refused as overloaded.
fn run_crowd(
    cluster: &Cluster,
    caller: &mut dyn Caller,
    feature: Feature,
    calls: u32,
) -> Result<u32> {
    static CROWDS: AtomicU64 = AtomicU64::new(0);
    let name = format!("crowd/{}", CROWDS.fetch_add(1, Ordering::Relaxed));
    let crowd = Crowd {
        feature,
        calls,
        name,
    };
    let mut outcomes = if feature.finds_key_held() {
        run_behind_holder(cluster, caller, &crowd)?
    } else {
        caller.start_calls(&crowd)?;
        caller.wait_for_calls()?
    };
    let shed = outcomes.remove("overloaded").unwrap_or(0);
    let expected = outcomes.get(feature.outcome()).copied().unwrap_or(0);
    if expected + shed != calls {
        return Err(format!("{calls} calls ended as {outcomes:?}, and {shed} were shed").into());
    }
    Ok(shed)
}

/// Holds the crowd's key until all calls wait for it, so that every interface has a queue of the same length.
fn run_behind_holder(
    cluster: &Cluster,
    caller: &mut dyn Caller,
    crowd: &Crowd,
) -> Result<Outcomes> {
    let key = &crowd.name;
    let mut leader = cluster.leader()?;
    let token = cluster.connect(leader)?.hold(key, HOLDER_LEASE_S);
    let refused_before = refused(cluster, leader);
    caller.start_calls(crowd)?;
    if !matches!(crowd.feature, Feature::Held | Feature::Timeout) {
        let calls = u64::from(crowd.calls);
        let waiting = wait_until_queued(cluster, leader, calls + refused_before)?;
        if crowd.feature == Feature::Resume {
            leader = (leader + 1) % cluster.slots();
            let refused_before = refused(cluster, leader);
            cluster.transfer(leader);
            wait_until_queued(cluster, leader, waiting + refused_before)?;
        }
    }
    match crowd.feature.outcome() {
        "released" => cluster.connect(leader)?.release_held(key, token),
        "dismissed" => cluster.connect(leader)?.sell_out(key, token),
        outcome => {
            if outcome == "canceled" {
                caller.cancel_calls()?;
            }
            // The key stays held, so that no call gets it.
            let outcomes = caller.wait_for_calls()?;
            wait_until_dequeued(cluster, leader)?;
            cluster.connect(leader)?.release_held(key, token);
            return Ok(outcomes);
        }
    }
    caller.wait_for_calls()
}

fn refused(cluster: &Cluster, slot: usize) -> u64 {
    metric(cluster.admin(slot), "replies{kind=\"busy\"}")
}

/// Waits until the node's waiters and refusals add up to `total`. Returns the number of waiters.
fn wait_until_queued(cluster: &Cluster, slot: usize, total: u64) -> Result<u64> {
    wait_for_waiters(cluster, slot, |waiting| {
        waiting + refused(cluster, slot) >= total
    })
}

/// A library sends its Cancels after the calls have ended, and their cost counts.
fn wait_until_dequeued(cluster: &Cluster, slot: usize) -> Result<u64> {
    wait_for_waiters(cluster, slot, |waiting| waiting == 0)
}

fn wait_for_waiters(cluster: &Cluster, slot: usize, is_done: impl Fn(u64) -> bool) -> Result<u64> {
    let began = Instant::now();
    loop {
        let waiting = metric(cluster.admin(slot), "waiting");
        if is_done(waiting) {
            return Ok(waiting);
        }
        if began.elapsed() > QUEUEING_TIMEOUT {
            return Err(format!("{waiting} calls are waiting after {QUEUEING_TIMEOUT:?}").into());
        }
        std::thread::sleep(millis(20));
    }
}

/// The highest resident set size of a process so far.
fn peak_bytes(pid: u32) -> Result<f64> {
    let peak_kib = Process::new(pid.cast_signed())?.status()?.vmhwm;
    Ok(peak_kib.ok_or("the process has exited")? as f64 * 1_024.0)
}
