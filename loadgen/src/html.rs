//! Renders an assessment as a self-contained HTML page. Only the charts need JavaScript.

use serde_json::{Value, json};

use crate::assessment::{Assessment, Measurements, Status};
use crate::capacity::{self, Capacity, Step};
use crate::latency::Latencies;
use crate::report::{LATENCY_COLUMNS, Report};
use crate::room::{self, Rehearsal};
use crate::saturation::Bottleneck;

const HEAD: &str = include_str!("report.html");
/// The dashboard's chart library, with the notice that its license requires in every copy.
const UPLOT: &str = concat!(
    "<style>",
    include_str!("../../src/node/src/admin/uplot/uPlot.min.css"),
    "</style>\n<script>/*\n",
    include_str!("../../src/node/src/admin/uplot/LICENSE"),
    "*/\n",
    include_str!("../../src/node/src/admin/uplot/uPlot.iife.min.js"),
    "</script>\n"
);

const PERCENTILES: [f64; 14] = [
    0.0, 25.0, 50.0, 75.0, 90.0, 95.0, 98.0, 99.0, 99.5, 99.8, 99.9, 99.95, 99.99, 99.999,
];

pub fn page(assessment: &Assessment) -> String {
    let (scenario, body) = match assessment.report() {
        Some(Measurements::Locks(it)) => (format!(": {}", escaped(&it.scenario)), results(it)),
        Some(Measurements::Room(it)) => (format!(": {}", room::SCENARIO), rehearsal(it)),
        None => Default::default(),
    };
    let title = format!("Ticketing under load{scenario}");
    let (prefix, class) = match assessment.status() {
        Status::Passed => ("", "passed"),
        Status::Inconclusive => ("INCONCLUSIVE: ", "warning"),
        Status::Failed | Status::BadUsage => ("FAILED: ", "failed"),
    };
    let mut page = format!("{HEAD}<title>{prefix}{title}</title>\n<h1>{title}</h1>\n");
    page += &banner(class, &assessment.headline());
    page + &body + &format!("<small>loadgen {}</small>\n", env!("CARGO_PKG_VERSION"))
}

fn results(report: &Report) -> String {
    let mut html = introduction(&report.warnings(), &report.story());
    let (charts, table) = match &report.capacity {
        Some(capacity) => {
            html += &format!("<p><b>{}</b></p>\n", escaped(&capacity.summary()));
            let rows = capacity.steps.iter().map(Step::cells);
            (capacity_charts(capacity), table(capacity::COLUMNS, rows))
        }
        None => {
            html += &figures(report);
            (
                charts(report),
                table(LATENCY_COLUMNS, report.latency_rows()),
            )
        }
    };
    let notes = [report.violation_examples.clone(), report.notes()].concat();
    html + &notes_and_charts(&notes, &charts) + &table + &details(report)
}

fn rehearsal(report: &Rehearsal) -> String {
    let seconds = &report.timeline;
    let time = json!({ "label": "seconds", "values": Vec::from_iter(0..seconds.len()) });
    let line = |value: fn(&room::Second) -> u64| Vec::from_iter(seconds.iter().map(value));
    let charts = [
        json!({
            "title": "Entries", "x": time, "y": { "label": "per second" }, "marks": [],
            "lines": [["entered", line(|it| it.entered)], ["failed requests", line(|it| it.failed)]],
        }),
        json!({
            "title": "Waiting visitors", "x": time, "y": { "label": "visitors" }, "marks": [],
            "lines": [["waiting", line(|it| it.waiting)]],
        }),
    ];
    introduction(&report.warnings(), &report.story())
        + &figure_grid(report.key_figures().into_iter())
        + &notes_and_charts(&report.notes(), &charts)
        + &table(LATENCY_COLUMNS, report.latency_rows())
}

fn introduction(warnings: &[String], story: &[String]) -> String {
    let warnings = warnings.iter().map(|it| banner("warning", it));
    let story = story
        .iter()
        .map(|it| format!("<div>{}</div>\n", escaped(it)));
    warnings.chain(story).collect()
}

fn notes_and_charts(notes: &[String], charts: &[Value]) -> String {
    let mut html = "<ul>\n".to_owned();
    for line in notes {
        html += &format!("<li>{}\n", escaped(line));
    }
    html += "</ul>\n<small>Drag across a chart to zoom in, and double-click to zoom out.</small>\n";
    html += UPLOT;
    html.extend(
        charts
            .iter()
            .map(|it| format!("<script>chart({it})</script>\n")),
    );
    html
}

fn banner(class: &str, text: &str) -> String {
    format!("<p class=\"assessment {class}\">{}</p>\n", escaped(text))
}

fn figures(report: &Report) -> String {
    let latency = |percentile| format!("{:.1} ms", report.acquire.percentile_ms(percentile));
    let figures = report.key_figures().into_iter().chain([
        ("locks per second", format!("{:.0}", report.pairs_per_s)),
        ("p50 acquire latency", latency(50.0)),
        ("p99 acquire latency", latency(99.0)),
    ]);
    figure_grid(figures)
}

fn figure_grid(figures: impl Iterator<Item = (&'static str, String)>) -> String {
    let figures =
        figures.map(|(label, it)| format!("<div><b>{it}</b><span>{label}</span></div>\n"));
    format!(
        "<div class=\"figures\">\n{}</div>\n",
        String::from_iter(figures)
    )
}

/// The arguments of `chart` in `report.html`. They hold no text from outside, so they need no escaping.
fn charts(report: &Report) -> Vec<Value> {
    let (steps, step_s) = (&report.timeline.steps, report.timeline.step_ms as f64 / 1e3);
    let ends = steps.keys().next().zip(steps.keys().next_back());
    let numbers = Vec::from_iter(ends.map_or(0..0, |(first, last)| *first..last + 1));
    let began_s = report.began_unix_ms as f64 / 1e3;
    let middles = numbers
        .iter()
        .map(|&it| ((it as f64 + 0.5) * step_s - began_s).max(0.0));
    let time = json!({ "label": "seconds", "values": Vec::from_iter(middles) });
    let marks = report.failover.iter();
    let marks =
        Vec::from_iter(marks.map(|it| (it.at_unix_ms as f64 / 1e3 - began_s, it.fault.name())));

    let buckets = || numbers.iter().map(|number| steps.get(number));
    let rates = buckets().map(|it| it.map_or(0, Latencies::count) as f64 / step_s);
    let over_time =
        |percentile| Vec::from_iter(buckets().map(|it| Some(it?.percentile_ms(percentile))));

    // Omit percentiles that the sample is too small to resolve.
    let last = 100.0 - 100.0 / report.acquire.count().max(1) as f64;
    let percentiles = || PERCENTILES.into_iter().filter(|it| *it <= last);
    let nines = Vec::from_iter(percentiles().map(|it| 2.0 - (100.0 - it).log10()));
    let by_percentile = |all: &Latencies| {
        Vec::from_iter(percentiles().map(|it| (all.count() > 0).then(|| all.percentile_ms(it))))
    };
    vec![
        json!({
            "title": "Throughput", "x": time, "y": { "label": "grants/s" }, "marks": marks,
            "lines": [["granted", Vec::from_iter(rates)]],
        }),
        json!({
            "title": "Acquire latency over time", "x": time, "y": { "label": "ms", "log": true },
            "lines": [["p99", over_time(99.0)], ["p50", over_time(50.0)]], "marks": marks,
        }),
        json!({
            "title": "Latency by percentile", "x": { "label": "percentile", "values": nines },
            "y": { "label": "ms", "log": true }, "marks": [],
            "lines": [["acquire", by_percentile(&report.acquire)], ["release", by_percentile(&report.release)]],
        }),
    ]
}

fn capacity_charts(capacity: &Capacity) -> Vec<Value> {
    let steps = capacity.by_rate();
    let loads = || steps.iter().map(|step| &step.load);
    let rates = Vec::from_iter(loads().map(|it| it.offered_per_s));
    let offered = json!({ "label": "offered acquires/s", "values": rates });
    let label = match capacity.limited_by {
        Some(Bottleneck::Service) => "capacity",
        _ => "at least",
    };
    let marks = Vec::from_iter(capacity.best().map(|step| (step.load.offered_per_s, label)));
    let latency = |percentile| Vec::from_iter(loads().map(|it| it.percentile_ms(percentile)));
    let target = vec![capacity.target_p99_ms; steps.len()];
    vec![
        json!({
            "title": "Acquire latency by offered rate", "x": offered, "y": { "label": "ms", "log": true },
            "lines": [["p99", latency(99.0)], ["p50", latency(50.0)], ["p99 target", target]], "marks": marks,
        }),
        json!({
            "title": "Goodput by offered rate", "x": offered, "y": { "label": "pairs/s" }, "marks": marks,
            "lines": [["goodput", Vec::from_iter(loads().map(|it| it.goodput_per_s))]],
        }),
    ]
}

fn table<const N: usize>(
    columns: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = rows
        .into_iter()
        .map(|row| format!("<tr><td>{}\n", row.join("<td>")));
    let (columns, rows) = (columns.join("<th>"), String::from_iter(rows));
    format!("<div class=\"scrolls\"><table><tr><th>{columns}\n{rows}</table></div>\n")
}

fn details(report: &Report) -> String {
    let commands = report.commands.iter().map(|it| ("command", it.clone()));
    let details = [("run", report.summary())]
        .into_iter()
        .chain(report.details())
        .chain(commands);
    let details = details.map(|(label, text)| format!("<dt>{label}<dd>{}\n", escaped(&text)));
    format!(
        "<h2>Run details</h2>\n<dl>\n{}</dl>\n",
        String::from_iter(details)
    )
}

fn escaped(text: &str) -> String {
    ticketing_console::escape(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
