//! Results of the scaling benchmark as a table, JSON and plots.

use std::fmt;
use std::fs;
use std::path::Path;

use serde::Serialize;
use ticketing_loadgen::plot::{self, LinePlot, Mark, Series};

use super::axes::Axis;

/// Flag a benchmark step whose throughput falls below this fraction of the previous step's, unless
/// the drop is expected.
pub const CLIFF: f64 = 0.5;

const PLOT_WIDTH: u32 = 520;
const PLOT_HEIGHT: u32 = 300;

/// The measurements at one value of the scaled parameter.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// The value of the scaled parameter at this step.
    pub at: f64,
    /// Lock handoffs per second.
    pub handoffs_per_s: f64,
    /// Handoffs per second in the slowest 250 ms.
    pub slowest_per_s: f64,
    /// The p50 handoff latency.
    pub p50_us: u64,
    /// The p99 handoff latency.
    pub p99_us: u64,
    /// The maximum handoff latency.
    pub max_us: u64,
    /// Server CPU time per handoff.
    pub server_cpu_us: f64,
    /// Client CPU time per handoff.
    pub client_cpu_us: f64,
    /// Why throughput is expected to be lower than in the previous step, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'static str>,
}

/// An annotation, such as a restart.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// The value of the parameter being scaled, such as the number of keys.
    pub at: f64,
    /// The text.
    pub label: String,
}

/// The results for one axis.
#[derive(Clone, Debug, Serialize)]
pub struct AxisReport {
    /// The axis name.
    pub axis: &'static str,
    /// The axis label.
    pub unit: &'static str,
    /// The server's durability.
    pub durability: &'static str,
    /// A description of the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The measurements, in axis order.
    pub steps: Vec<Step>,
    /// The annotations, in axis order.
    pub events: Vec<Event>,
    /// The axis values at which throughput drops sharply; see [`CLIFF`].
    pub cliffs: Vec<f64>,
}

/// Whether throughput fell below [`CLIFF`] times the previous step's, for no known reason.
pub fn is_cliff(before: &Step, step: &Step) -> bool {
    step.reason.is_none() && step.handoffs_per_s < CLIFF * before.handoffs_per_s
}

impl AxisReport {
    /// Builds the report and flags the steps at which throughput drops sharply.
    pub fn new(axis: Axis, steps: Vec<Step>, events: Vec<Event>) -> Self {
        let pairs = steps.windows(2);
        let cliffs = pairs
            .filter(|pair| is_cliff(&pair[0], &pair[1]))
            .map(|pair| pair[1].at)
            .collect();
        Self {
            axis: axis.name(),
            unit: axis.unit(),
            durability: axis.durability(),
            machine: None,
            steps,
            events,
            cliffs,
        }
    }

    /// Writes `scaling-AXIS.json` and plots of throughput and p99 latency.
    ///
    /// # Errors
    ///
    /// Fails if a plot cannot be drawn or a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), Box<dyn std::error::Error>> {
        fs::create_dir_all(dir)?;
        let file = |suffix: &str| dir.join(format!("scaling-{}{suffix}", self.axis));
        fs::write(file(".json"), serde_json::to_string_pretty(self)? + "\n")?;
        let throughput = self.plot("handoffs/s", |step| step.handoffs_per_s);
        fs::write(
            file("-throughput.svg"),
            throughput.svg(PLOT_WIDTH, PLOT_HEIGHT)? + "\n",
        )?;
        let p99 = self.plot("p99 (ms)", |step| step.p99_us as f64 / 1_000.0);
        fs::write(file("-p99.svg"), p99.svg(PLOT_WIDTH, PLOT_HEIGHT)? + "\n")?;
        Ok(())
    }

    fn plot(&self, label: &str, value: impl Fn(&Step) -> f64) -> LinePlot {
        let x_max = self.steps.iter().map(|step| step.at).fold(0.0, f64::max);
        let x = match x_max >= 1_000.0 {
            true => plot::Axis::log(self.unit),
            false => plot::Axis::linear(self.unit),
        };
        let points = self.steps.iter().map(|step| (step.at, value(step)));
        LinePlot {
            title: format!("{label} by {}", self.unit),
            x,
            y: plot::Axis::linear(label),
            series: vec![Series::new(label, points)],
            marks: self
                .events
                .iter()
                .map(|event| Mark::new(event.at, &event.label))
                .collect(),
        }
    }
}

impl fmt::Display for AxisReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:>21} {:>11} {:>11} {:>8} {:>8} {:>8} {:>13} {:>13}   {}",
            self.unit,
            "handoffs/s",
            "worst 250ms",
            "p50 us",
            "p99 us",
            "max us",
            "server CPU us",
            "client CPU us",
            self.durability
        )?;
        for step in &self.steps {
            let event = self.events.iter().find(|event| event.at == step.at);
            writeln!(
                f,
                "{:>21} {:>11.0} {:>11.0} {:>8} {:>8} {:>8} {:>13.1} {:>13.1}   {}",
                (step.at * 10.0).round() / 10.0,
                step.handoffs_per_s,
                step.slowest_per_s,
                step.p50_us,
                step.p99_us,
                step.max_us,
                step.server_cpu_us,
                step.client_cpu_us,
                event.map_or(step.reason.unwrap_or_default(), |event| &event.label)
            )?;
        }
        match &self.cliffs[..] {
            [] => write!(
                f,
                "throughput never fell below {CLIFF}x of the previous step without a known reason"
            ),
            cliffs => write!(
                f,
                "CLIFF at {cliffs:?}: throughput was below {CLIFF}x of the previous step in \
                 two measurements"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(at: f64, handoffs_per_s: f64) -> Step {
        Step {
            at,
            handoffs_per_s,
            slowest_per_s: handoffs_per_s / 2.0,
            p50_us: 1_000,
            p99_us: 2_000,
            max_us: 9_000,
            server_cpu_us: 5.0,
            client_cpu_us: 5.0,
            reason: None,
        }
    }

    #[test]
    fn flags_unexplained_drops_below_half() {
        let report = AxisReport::new(
            Axis::Keys,
            vec![
                step(1.0, 1_000.0),
                step(10.0, 500.0),
                step(100.0, 249.0),
                step(1_000.0, 400.0),
                Step {
                    reason: Some("expected"),
                    ..step(10_000.0, 10.0)
                },
            ],
            Vec::new(),
        );
        assert_eq!(report.cliffs, [100.0]);
        assert!(report.to_string().contains("CLIFF at [100.0]"), "{report}");
    }

    #[test]
    fn writes_json_and_plots() {
        let dir = tempfile::tempdir().unwrap();
        let events = vec![Event {
            at: 2.5,
            label: "1 restart".to_owned(),
        }];
        let steps = vec![step(0.0, 1_000.0), step(2.5, 900.0)];
        let report = AxisReport::new(Axis::LogAge, steps, events);
        assert!(report.to_string().contains("1 restart"), "{report}");
        report.write(dir.path()).unwrap();
        for (name, part) in [
            ("scaling-log-age.json", "\"handoffs_per_s\": 900.0"),
            ("scaling-log-age-throughput.svg", "1 restart"),
            ("scaling-log-age-p99.svg", "<svg"),
        ] {
            let text = fs::read_to_string(dir.path().join(name)).unwrap();
            assert!(text.contains(part), "{name}: {text}");
        }
    }
}
