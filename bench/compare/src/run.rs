//! Runs the plan, and saves every attempt.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use ticketing_bench::machine::{ATTEMPTS_MAX, with_children, with_steal};
use ticketing_bench::measure::{Length, Measured, Pace, RAMP_UP, Violation, WINDOW, Workload};
use ticketing_bench::{Result, disk, published};
use ticketing_loadgen::engine::LockClient;
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use crate::clients::{self, Job};
use crate::failover::Fault;
use crate::launch::Service;
use crate::plan::{Step, Test};
use crate::report::{Attempt, Outcome, Report};
use crate::systems::Load;
use crate::{Cli, crash, failover};

/// The warm-up runs these loads in turn. Together they cover the code paths of all loads.
const WARM_UP_LOADS: [Load; 2] = [Load::Contended, Load::Uncontended];
/// The warm-up between two kills, for the node that was restarted.
const RESTART_WARM_UP_S: u64 = 10;
const QUICK_WINDOW: Duration = Duration::from_secs(1);
/// Steal time lasts for minutes, so each repeat waits this much longer than the one before.
const REPEAT_PAUSE: Duration = Duration::from_secs(60);
const HANG_TIMEOUT: Duration = Duration::from_secs(450);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the measurements that `report` lacks. Stops when Ticketing fails, or when a
/// measurement keeps failing.
pub fn stages(cli: &Cli, report: &mut Report) -> Result<()> {
    let mut runner = Runner {
        cli,
        report,
        services: Vec::new(),
        interrupted: Arc::default(),
        has_lost_idle_server: Cell::default(),
    };
    // Turn signals into errors, so that the servers are stopped and their data is removed.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&runner.interrupted))?;
    }
    for mut steps in cli.plan.stages() {
        steps.retain(|&it| !runner.report.has(it));
        let result = runner.stage(&steps);
        runner.stop().and(result)?;
    }
    Ok(())
}

struct Runner<'a> {
    cli: &'a Cli,
    report: &'a mut Report,
    /// The current stage's warm servers.
    services: Vec<Service>,
    interrupted: Arc<AtomicBool>,
    /// Interrupts the run as a signal does, but [`Self::stop`] then records the dead server.
    has_lost_idle_server: Cell<bool>,
}

impl Runner<'_> {
    fn stage(&mut self, steps: &[Step]) -> Result<()> {
        for &step in steps {
            let service = self.take_service(step)?;
            self.services.push(service);
        }
        steps.iter().try_for_each(|&step| self.measure(step))
    }

    /// Takes the running servers for `step`, or starts them.
    fn take_service(&mut self, step: Step) -> Result<Service> {
        if let Some(index) = self.services.iter().position(|it| it.spec == step.spec()) {
            return Ok(self.services.swap_remove(index));
        }
        let (system, cli) = (step.system.server(), self.cli);
        let start = Step {
            system,
            test: Test::Start,
            ..step
        };
        self.begin(start)?;
        let service = match Service::start(step.spec(), &cli.server, &cli.rivals) {
            Ok(service) => service,
            Err(error) => {
                self.end(Err(error), None)?;
                return Err(format!("{start} failed; --resume tries again").into());
            }
        };
        let result = match step.test {
            Test::Crash => Ok(()),
            _ => self.warm_up(&service, cli.warm_up),
        };
        match self.end(result.map(|()| (Outcome::Passed, 0.0)), Some(&service))? {
            true => Ok(service),
            false => Err(format!("{start} failed; --resume tries again").into()),
        }
    }

    fn warm_up(&self, service: &Service, seconds: u64) -> Result<()> {
        let step = Step {
            round: 1,
            system: service.spec.server,
            test: Test::Start,
        };
        let length = Length {
            ramp_up: Duration::ZERO,
            window: Duration::from_secs(seconds) / WARM_UP_LOADS.len() as u32,
        };
        let mut loads = WARM_UP_LOADS.into_iter().filter(|_| seconds > 0);
        loads.try_for_each(|load| self.load(service, step, load, length).map(drop))
    }

    fn measure(&mut self, step: Step) -> Result<()> {
        let mut steal_repeats = 0_u32;
        for _ in 0..ATTEMPTS_MAX {
            let service = self.take_service(step)?;
            self.begin(step)?;
            let pause = async {
                sleep(REPEAT_PAUSE * steal_repeats.saturating_sub(1)).await;
                Ok(())
            };
            let result = self
                .block_on(&service, pause)
                .and_then(|()| self.attempt(step, &service));
            // A failed attempt may leave keys held or a node down, so the next one gets new servers.
            if self.end(result, Some(&service))? {
                self.services.push(service);
                steal_repeats += 1;
            }
            if self.report.has(step) {
                return Ok(());
            }
        }
        Err(
            format!("{step} has no result after {ATTEMPTS_MAX} attempts; --resume tries again")
                .into(),
        )
    }

    /// Returns the outcome and the percentage of steal time.
    fn attempt(&self, step: Step, service: &Service) -> Result<(Outcome, f64)> {
        let window = if self.cli.quick { QUICK_WINDOW } else { WINDOW };
        match step.test {
            Test::Disk => with_steal(|| {
                let writes_per_s = disk::commit_limit(window)?;
                eprintln!("{step}: {writes_per_s:.0} writes/s");
                Ok(Outcome::Disk(writes_per_s))
            }),
            Test::Load(load) => {
                let length = Length {
                    ramp_up: RAMP_UP,
                    window,
                };
                let measured = self.load(service, step, load, length)?;
                let steal_percent = measured.steal_percent;
                Ok((Outcome::Load(measured), steal_percent))
            }
            Test::Failover(fault, _) => {
                if fault == Fault::Kill && step.round > 1 {
                    self.warm_up(service, self.cli.warm_up.min(RESTART_WARM_UP_S))?;
                }
                with_steal(|| {
                    let summary = self.block_on(service, async {
                        let summary = failover::run(service, fault).await?;
                        clients::clean_up(service).await.map(|()| summary)
                    })?;
                    eprintln!("{step}: {summary}");
                    Ok(Outcome::Failover(summary))
                })
            }
            Test::Crash => {
                let taken = self.block_on(service, crash::run(service))?;
                eprintln!("{step}: {taken} held locks were taken");
                Ok((Outcome::Crash(taken), 0.0))
            }
            Test::Start | Test::Stop => unreachable!("a plan has only measurements"),
        }
    }

    fn load(&self, service: &Service, step: Step, load: Load, length: Length) -> Result<Measured> {
        let mut workload = load.workload(step.system, step.round.into());
        if self.cli.quick {
            workload.ramp_up_pairs = workload.tasks as u64;
        }
        let hosts = (load == Load::Skewed).then_some(workload.tasks);
        let job = Measure {
            workload,
            pace: load.pace(),
            length,
            service,
        };
        self.block_on(service, async {
            let measured = clients::run(step.system, service, hosts, job).await?;
            eprintln!("{step}: {measured}");
            clients::clean_up(service).await.map(|()| measured)
        })
    }

    /// Stops the stage's servers, and records any that died while they were idle.
    fn stop(&mut self) -> Result<()> {
        self.has_lost_idle_server.set(false);
        for service in std::mem::take(&mut self.services) {
            if service.check_alive().is_err() && !self.is_interrupted() {
                self.begin(Step {
                    round: 1,
                    system: service.spec.server,
                    test: Test::Stop,
                })?;
                self.end(Ok((Outcome::Passed, 0.0)), Some(&service))?;
            }
        }
        Ok(())
    }

    /// Saves a new attempt. It counts as interrupted until [`Self::end`] saves its result.
    fn begin(&mut self, step: Step) -> Result<()> {
        self.report.attempts.push(Attempt {
            step,
            outcome: Outcome::Interrupted,
            steal_percent: 0.0,
        });
        self.report.save(&self.cli.json)
    }

    /// Saves the result of the last attempt, and returns whether it ran without an error. Fails if the
    /// run must stop.
    fn end(
        &mut self,
        mut result: Result<(Outcome, f64)>,
        service: Option<&Service>,
    ) -> Result<bool> {
        let is_interrupted = self.is_interrupted();
        // Ctrl-C also stops the servers, so only a violation is meaningful after it.
        let is_violation = result.as_ref().is_err_and(|it| it.is::<Violation>());
        if !is_violation
            && !is_interrupted
            && let Some(service) = service
        {
            // Report a dead server instead of the errors that it causes.
            result = service.check_alive().and(result);
        }
        let (is_ok, last) = (result.is_ok(), self.report.attempts.len() - 1);
        let attempt = &mut self.report.attempts[last];
        match result {
            Ok(result) => (attempt.outcome, attempt.steal_percent) = result,
            Err(_) if is_interrupted && !is_violation => {}
            Err(error) => {
                let text = format!("{error}{}", service.map(Service::logs).unwrap_or_default());
                attempt.outcome = match is_violation {
                    true => Outcome::Violation(text),
                    false => Outcome::Failed(text),
                };
            }
        }
        let verdict = attempt.check().inspect_err(published::block);
        self.report.save(&self.cli.json)?;
        let (attempt, path) = (&self.report.attempts[last], self.cli.json.display());
        if let Some(cause) = attempt.problem() {
            eprintln!(
                "{} has no result: {cause}; {path} has the details",
                attempt.step
            );
        }
        verdict?;
        match is_interrupted {
            true => Err("interrupted; continue with --resume".into()),
            false => Ok(is_ok),
        }
    }

    /// Runs a client on a new runtime, so that its connections and background tasks end with it.
    fn block_on<T>(&self, service: &Service, run: impl Future<Output = Result<T>>) -> Result<T> {
        let supervise = async {
            while !self.is_interrupted() {
                service.check_alive()?;
                if self.services.iter().any(|it| it.check_alive().is_err()) {
                    self.has_lost_idle_server.set(true);
                    break;
                }
                sleep(CHECK_INTERVAL).await;
            }
            Err("interrupted".into())
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tokio::select! {
                biased;
                result = timeout(HANG_TIMEOUT, run) => {
                    result.map_err(|_| format!("the clients still waited after {HANG_TIMEOUT:?}"))?
                }
                error = supervise => error,
            }
        })
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed) || self.has_lost_idle_server.get()
    }
}

struct Measure<'a> {
    workload: Workload,
    pace: Pace,
    length: Length,
    service: &'a Service,
}

impl Job for Measure<'_> {
    type Output = Measured;

    fn tasks(&self) -> usize {
        self.workload.tasks
    }

    async fn run(self, clients: Vec<impl LockClient>) -> Result<Measured> {
        // By now, PostgreSQL has forked a process for each connection.
        let pids = with_children(&self.service.all_pids())?;
        self.workload
            .run(clients, self.pace, self.length, &pids)
            .await
    }
}
