//! The throughput of one process of each client library, through the drivers of `clients/conformance`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{ChildStdout, Stdio};
use std::time::{Duration, Instant};

use ticketing_harness::process::dying_with_parent;
use ticketing_harness::{Cluster, Gateway, Process};

use crate::machine::{Repeats, cpu_time, with_steal};
use crate::measure::{WARM_UP, WINDOW, Workload};
use crate::{Result, format_number, median, spread};

/// Each row's label and driver. Paths are relative to the repository's root.
const LIBRARIES: [(&str, &str); 8] = [
    ("Rust", "clients/conformance/drivers/rust"),
    ("Go", "clients/conformance/drivers/go"),
    ("Java, futures", "clients/conformance/drivers/java"),
    ("Java, threads", "clients/conformance/drivers/java-blocking"),
    ("TypeScript", "clients/conformance/drivers/typescript"),
    ("Python, asyncio", "clients/conformance/drivers/python"),
    (
        "Python, threads",
        "clients/conformance/drivers/python-blocking",
    ),
    ("PHP, one task, HTTP", "bench/php-driver.php"),
];

/// A running driver.
struct Library {
    label: &'static str,
    process: Process,
    events: BufReader<ChildStdout>,
    /// For each round: pairs per second, and the process's CPU microseconds per pair.
    samples: Vec<[f64; 2]>,
}

/// Runs the uncontended load from each library in turn, on three nodes. Returns a Markdown table.
pub fn measure(mut cluster: Cluster, rounds: u32, repeats: &mut Repeats) -> Result<String> {
    cluster.start_all()?;
    let config = cluster.root().join("client/client.toml");
    let flag = format!("--config={}", config.display());
    let gateway = Gateway::spawn(dying_with_parent(&cluster.binary), &[&flag])?;
    let start = |(label, driver)| Library::start(label, driver, &config, &gateway);
    let mut libraries: Vec<_> = LIBRARIES.into_iter().map(start).collect::<Result<_>>()?;
    // Together these warm up the servers, and each is long enough for a JIT compiler.
    for library in &mut libraries {
        library.run(2 * WARM_UP / LIBRARIES.len() as u32)?;
    }
    for round in 1..=rounds {
        for library in &mut libraries {
            let sample = repeats.undisturbed(|| with_steal(|| library.run(WINDOW)))?;
            eprintln!("round {round}, {}: {:.0} pairs/s", library.label, sample[0]);
            library.samples.push(sample);
        }
    }
    let mut table =
        "| library | pairs/s | range | client CPU us/pair |\n|---|--:|--:|--:|\n".to_owned();
    for Library { label, samples, .. } in &libraries {
        let [low, rate, high] = spread(samples.iter().map(|sample| sample[0])).map(format_number);
        let cpu_us = format_number(median(samples.iter().map(|sample| sample[1])));
        table += &format!("| {label} | {rate} | {low} to {high} | {cpu_us} |\n");
    }
    Ok(table)
}

impl Library {
    fn start(label: &'static str, driver: &str, config: &Path, gateway: &Gateway) -> Result<Self> {
        let mut command = dying_with_parent(driver);
        command
            .arg(config)
            .env(
                "RUST_DRIVER",
                std::env::current_exe()?.with_file_name("rust-driver"),
            )
            .env("GATEWAY", format!("http://{}", gateway.address))
            // The driver's script turns the optimizing compiler off, to start quickly.
            .env("_JAVA_OPTIONS", "-XX:TieredStopAtLevel=4");
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let events = BufReader::new(process.0.stdout.take().ok_or("no stdout")?);
        let mut library = Self {
            label,
            process,
            events,
            samples: Vec::new(),
        };
        library.expect("started")?;
        Ok(library)
    }

    fn run(&mut self, window: Duration) -> Result<[f64; 2]> {
        let (pid, tasks) = (self.process.pid(), Workload::uncontended().tasks);
        let (cpu_before, began) = (cpu_time(pid)?, Instant::now());
        let commands = self.process.0.stdin.as_mut().ok_or("no stdin")?;
        writeln!(commands, "0\tpairs\t{tasks}\t{}", window.as_millis())?;
        let pairs: f64 = self.expect("pairs")?.parse()?;
        let cpu_us = cpu_time(pid)?.saturating_sub(cpu_before).as_micros() as f64;
        Ok([pairs / began.elapsed().as_secs_f64(), cpu_us / pairs])
    }

    /// Reads the next event, and returns its arguments.
    fn expect(&mut self, event: &str) -> Result<String> {
        let mut line = String::new();
        self.events.read_line(&mut line)?;
        match line.strip_prefix(&format!("0\t{event}")) {
            Some(arguments) => Ok(arguments.trim().to_owned()),
            None => Err(format!("{}: expected {event}, but got {line:?}", self.label).into()),
        }
    }
}
