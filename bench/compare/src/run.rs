//! Runs the rounds. Each measurement gets newly started servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use ticketing_bench::Result;
use ticketing_bench::machine::{undisturbed, with_children, with_steal};
use ticketing_bench::measure::{Length, Measured, Pace, Workload};
use ticketing_bench::throughput::{self, Subject};
use ticketing_loadgen::engine::LockClient;
use tokio::runtime::Builder;

use crate::clients::{self, Job};
use crate::failover::{self, Fault};
use crate::launch::Service;
use crate::report::{Report, Run};
use crate::systems::{Load, System};
use crate::{Cli, crash};

const WARM_UP: Duration = Duration::from_millis(700);
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(3);
/// Bounds the memory of the latency samples.
const PAIRS_MAX: u64 = 1_000_000;
const QUICK_WARM_UP_PAIRS: u64 = 1_000;
const HANG_TIMEOUT: Duration = Duration::from_secs(450);
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Step {
    Throughput,
    Load(System, Load),
    Failover(System, Fault),
    Crash(System),
}

struct Measure<'a> {
    workload: Workload,
    pace: Pace,
    length: Length,
    server_pids: &'a [u32],
}

impl Job for Measure<'_> {
    type Output = Measured;

    fn tasks(&self) -> usize {
        self.workload.tasks
    }

    async fn run(self, clients: Vec<impl LockClient>) -> Result<Measured> {
        // By now, PostgreSQL has forked a process for each connection.
        let pids = with_children(self.server_pids)?;
        self.workload
            .run(clients, self.pace, self.length, &pids)
            .await
    }
}

struct Runner<'a> {
    cli: &'a Cli,
    report: &'a mut Report,
    interrupted: Arc<AtomicBool>,
}

/// Adds the measurements that `report` lacks. Returns a message for each one that failed.
pub fn rounds(cli: &Cli, report: &mut Report) -> Result<Vec<String>> {
    let mut runner = Runner {
        cli,
        report,
        interrupted: Arc::default(),
    };
    // Turn signals into errors, so that the servers are stopped and their data is removed.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&runner.interrupted))?;
    }
    let mut problems = Vec::new();
    for round in 1..=cli.rounds {
        for step in steps(cli) {
            let result = match step {
                Step::Throughput => runner.throughput(round),
                Step::Load(system, load) => runner.load(round, system, load),
                Step::Failover(system, fault) => runner.failover(round, system, fault),
                Step::Crash(system) => runner.crash(system),
            };
            if runner.interrupted.load(Ordering::Relaxed) {
                return Err("interrupted; continue with --resume".into());
            }
            if let Err(error) = result {
                eprintln!("round {round}, {step:?}: {error}");
                problems.push(format!(
                    "round {round}, {step:?} failed; --resume retries it"
                ));
            }
            runner.report.save(&cli.json)?;
        }
    }
    Ok(problems)
}

fn steps(cli: &Cli) -> Vec<Step> {
    let is_selected = |system: &System| {
        cli.only
            .iter()
            .any(|it| it == system || it.counterpart() == *system)
    };
    let mut steps = Vec::from_iter(cli.publish.then_some(Step::Throughput));
    if !cli.no_crash {
        let systems = System::SERVERS.into_iter().filter(is_selected);
        steps.extend(systems.map(Step::Crash));
    }
    for &load in &cli.loads {
        let systems = System::ALL.into_iter().filter(is_selected);
        let systems = systems.filter(|it| it.runs(load));
        steps.extend(systems.map(|system| Step::Load(system, load)));
    }
    for &fault in &cli.faults {
        let systems = System::CLUSTERS.into_iter().filter(is_selected);
        steps.extend(systems.map(|system| Step::Failover(system, fault)));
    }
    steps
}

impl Runner<'_> {
    fn throughput(&mut self, round: u32) -> Result<()> {
        if self.report.throughput.contains_key(&round) {
            return Ok(());
        }
        rustix::fs::sync();
        let own = Subject::cluster(&self.cli.server, None)?;
        let responders = Subject::responders()?;
        let loads = throughput::Load::value_variants();
        let trials = throughput::round(round, own, responders, loads, THROUGHPUT_WINDOW)?;
        self.report.throughput.insert(round, trials);
        Ok(())
    }

    fn load(&mut self, round: u32, system: System, load: Load) -> Result<()> {
        if self.report.runs(system, load).any(|it| it.round == round) {
            return Ok(());
        }
        let measured = undisturbed(|| {
            let measured = self.measure(round, system, load)?;
            let steal_percent = measured.steal_percent;
            Ok((measured, steal_percent))
        })?;
        self.report.runs.push(Run {
            round,
            system,
            load,
            measured,
        });
        Ok(())
    }

    fn measure(&self, round: u32, system: System, load: Load) -> Result<Measured> {
        let is_skewed = load == Load::Skewed;
        let service = Service::start(system, &self.cli.server, is_skewed)?;
        let mut workload = load.workload(round.into());
        let mut length = Length {
            warm_up: WARM_UP + system.extra_warm_up(),
            window: load.window(),
            pairs_max: PAIRS_MAX,
        };
        if self.cli.quick {
            length.warm_up = WARM_UP;
            workload.warm_up_pairs = workload.warm_up_pairs.min(QUICK_WARM_UP_PAIRS);
        } else {
            std::thread::sleep(system.settle());
        }
        let hosts = is_skewed.then_some(workload.tasks);
        let job = Measure {
            workload,
            pace: load.pace(),
            length,
            server_pids: &service.pids,
        };
        let run = clients::run(&service, hosts, job);
        let measured = self.block_on(run).map_err(|it| service.with_logs(it))?;
        eprintln!("round {round}, {system:?}, {load:?}: {measured}");
        if !service.all_alive() {
            return Err(service.with_logs("a node exited").into());
        }
        let is_one_node = system.is_ticketing() && !system.is_cluster();
        if is_one_node && load == Load::HotKey && measured.overtaken > 0 {
            return Err("the grants were not in FIFO order".into());
        }
        Ok(measured)
    }

    fn failover(&mut self, round: u32, system: System, fault: Fault) -> Result<()> {
        if self
            .report
            .failovers(system, fault)
            .any(|it| it.round == round)
        {
            return Ok(());
        }
        let result = undisturbed(|| {
            let service = Service::start(system, &self.cli.server, false)?;
            let run = failover::run(round, system, fault, &service);
            with_steal(|| Ok(self.block_on(run).map_err(|it| service.with_logs(it))?))
        })?;
        eprintln!("round {round}, {system:?}, {fault:?}: {}", result.queues);
        self.report.failovers.push(result);
        Ok(())
    }

    /// Runs once, because the result is not a timing.
    fn crash(&mut self, system: System) -> Result<()> {
        if self.report.crash(system).is_some() {
            return Ok(());
        }
        let mut service = Service::start(system, &self.cli.server, false)?;
        let result = self.block_on(crash::run(&mut service));
        let crash = result.map_err(|it| service.with_logs(it))?;
        eprintln!("{system:?}, crash: {} held locks were taken", crash.taken);
        self.report.crashes.push(crash);
        Ok(())
    }

    /// Runs a client on a new runtime, so that its connections and background tasks end with it.
    fn block_on<T>(&self, run: impl Future<Output = Result<T>>) -> Result<T> {
        let signal = async {
            while !self.interrupted.load(Ordering::Relaxed) {
                tokio::time::sleep(SIGNAL_POLL_INTERVAL).await;
            }
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tokio::select! {
                result = tokio::time::timeout(HANG_TIMEOUT, run) => result?,
                () = signal => Err("interrupted".into()),
            }
        })
    }
}
