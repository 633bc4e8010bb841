//! The result of a run, as JSON or text.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use procfs::Current;
use serde::{Deserialize, Serialize};

use crate::capacity::Capacity;
use crate::chaos::Fault;
use crate::checker::QueueSummary;
use crate::clock::{millis, seconds};
use crate::latency::Latencies;
use crate::run::RunResult;
use crate::sale::SaleResult;
use crate::saturation::Load;
use crate::stats::Timeline;

/// The version of the JSON format.
pub const VERSION: u32 = 7;

fn command() -> String {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    words.collect::<Vec<_>>().join(" ")
}

/// The result of a run, or of several merged runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The format version.
    pub version: u32,
    /// The scenario name.
    pub scenario: String,
    /// The command lines; more than one for a merged result.
    pub commands: Vec<String>,
    /// The machines that generated the load.
    pub machines: Vec<Machine>,
    /// The service under test.
    pub service: Service,
    /// Connections at the start of the run.
    pub connections: usize,
    /// When measurement began.
    pub began_unix_ms: u64,
    /// The duration of the measurement.
    pub measured_s: f64,
    /// Whether the run was interrupted, making the results partial.
    pub interrupted: bool,
    /// Whether the service had stopped replying by the end of the run.
    pub lost_service: bool,
    /// Successful acquire/release pairs per second.
    pub pairs_per_s: f64,
    /// Latency of granted acquires. Open-loop workloads measure from the scheduled send time.
    pub acquire: Latencies,
    /// Release latency.
    pub release: Latencies,
    /// Counts of acquires and failed releases, by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// The longest gap between grants while requests were being generated.
    pub longest_gap_ms: f64,
    /// Connections that were lost.
    pub disconnected: u64,
    /// Seconds during which late replies were excused by a disconnect or a client stall.
    pub disturbed_s: f64,
    /// Stalls, failed calls and order. The counts include the warm-up.
    pub queues: QueueSummary,
    /// The fault injected by `--chaos`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub failover: Option<Failover>,
    /// The result of the `sale` scenario.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sale: Option<SaleResult>,
    /// The result of the `steady` scenario.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub load: Option<Load>,
    /// The result of the `capacity` scenario. The other figures then cover all steps together.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub capacity: Option<Capacity>,
    /// The number of invariant violations.
    pub violations: usize,
    /// The first few violations of each kind.
    pub violation_examples: Vec<String>,
    /// Descriptions of the checks performed or skipped.
    pub checked: Vec<String>,
    /// The `--history` file.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub history: Option<PathBuf>,
    /// Grants over time.
    pub timeline: Timeline,
}

/// A machine that generated load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// CPUs available to the process.
    pub cores: usize,
    /// The CPU model.
    pub cpu: String,
    /// The kernel's release.
    pub kernel: String,
    /// The kernel's boot ID. Processes with the same ID share a clock.
    pub boot_id: String,
}

/// The service under test. Optional fields are known only for a local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The number of nodes.
    pub nodes: usize,
    /// The server version.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub version: Option<String>,
    /// `sync` or `memory`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
    /// Shards per node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub shards: Option<u64>,
}

/// An injected leader fault.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failover {
    /// The fault.
    pub fault: Fault,
    /// The slot of the old leader.
    pub slot: usize,
    /// When the fault was injected.
    pub at_unix_ms: u64,
    /// The acquires that were waiting at that moment.
    pub waiting: usize,
    /// The run's longest time without a grant on any key.
    pub gap_ms: f64,
}

impl Machine {
    /// Describes this machine.
    #[must_use]
    pub fn detect() -> Self {
        let info = procfs::CpuInfo::current().ok();
        let cpu = info.as_ref().and_then(|info| info.model_name(0));
        Self {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            cpu: cpu.unwrap_or("unknown CPU").to_owned(),
            kernel: rustix::system::uname()
                .release()
                .to_string_lossy()
                .into_owned(),
            boot_id: procfs::sys::kernel::random::boot_id().unwrap_or_default(),
        }
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} cores, {}, Linux {}",
            self.cores, self.cpu, self.kernel
        )
    }
}

impl std::fmt::Display for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.nodes {
            1 => f.write_str("a single node")?,
            nodes => write!(f, "a cluster of {nodes} nodes")?,
        }
        if let Some(version) = &self.version {
            write!(f, ", version {version}")?;
        }
        if let Some(durability) = &self.durability {
            write!(f, ", durability {durability}")?;
        }
        if let Some(shards) = self.shards {
            write!(
                f,
                ", {shards} {} each",
                if shards == 1 { "shard" } else { "shards" }
            )?;
        }
        Ok(())
    }
}

impl Report {
    /// Builds the report of one run.
    #[must_use]
    pub fn new(
        scenario: &str,
        service: Service,
        history: Option<PathBuf>,
        result: &RunResult,
    ) -> Self {
        let totals = &result.totals;
        let (from_ns, until_ns) = totals.measured_ns;
        let measured_s = seconds(until_ns - from_ns);
        let unix_ms = |ns: u64| (ns + result.unix_offset_ns) / 1_000_000;
        let oversold = result.sale.as_ref().map_or(0, |sale| sale.oversold) as usize;
        let mut examples = result.violations.examples().to_vec();
        if oversold > 0 {
            examples.push(format!("oversold: {oversold} seats were sold twice"));
        }
        let failover = result.injected.map(|(injected, waiting)| Failover {
            fault: injected.fault,
            slot: injected.slot,
            at_unix_ms: unix_ms(injected.at_ns),
            waiting,
            gap_ms: millis(totals.gaps.longest_ns.1),
        });
        Self {
            version: VERSION,
            scenario: scenario.to_owned(),
            commands: vec![command()],
            machines: vec![Machine::detect()],
            service,
            connections: result.connections,
            began_unix_ms: unix_ms(from_ns),
            measured_s,
            interrupted: result.interrupted,
            lost_service: result.lost_service,
            pairs_per_s: totals.pairs as f64 / measured_s.max(1e-9),
            acquire: totals.acquire.clone(),
            release: totals.release.clone(),
            outcomes: totals.outcomes.clone(),
            longest_gap_ms: millis(totals.gaps.longest_ns.1),
            disconnected: result.disconnected,
            disturbed_s: seconds(result.disturbed_ns),
            queues: result.queues,
            failover,
            sale: result.sale.clone(),
            load: result.load.clone(),
            capacity: result.capacity.clone(),
            violations: result.violations.count() + oversold,
            violation_examples: examples,
            checked: vec![
                "mutual exclusion".to_owned(),
                "increasing and unique tokens".to_owned(),
                "FIFO order".to_owned(),
                "replies within the wait timeout".to_owned(),
                "no early lease expiry".to_owned(),
            ],
            history,
            timeline: totals.timeline.clone(),
        }
    }

    /// Renders the report as text, without its [`Self::conclusion`].
    #[must_use]
    pub fn table(&self) -> String {
        let mut text = match &self.capacity {
            Some(capacity) => capacity.table(),
            None => self.latency_table(),
        };
        text += &format!("acquires: {}\n", self.outcome_summary());
        for line in self.notes() {
            text += &format!("{line}\n");
        }
        text += &format!("service: {}\n", self.service);
        for machine in &self.machines {
            text += &format!("client machine: {machine}\n");
        }
        text += &format!("checked: {}\n", self.checked.join("; "));
        for violation in &self.violation_examples {
            text += &format!("  {violation}\n");
        }
        text
    }

    fn latency_table(&self) -> String {
        let mut text = format!(
            "{}: {:.0} pairs/s over {:.1} s{}, {} connections ({} lost); longest gap between \
             grants {:.0} ms\n",
            self.scenario,
            self.pairs_per_s,
            self.measured_s,
            if self.interrupted {
                " (interrupted)"
            } else {
                ""
            },
            self.connections,
            self.disconnected,
            self.longest_gap_ms,
        );
        text += "              count    p50 ms    p90 ms    p99 ms  p99.9 ms    max ms\n";
        for (name, latencies) in [("acquire", &self.acquire), ("release", &self.release)] {
            text += &format!("{name:<9}{:>10}", latencies.count());
            if latencies.count() == 0 {
                text += "\n";
                continue;
            }
            for percentile in [50.0, 90.0, 99.0, 99.9] {
                text += &format!("{:>10.2}", latencies.percentile_ms(percentile));
            }
            text += &format!("{:>10.2}\n", latencies.max_ms());
        }
        text
    }

    /// Whether the run had no violation and the service was still replying at its end.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations == 0 && !self.lost_service
    }

    /// Whether the run passed, and why not, in one line.
    #[must_use]
    pub fn verdict(&self) -> String {
        let lost = "the service stopped replying; check the servers' logs";
        match (self.violations, self.lost_service) {
            (0, false) => "No violations.".to_owned(),
            (0, true) => format!("FAILED: {lost}."),
            (count, false) => format!("FAILED: {count} violations."),
            (count, true) => format!("FAILED: {count} violations, and {lost}."),
        }
    }

    /// The last lines of the text report.
    #[must_use]
    pub fn conclusion(&self) -> String {
        let mut text = self.verdict() + "\n";
        for (label, figure) in self.key_figures() {
            text += &format!("  {label:<26}{figure}\n");
        }
        if let Some(capacity) = &self.capacity {
            text += &format!("{}\n", capacity.answer());
        }
        text
    }

    /// The labels and figures by which a sale or a failover is judged.
    #[must_use]
    pub fn key_figures(&self) -> Vec<(&'static str, String)> {
        let (sale, queues) = (self.sale.iter(), &self.queues);
        let mut figures =
            Vec::from_iter(sale.map(|it| ("seats sold twice", it.oversold.to_string())));
        if self.sale.is_some() || self.failover.is_some() {
            figures.extend([
                ("failed calls", queues.failed_calls.to_string()),
                (
                    "waiters overtaken",
                    (queues.overtaken + queues.late).to_string(),
                ),
                (
                    "longest stall of any key",
                    format!("{:.0} ms", queues.longest_stall_ms),
                ),
            ]);
        }
        if let Some(sale) = &self.sale
            && let Some(ms) = sale.sold_out_ms
        {
            let figure = format!("{ms:.0} ms ({} buyers)", sale.waiting_at_sold_out);
            figures.push(("queue told \"sold out\" in", figure));
        }
        figures
    }

    /// The outcome counts on one line.
    #[must_use]
    pub fn outcome_summary(&self) -> String {
        let outcomes = self.outcomes.iter();
        let outcomes: Vec<String> = outcomes.map(|(name, n)| format!("{n} {name}")).collect();
        match outcomes.is_empty() {
            true => "none".to_owned(),
            false => outcomes.join(", "),
        }
    }

    /// Lines that describe the load, the sale, the fault and the wait queues.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.load.iter().flat_map(|it| it.notes(self.lost_service)));
        if let Some(sale) = &self.sale {
            let mut line = format!(
                "sale: {} buyers, {} of {} seats sold, {} sold twice; {} buyers found their seat \
                 taken; {} acquires were refused with Busy and retried",
                sale.buyers, sale.sold, sale.seats, sale.oversold, sale.taken, sale.busy_retries
            );
            if sale.unserved > 0 {
                let _ = write!(line, "; {} gave up waiting", sale.unserved);
            }
            if sale.refused_by_fence > 0 {
                let _ = write!(
                    line,
                    "; {} stale writes rejected by fencing",
                    sale.refused_by_fence
                );
            }
            notes.push(line);
        }
        if let Some(failover) = &self.failover {
            notes.push(format!(
                "fault: {} (slot {}) while {} acquires were waiting",
                failover.fault.name(),
                failover.slot,
                failover.waiting
            ));
        }
        notes.push(format!("wait queues: {}", self.queues));
        notes
    }
}
