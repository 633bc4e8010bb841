//! The measurements of a run, as JSON or text.

use std::collections::BTreeMap;
use std::path::PathBuf;

use procfs::Current;
use serde::{Deserialize, Serialize};

use crate::capacity::{self, Capacity, Step};
use crate::chaos::Fault;
use crate::checker::QueueSummary;
use crate::clock::{millis, seconds};
use crate::latency::Latencies;
use crate::sale::SaleResult;
use crate::saturation::Load;
use crate::scheduling::{REMEDY, Scheduling};
use crate::stats::{Timeline, Totals};

/// The version of the JSON format.
pub const VERSION: u32 = 11;

pub(crate) const LATENCY_COLUMNS: [&str; 7] = [
    "call", "count", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms",
];

/// The result of a run, or of several merged runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub version: u32,
    pub scenario: String,
    /// The command lines; more than one for a merged result.
    pub commands: Vec<String>,
    pub machines: Vec<Machine>,
    /// How promptly the slowest of them ran loadgen.
    pub scheduling: Scheduling,
    pub service: Service,
    /// Connections at the start of the run.
    pub connections: usize,
    pub began_unix_ms: u64,
    pub measured_s: f64,
    /// Whether the run was interrupted, making the results partial.
    pub interrupted: bool,
    /// Whether the service had stopped replying by the end of the run.
    pub lost_service: bool,
    /// Successful acquire/release pairs per second.
    pub pairs_per_s: f64,
    /// Latency of granted acquires. Open-loop workloads measure from the scheduled send time.
    pub acquire: Latencies,
    pub release: Latencies,
    /// Counts of acquires and failed releases, by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// An error message for each kind of failed call.
    pub first_errors: Vec<String>,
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
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sale: Option<SaleResult>,
    /// The result of the `steady` scenario.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub load: Option<Load>,
    /// The result of the `capacity` scenario. The other figures then cover all steps together.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub capacity: Option<Capacity>,
    pub violations: usize,
    /// The first few violations of each kind.
    pub violation_examples: Vec<String>,
    /// Descriptions of the checks performed or skipped.
    pub checked: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub history: Option<PathBuf>,
    pub timeline: Timeline,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// CPUs available to the process.
    pub cores: usize,
    pub cpu: String,
    pub kernel: String,
    /// The kernel's boot ID. Processes with the same ID share a clock.
    pub boot_id: String,
}

/// The service under test. Optional fields are known only for a local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub nodes: usize,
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
            let noun = if shards == 1 { "shard" } else { "shards" };
            write!(f, ", {shards} {noun} each")?;
        }
        Ok(())
    }
}

impl Report {
    /// The parts that every scenario fills in alike.
    pub(crate) fn new(scenario: &str, totals: Totals) -> Self {
        let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
        let measured_s = seconds(totals.measured_ns.1 - totals.measured_ns.0);
        Self {
            version: VERSION,
            scenario: scenario.to_owned(),
            commands: vec![
                ticketing_console::redact::scrub(&Vec::from_iter(words).join(" ")).into_owned(),
            ],
            machines: vec![Machine::detect()],
            began_unix_ms: totals.began_unix_ms,
            measured_s,
            pairs_per_s: totals.pairs as f64 / measured_s.max(1e-9),
            acquire: totals.acquire,
            release: totals.release,
            outcomes: totals.outcomes,
            first_errors: totals.first_errors,
            longest_gap_ms: millis(totals.gaps.longest_ns),
            timeline: totals.timeline,
            ..Self::default()
        }
    }

    /// Renders the report as text, without its [`Self::conclusion`].
    pub(crate) fn table(&self) -> String {
        let mut text = match &self.capacity {
            Some(it) => text_table(capacity::COLUMNS, it.steps.iter().map(Step::cells)),
            None => self.summary() + "\n" + &text_table(LATENCY_COLUMNS, self.latency_rows()),
        };
        text.extend(self.notes().iter().map(|line| format!("{line}\n")));
        for (label, detail) in self.details() {
            text += &format!("{label}: {detail}\n");
        }
        text.extend(self.violation_examples.iter().map(|it| format!("  {it}\n")));
        text
    }

    pub(crate) fn summary(&self) -> String {
        format!(
            "{}: {:.0} pairs/s over {:.1} s, {} connections ({} lost); longest gap between grants \
             {:.0} ms",
            self.scenario,
            self.pairs_per_s,
            self.measured_s,
            self.connections,
            self.disconnected,
            self.longest_gap_ms,
        )
    }

    /// The rows under [`LATENCY_COLUMNS`].
    pub(crate) fn latency_rows(&self) -> [[String; 7]; 2] {
        [("acquire", &self.acquire), ("release", &self.release)].map(latency_row)
    }

    pub(crate) fn details(&self) -> [(&'static str, String); 5] {
        let machines = Vec::from_iter(self.machines.iter().map(Machine::to_string));
        [
            ("acquires", self.outcome_summary()),
            ("service", self.service.to_string()),
            ("client machine", machines.join("; ")),
            ("scheduling", self.scheduling.to_string()),
            ("checked", self.checked.join("; ")),
        ]
    }

    /// Reasons to distrust the figures. They do not fail the run.
    pub(crate) fn warnings(&self) -> Vec<String> {
        warnings(self.interrupted, &self.scheduling)
    }

    /// The lines of the text report between the story and the assessment.
    pub(crate) fn conclusion(&self) -> String {
        let figures = self.key_figures().into_iter();
        let lines = figures.map(figure_line);
        let lines = lines.chain(self.capacity.as_ref().map(Capacity::summary));
        lines
            .chain(self.warnings())
            .map(|line| line + "\n")
            .collect()
    }

    /// The labels and figures by which a sale or a failover is judged.
    pub(crate) fn key_figures(&self) -> Vec<(&'static str, String)> {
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
        figures.extend(
            self.sale
                .iter()
                .map(|it| ("grants too late to buy", it.taken.to_string())),
        );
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

    /// Summarizes the sale and any leader fault in sentences.
    pub(crate) fn story(&self) -> Vec<String> {
        let mut story = Vec::from_iter(self.sale.iter().flat_map(SaleResult::story));
        story.extend(self.failover.iter().map(|it| {
            let what = match it.fault {
                Fault::Kill => "The leader was killed",
                Fault::Freeze => "The leader was frozen",
                Fault::Transfer => "Leadership was transferred",
            };
            let after_s = it.at_unix_ms.saturating_sub(self.began_unix_ms) as f64 / 1e3;
            format!(
                "{what} after {after_s:.1} s, while {} acquires were waiting.",
                it.waiting
            )
        }));
        // The figure "waiters overtaken" includes these, which would seem to contradict "No violations".
        if self.queues.late > 0 {
            story.push(format!(
                "Waiters overtaken because they resumed after the grace period, which is no violation: {}.",
                self.queues.late
            ));
        }
        story
    }

    /// Lines that describe the load and the wait queues.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.load.iter().flat_map(|it| it.notes(self.lost_service)));
        notes.push(format!("wait queues: {}", self.queues));
        if self.queues.failed_calls > 0 {
            notes.extend_from_slice(&self.first_errors);
        }
        notes
    }
}

pub(crate) fn warnings(interrupted: bool, scheduling: &Scheduling) -> Vec<String> {
    let mut warnings = Vec::new();
    if interrupted {
        warnings.push("The run was interrupted, so the results are partial.".to_owned());
    }
    if scheduling.slow_machine {
        warnings.push(format!(
            "Slow machine: {scheduling}.\nThe latencies and stalls include these delays, and the \
             service may be faster than the rates show. The safety checks hold at any speed.\n{REMEDY}"
        ));
    }
    warnings
}

pub(crate) fn figure_line((label, figure): (&str, String)) -> String {
    format!("  {label:<26}{figure}")
}

/// A row under [`LATENCY_COLUMNS`].
pub(crate) fn latency_row((name, all): (&str, &Latencies)) -> [String; 7] {
    let [p50, p90, p99, p999, max] = [50.0, 90.0, 99.0, 99.9, 100.0].map(|it| match all.count() {
        0 => "-".to_owned(),
        _ => format!("{:.2}", all.percentile_ms(it)),
    });
    let (name, count) = (name.to_owned(), all.count().to_string());
    [name, count, p50, p90, p99, p999, max]
}

/// Aligns each column to the right.
pub(crate) fn text_table<const N: usize>(
    columns: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = Vec::from_iter([columns.map(str::to_owned)].into_iter().chain(rows));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let line = |row: &[String; N]| {
        let cells = (0..N).map(|column| format!("{:>1$}", row[column], width(column)));
        Vec::from_iter(cells).join("  ") + "\n"
    };
    rows.iter().map(line).collect()
}

#[test]
fn the_story_explains_overtaken_waiters_that_are_no_violation() {
    let mut report = Report::default();
    assert_eq!(report.story(), [""; 0]);
    report.queues.late = 2;
    assert!(report.story()[0].ends_with("no violation: 2."));
}
