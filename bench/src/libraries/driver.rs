//! A library's driver (`clients/conformance/README.md`, "Driver protocol").

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use ticketing_harness::process::dying_with_parent;
use ticketing_harness::{Cluster, Process};

use super::crowds::{Caller, Outcomes};
use super::feature::Crowd;
use super::{Interface, client_config};
use crate::Result;
use crate::machine::cpu_time;

/// A running driver, which executes one command at a time.
pub(super) struct Driver {
    process: Process,
    events: BufReader<ChildStdout>,
    last_id: u64,
    crowd_id: u64,
}

impl Driver {
    /// The command for [`Self::start`].
    pub fn command(interface: Interface, cluster: &Cluster) -> Result<Command> {
        let mut command = dying_with_parent(interface.driver().ok_or("no driver")?);
        let rust_driver = std::env::current_exe()?.with_file_name("rust-driver");
        command
            .arg(client_config(cluster))
            .env("RUST_DRIVER", rust_driver)
            // The driver's script turns the optimizing compiler off, to start quickly.
            .env("_JAVA_OPTIONS", "-XX:TieredStopAtLevel=4");
        Ok(command)
    }

    pub fn start(command: &mut Command) -> Result<Self> {
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let events = BufReader::new(process.0.stdout.take().ok_or("no stdout")?);
        let mut driver = Self {
            process,
            events,
            last_id: 0,
            crowd_id: 0,
        };
        driver.expect(0, "started")?;
        Ok(driver)
    }

    /// Sends a command, whose fields are separated by tabs, and returns its ID.
    pub fn send(&mut self, command: &str) -> Result<u64> {
        self.last_id += 1;
        let commands = self.process.0.stdin.as_mut().ok_or("no stdin")?;
        writeln!(commands, "{}\t{command}", self.last_id)?;
        Ok(self.last_id)
    }

    /// Reads the next event that is not the hook's, and returns its arguments.
    pub fn expect(&mut self, id: u64, event: &str) -> Result<String> {
        let mut line = String::new();
        while self.events.read_line(&mut line)? > 0 && line.starts_with("hook\t") {
            line.clear();
        }
        match line.strip_prefix(&format!("{id}\t{event}")) {
            Some(arguments) => Ok(arguments.trim().to_owned()),
            None => Err(format!("expected {event}, but got {line:?}").into()),
        }
    }
}

impl Caller for Driver {
    fn pid(&self) -> Option<u32> {
        Some(self.process.pid())
    }

    fn cpu_time(&self) -> Result<Duration> {
        Ok(cpu_time(self.process.pid())?)
    }

    fn start_calls(&mut self, crowd: &Crowd) -> Result<()> {
        self.crowd_id = self.send(&crowd.driver_command())?;
        Ok(())
    }

    fn cancel_calls(&mut self) -> Result<()> {
        self.send(&format!("cancel\t{}", self.crowd_id))?;
        Ok(())
    }

    fn wait_for_calls(&mut self) -> Result<Outcomes> {
        let arguments = self.expect(self.crowd_id, "crowd")?;
        let counts = Vec::from_iter(arguments.split('\t').skip(1));
        let mut outcomes = Outcomes::new();
        for [kind, count] in counts.as_chunks().0 {
            outcomes.insert((*kind).to_owned(), count.parse()?);
        }
        Ok(outcomes)
    }
}
