//! Crowds through the interfaces that make one call per process: PHP and `ticketing lock`. The cost is that of
//! the processes, including their start.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use ticketing_harness::process::dying_with_parent;
use ticketing_harness::{Cluster, Gateway, Process, Signal};

use super::crowds::{Caller, Outcomes};
use super::feature::{Crowd, LEASE_S, Mode};
use super::{Feature, client_config, start_gateway};
use crate::Result;

pub(super) struct Processes {
    program: Program,
    calls: Vec<Process>,
}

enum Program {
    Php(Gateway),
    Cli { binary: PathBuf, config: PathBuf },
}

impl Processes {
    pub fn php(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            program: Program::Php(start_gateway(cluster)?),
            calls: Vec::new(),
        })
    }

    pub fn cli(cluster: &Cluster) -> Self {
        Self {
            program: Program::Cli {
                binary: cluster.binary.clone(),
                config: client_config(cluster),
            },
            calls: Vec::new(),
        }
    }
}

impl Caller for Processes {
    fn pid(&self) -> Option<u32> {
        None
    }

    /// That of the child processes that have been waited for.
    fn cpu_time(&self) -> Result<Duration> {
        let stat = procfs::process::Process::myself()?.stat()?;
        let ticks = (stat.cutime + stat.cstime) as f64;
        let seconds = ticks / procfs::ticks_per_second() as f64;
        Ok(Duration::from_secs_f64(seconds))
    }

    fn start_calls(&mut self, crowd: &Crowd) -> Result<()> {
        for number in 0..crowd.calls {
            let mut command = self.program.command(crowd, number);
            command.stdout(Stdio::piped()).stderr(Stdio::null());
            self.calls.push(Process::spawn(&mut command));
        }
        Ok(())
    }

    fn cancel_calls(&mut self) -> Result<()> {
        for call in &self.calls {
            call.signal(Signal::TERM);
        }
        Ok(())
    }

    fn wait_for_calls(&mut self) -> Result<Outcomes> {
        let mut outcomes = Outcomes::new();
        let terminated = Signal::TERM.as_raw();
        for mut call in self.calls.drain(..) {
            let output = std::io::read_to_string(call.0.stdout.take().ok_or("no stdout")?)?;
            let status = call.0.wait()?;
            let outcome = match (&self.program, status.code()) {
                _ if status.signal() == Some(terminated) => "canceled",
                (Program::Php(_), Some(0)) => output.lines().last().unwrap_or_default(),
                (Program::Cli { .. }, Some(0)) => "released",
                (_, Some(119)) => "overloaded",
                (_, Some(120)) => "held",
                (_, Some(121)) => "timed_out",
                (_, Some(code)) if code == 128 + terminated => "canceled",
                _ => &status.to_string(),
            };
            *outcomes.entry(outcome.to_owned()).or_default() += 1;
        }
        Ok(outcomes)
    }
}

impl Program {
    fn command(&self, crowd: &Crowd, number: u32) -> Command {
        let keys = crowd.keys(&number.to_string());
        let mut options = vec![
            format!("--wait={}", crowd.wait_s()),
            format!("--lease={LEASE_S}"),
        ];
        match crowd.mode() {
            Mode::Exclusive => {}
            Mode::Shared => options.push("--shared".to_owned()),
            Mode::Permits(permits) => options.push(format!("--permits={permits}")),
        }
        match self {
            Self::Php(gateway) => {
                let mut command = dying_with_parent("bench/php-call.php");
                command.env("GATEWAY", format!("http://{}", gateway.address));
                command.args(options);
                command.args(crowd.is_dismissible().then_some("--dismissible"));
                command.args((crowd.feature == Feature::Scope).then_some("--scope"));
                command.args((crowd.feature == Feature::Hook).then_some("--hook"));
                command.args(keys);
                command
            }
            Self::Cli { binary, config } => {
                let mut command = dying_with_parent(binary);
                command.arg("lock").arg("--config").arg(config);
                command.args(options).args(keys).args(["--", "true"]);
                command
            }
        }
    }
}
