//! Runs the rounds. Each competitor is measured right after Ticketing, both on freshly started
//! servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use ticketing_bench::Result;
use ticketing_bench::handoff_limit::Limit;
use ticketing_bench::measure::Length;
use ticketing_bench::throughput::System::{Cluster, Single};
use ticketing_loadgen::local::{Launcher, LocalService};
use tokio::runtime::Builder;

use crate::failover::{self, Failover, Fault};
use crate::report::Run;
use crate::systems::{Family, Load, PAIRINGS, System};
use crate::{Compare, clients, launch};

/// Idle time after startup, during which Ticketing preallocates log segments.
const SETTLE: Duration = Duration::from_secs(6);

/// Runs all rounds, printing each measurement to stderr.
pub fn rounds(args: &Compare) -> Result<(Vec<Run>, Vec<Failover>)> {
    // Turn signals into errors, so that the data directories are removed.
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    let (mut runs, mut failovers) = (Vec::new(), Vec::new());
    for round in 1..=args.rounds {
        for (pairing, (ticketing, other)) in PAIRINGS.into_iter().enumerate() {
            // The production profile runs only on clusters, and on its own, because it uses TLS.
            let (production, plain) = args.loads.iter().partition(|&&it| it == Load::Production);
            let production: Vec<_> = if other.nodes() > 1 {
                production
            } else {
                vec![]
            };
            for loads in [plain, production] {
                if args.only.contains(&other.family()) && !loads.is_empty() {
                    for system in [ticketing, other] {
                        runs.extend(measure(args, round, pairing, system, &loads, &interrupted)?);
                    }
                }
            }
        }
        for &fault in &args.faults {
            for system in failover::SYSTEMS {
                if system.family() == Family::Ticketing || args.only.contains(&system.family()) {
                    failovers.push(measure_failover(args, round, system, fault, &interrupted)?);
                }
            }
        }
    }
    Ok((runs, failovers))
}

fn measure_failover(
    args: &Compare,
    round: u32,
    system: System,
    fault: Fault,
    interrupted: &AtomicBool,
) -> Result<Failover> {
    let label = format!("round {round}, {}, {fault:?}", system.name());
    rustix::fs::sync();
    let mut service = start(args, system, false).map_err(|error| format!("{label}: {error}"))?;
    service.drop_signal = rustix::process::Signal::KILL;
    let run = failover::run(system, fault, &service);
    let result = block_on(args.multi_thread, interrupted, run)
        .map_err(|error| service.with_logs(format!("{label}: {error}")))?;
    eprintln!("{label:<50} {}", result.queues);
    Ok(result)
}

fn measure(
    args: &Compare,
    round: u32,
    pairing: usize,
    system: System,
    loads: &[Load],
    interrupted: &AtomicBool,
) -> Result<Vec<Run>> {
    let is_production = loads.contains(&Load::Production);
    // Flush the previous system's dirty pages, so that they do not slow this one down.
    rustix::fs::sync();
    let mut service = start(args, system, is_production)
        .map_err(|error| format!("{}: {error}", system.name()))?;
    std::thread::sleep(SETTLE);
    let mut extra_warm_up = system.extra_warm_up();
    let mut runs = Vec::new();
    for &load in loads {
        let label = format!("round {round}, {}, {}", system.name(), load.name());
        // Measure a thousand clients for longer, because each gets few turns.
        let scale = if is_production { 3 } else { 1 };
        let length = Length::Timed {
            warm_up: Duration::from_millis(args.warm_up_ms) + std::mem::take(&mut extra_warm_up),
            window: Duration::from_millis(scale * args.window_ms),
            pairs_max: args.max_pairs,
        };
        let run = || {
            let workload = load.workload(round.into());
            let run = clients::run(
                system.family(),
                &service,
                is_production.then_some(workload.tasks),
                args.connections,
                workload,
                length,
            );
            block_on(args.multi_thread, interrupted, run)
                .map_err(|error| service.with_logs(format!("{label}: {error}")).into())
        };
        let (measured, limit) = if (system, load) == (System::TicketingSync, Load::HotKey) {
            Limit::around(&args.data_root, true, run).map(|(run, limit)| (run, Some(limit)))?
        } else {
            (run()?, None)
        };
        eprintln!("{label:<50} {measured}");
        runs.push(Run {
            round,
            pairing,
            system,
            load,
            measured,
            limit,
        });
    }
    if system.family() == Family::Ticketing {
        service.stop()?;
    }
    Ok(runs)
}

fn start(args: &Compare, system: System, tls: bool) -> Result<LocalService> {
    let launcher = Launcher {
        data_root: args.data_root.clone(),
        die_with_parent: true,
        tls,
        ..Launcher::new(&args.server)
    };
    Ok(match system {
        System::TicketingSync => Single("sync").start(&launcher)?,
        System::TicketingMemory => Single("memory").start(&launcher)?,
        System::TicketingCluster => Cluster("sync").start(&launcher)?,
        other => launch::start(other, &launcher)?,
    })
}

/// Runs a client on a new runtime, so that its connections and background tasks end with it.
fn block_on<T>(
    multi_thread: bool,
    interrupted: &AtomicBool,
    run: impl Future<Output = Result<T>>,
) -> Result<T> {
    const HANG_TIMEOUT: Duration = Duration::from_secs(450);
    let mut builder = match multi_thread {
        true => Builder::new_multi_thread(),
        false => Builder::new_current_thread(),
    };
    let signal = async {
        while !interrupted.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    builder.enable_all().build()?.block_on(async {
        tokio::select! {
            result = tokio::time::timeout(HANG_TIMEOUT, run) => result?,
            () = signal => Err("interrupted".into()),
        }
    })
}
