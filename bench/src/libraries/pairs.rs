//! The throughput of one process of each client library.

use std::time::{Duration, Instant};

use ticketing_harness::Cluster;

use super::crowds::Caller as _;
use super::driver::Driver;
use super::{Interface, start_gateway};
use crate::machine::{Repeats, with_steal};
use crate::measure::{WARM_UP, WINDOW, Workload};
use crate::{Result, format_number, median, spread};

struct Library {
    interface: Interface,
    driver: Driver,
    /// For each round: pairs per second, and the process's CPU microseconds per pair.
    samples: Vec<[f64; 2]>,
}

/// Runs the uncontended load from each library in turn. Returns a Markdown table.
pub fn measure(
    cluster: &Cluster,
    interfaces: &[Interface],
    rounds: u32,
    repeats: &mut Repeats,
) -> Result<String> {
    let gateway = start_gateway(cluster)?;
    let mut libraries = Vec::new();
    for &interface in interfaces {
        if interface.driver().is_some() {
            let mut command = Driver::command(interface, cluster)?;
            command.env("GATEWAY", format!("http://{}", gateway.address));
            libraries.push(Library {
                interface,
                driver: Driver::start(&mut command)?,
                samples: Vec::new(),
            });
        }
    }
    // Together these warm up the servers, and each is long enough for a JIT compiler.
    for library in &mut libraries {
        library.run(WARM_UP / 4)?;
    }
    for round in 1..=rounds {
        for library in &mut libraries {
            let sample = repeats.undisturbed(|| with_steal(|| library.run(WINDOW)))?;
            let label = library.interface.label();
            eprintln!("round {round}, {label}: {:.0} pairs/s", sample[0]);
            library.samples.push(sample);
        }
    }
    let mut table =
        "| library | pairs/s | range | client CPU us/pair |\n|---|--:|--:|--:|\n".to_owned();
    for library in &libraries {
        let label = match library.interface {
            Interface::Php => "PHP, one task, HTTP",
            interface => interface.label(),
        };
        let samples = &library.samples;
        let [low, rate, high] = spread(samples.iter().map(|sample| sample[0])).map(format_number);
        let cpu_us = format_number(median(samples.iter().map(|sample| sample[1])));
        table += &format!("| {label} | {rate} | {low} to {high} | {cpu_us} |\n");
    }
    Ok(table)
}

impl Library {
    fn run(&mut self, window: Duration) -> Result<[f64; 2]> {
        let driver = &mut self.driver;
        let tasks = Workload::uncontended().tasks;
        let cpu_before = driver.cpu_time()?;
        let began = Instant::now();
        let id = driver.send(&format!("pairs\t{tasks}\t{}", window.as_millis()))?;
        let pairs: f64 = driver
            .expect(id, "pairs")
            .map_err(|error| format!("{}: {error}", self.interface.label()))?
            .parse()?;
        let cpu_us = driver.cpu_time()?.saturating_sub(cpu_before).as_micros() as f64;
        Ok([pairs / began.elapsed().as_secs_f64(), cpu_us / pairs])
    }
}
