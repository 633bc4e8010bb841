//! Renders a report as a self-contained HTML page.

use std::fmt::Write;

use crate::capacity::{COLUMNS, Capacity, Step};
use crate::latency::Latencies;
use crate::plot::{Axis, LinePlot, Mark, PlotError, Series};
use crate::report::Report;

/// Each plot is rendered in two sizes, because scaling one down would make its text unreadable.
const WIDE: (u32, u32) = (860, 300);
const NARROW: (u32, u32) = (360, 280);

const PERCENTILES: [f64; 14] = [
    0.0, 25.0, 50.0, 75.0, 90.0, 95.0, 98.0, 99.0, 99.5, 99.8, 99.9, 99.95, 99.99, 99.999,
];

const STYLE: &str = "
:root{color-scheme:light dark;--paper:#fff;--ink:#222;--quiet:#666;--line:#ddd;--good:#00704e;--bad:#c00020}
@media(prefers-color-scheme:dark){:root{--paper:#15181c;--ink:#e2e2e2;--quiet:#a0a4a8;--line:#3a3f45;--good:#2ecc9b;--bad:#ff6b7d}}
body{margin:0 auto;max-width:860px;padding:1rem;background:var(--paper);color:var(--ink);font:16px/1.5 system-ui,sans-serif}
h1{font-size:1.4rem;margin:.5rem 0}h2{font-size:1.1rem;margin:2rem 0 .5rem}
.verdict{font-weight:600;color:var(--good)}.broken{color:var(--bad)}
.figures{display:grid;grid-template-columns:repeat(auto-fit,minmax(9rem,1fr));gap:1rem;margin:1rem 0}
.figures b{display:block;font-size:1.5rem}.figures span,small{color:var(--quiet)}
.scrolls{overflow-x:auto}table{border-collapse:collapse;width:100%}
td,th{padding:.25rem .6rem;border-bottom:1px solid var(--line);text-align:right;font-variant-numeric:tabular-nums}
.steps{font-size:.8rem;white-space:nowrap}
td:first-child,th:first-child{text-align:left}
dl{overflow-wrap:anywhere}dt{color:var(--quiet)}dd{margin:0 0 .6rem}
svg{display:block;max-width:100%;height:auto;margin:1rem 0}.narrow{display:none}
@media(max-width:640px){.wide{display:none}.narrow{display:block}}
";

/// Renders the page.
///
/// # Errors
///
/// Fails if a plot cannot be drawn.
pub fn page(report: &Report) -> Result<String, PlotError> {
    let title = format!("Ticketing under load: {}", report.scenario);
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
         <title>{0}</title>\n<style>{STYLE}</style>\n<h1>{0}</h1>\n",
        escaped(&title)
    );
    verdict(report, &mut page);
    match &report.capacity {
        Some(capacity) => {
            let _ = writeln!(page, "<p><b>{}</b>", escaped(&capacity.answer()));
            plots(&[by_throughput(capacity), goodput(capacity)], &mut page)?;
            step_table(capacity, &mut page);
        }
        None => {
            figures(report, &mut page);
            plots(
                &[rate(report), over_time(report), by_percentile(report)],
                &mut page,
            )?;
            table(report, &mut page);
        }
    }
    details(report, &mut page);
    Ok(page)
}

fn plots(plots: &[LinePlot], page: &mut String) -> Result<(), PlotError> {
    for plot in plots {
        for (class, (width, height)) in [("wide", WIDE), ("narrow", NARROW)] {
            let svg = plot.svg(width, height)?;
            let _ = writeln!(page, "<div class=\"{class}\">{svg}</div>");
        }
    }
    Ok(())
}

fn verdict(report: &Report, page: &mut String) {
    if report.interrupted {
        let _ = writeln!(page, "<p>The run was interrupted; results are partial.");
    }
    let verdict = escaped(&report.verdict());
    if report.passed() {
        let _ = writeln!(page, "<p class=\"verdict\">{verdict}");
    } else {
        let _ = writeln!(page, "<p class=\"verdict broken\">{verdict}\n<ul>");
        for violation in &report.violation_examples {
            let _ = writeln!(page, "<li>{}", escaped(violation));
        }
        let _ = writeln!(page, "</ul>");
    }
    for line in report.notes() {
        let mut letters = line.trim_start().chars();
        let first = letters.next().map(|first| first.to_ascii_uppercase());
        let sentence: String = first.into_iter().chain(letters).collect();
        let _ = writeln!(page, "<p>{}.", escaped(&sentence));
    }
}

fn figures(report: &Report, page: &mut String) {
    let latency = |percentile| format!("{:.1} ms", report.acquire.percentile_ms(percentile));
    let mut figures = report.key_figures();
    figures.extend([
        ("locks per second", format!("{:.0}", report.pairs_per_s)),
        ("p50 acquire latency", latency(50.0)),
        ("p99 acquire latency", latency(99.0)),
    ]);
    let _ = writeln!(page, "<div class=\"figures\">");
    for (label, figure) in figures {
        let _ = writeln!(page, "<div><b>{figure}</b><span>{label}</span></div>");
    }
    let _ = writeln!(page, "</div>");
}

/// Yields each timeline bucket's midpoint, in seconds since measurement began, and its latencies.
fn steps(report: &Report) -> impl Iterator<Item = (f64, Option<&Latencies>)> {
    let timeline = &report.timeline;
    let ends = timeline
        .steps
        .keys()
        .next()
        .zip(timeline.steps.keys().next_back());
    let all = ends.map_or(0..0, |(first, last)| *first..last + 1);
    let step_s = timeline.step_ms as f64 / 1e3;
    let began_s = report.began_unix_ms as f64 / 1e3;
    all.map(move |number| {
        let middle_s = (number as f64 + 0.5) * step_s - began_s;
        (middle_s.max(0.0), timeline.steps.get(&number))
    })
}

fn marks(report: &Report) -> Vec<Mark> {
    let faults = report.failover.iter().map(|failover| {
        let at_s = (failover.at_unix_ms as f64 - report.began_unix_ms as f64) / 1e3;
        Mark::new(at_s, failover.fault.name())
    });
    faults.collect()
}

fn rate(report: &Report) -> LinePlot {
    let step_s = report.timeline.step_ms as f64 / 1e3;
    let rate = |latencies: Option<&Latencies>| {
        latencies.map_or(0.0, |latencies| latencies.count() as f64 / step_s)
    };
    let granted = steps(report).map(|(at_s, latencies)| (at_s, rate(latencies)));
    LinePlot {
        title: "Throughput".to_owned(),
        x: Axis::linear("seconds"),
        y: Axis::linear("grants/s"),
        series: vec![Series::new("granted", granted)],
        marks: marks(report),
    }
}

fn over_time(report: &Report) -> LinePlot {
    let series = [("p99", 99.0), ("p50", 50.0)].map(|(name, percentile)| {
        let at = |latencies: Option<&Latencies>| {
            latencies.map_or(f64::NAN, |it| it.percentile_ms(percentile))
        };
        Series::new(
            name,
            steps(report).map(|(at_s, latencies)| (at_s, at(latencies))),
        )
    });
    LinePlot {
        title: "Acquire latency over time".to_owned(),
        x: Axis::linear("seconds"),
        y: Axis::log("ms"),
        series: series.into(),
        marks: marks(report),
    }
}

fn by_percentile(report: &Report) -> LinePlot {
    let line = |name: &str, latencies: &Latencies| {
        // Omit percentiles that the sample is too small to resolve.
        let last = 100.0 - 100.0 / latencies.count().max(1) as f64;
        let known = PERCENTILES.into_iter().filter(|it| *it <= last);
        let points = known.map(|percentile| (percentile, latencies.percentile_ms(percentile)));
        Series::new(name, points)
    };
    LinePlot {
        title: "Latency by percentile".to_owned(),
        x: Axis::percentile("percentile"),
        y: Axis::log("ms"),
        series: vec![
            line("acquire", &report.acquire),
            line("release", &report.release),
        ],
        marks: Vec::new(),
    }
}

fn by_throughput(capacity: &Capacity) -> LinePlot {
    let steps = capacity.by_rate();
    let line = |name: &str, percentile| {
        let point = |step: &&Step| {
            Some((
                step.load.goodput_per_s,
                step.load.percentile_ms(percentile)?,
            ))
        };
        Series::new(name, steps.iter().filter_map(point))
    };
    let highest = steps
        .iter()
        .map(|it| it.load.goodput_per_s)
        .fold(0.0, f64::max);
    let target = [0.0, highest].map(|x| (x, capacity.target_p99_ms));
    let best = capacity
        .best()
        .map(|_| Mark::new(capacity.pairs_per_s, "capacity"));
    LinePlot {
        title: "Acquire latency by throughput".to_owned(),
        x: Axis::linear("pairs/s"),
        y: Axis::log("ms"),
        series: vec![
            line("p99", 99.0),
            line("p50", 50.0),
            Series::new("p99 target", target),
        ],
        marks: best.into_iter().collect(),
    }
}

fn goodput(capacity: &Capacity) -> LinePlot {
    let loads = capacity.by_rate().into_iter().map(|step| &step.load);
    let points = loads.map(|load| (load.offered_per_s as f64, load.goodput_per_s));
    LinePlot {
        title: "Goodput by offered rate".to_owned(),
        x: Axis::linear("offered acquires/s"),
        y: Axis::linear("pairs/s"),
        series: vec![Series::new("goodput", points)],
        marks: Vec::new(),
    }
}

fn step_table(capacity: &Capacity, page: &mut String) {
    let _ = writeln!(
        page,
        "<div class=\"scrolls\"><table class=\"steps\"><tr><th>{}",
        COLUMNS.join("<th>")
    );
    for step in &capacity.steps {
        let _ = writeln!(page, "<tr><td>{}", step.cells().join("<td>"));
    }
    let _ = writeln!(page, "</table></div>");
}

fn table(report: &Report, page: &mut String) {
    let _ = writeln!(
        page,
        "<div class=\"scrolls\"><table><tr><th>ms<th>count<th>p50<th>p90<th>p99<th>p99.9<th>max"
    );
    for (name, latencies) in [("acquire", &report.acquire), ("release", &report.release)] {
        let _ = write!(page, "<tr><td>{name}<td>{}", latencies.count());
        for percentile in [50.0, 90.0, 99.0, 99.9] {
            let _ = write!(page, "<td>{:.2}", latencies.percentile_ms(percentile));
        }
        let _ = writeln!(page, "<td>{:.2}", latencies.max_ms());
    }
    let _ = writeln!(page, "</table></div>");
}

fn details(report: &Report, page: &mut String) {
    let machines = report.machines.iter().map(ToString::to_string);
    let connections = format!("{} ({} lost)", report.connections, report.disconnected);
    let mut details = vec![
        ("Checks", report.checked.join("; ")),
        ("Acquire outcomes", report.outcome_summary()),
        ("Connections", connections),
        ("Measured", format!("{:.1} s", report.measured_s)),
        ("Service", report.service.to_string()),
        ("Client machines", machines.collect::<Vec<_>>().join("; ")),
    ];
    details.extend(
        report
            .commands
            .iter()
            .map(|command| ("Command", command.clone())),
    );
    let _ = writeln!(page, "<h2>Run details</h2>\n<dl>");
    for (label, text) in details {
        let _ = writeln!(page, "<dt>{label}<dd>{}", escaped(&text));
    }
    let version = env!("CARGO_PKG_VERSION");
    let _ = writeln!(page, "</dl>\n<small>loadgen {version}</small>");
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
