//! Checks the exported metrics against the alert rules, the Grafana dashboard and the
//! documentation.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use ticketing_core::locks::Refusal;
use ticketing_core::metrics::health::Problem;
use ticketing_harness::{Gateway, Options, RawClient, Server, strict_timing, wait_until};

const ALERTS: &str = "deploy/alerts/ticketing.yml";
const GUIDE: &str = "docs/reference/metrics.md";

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The metric names that appear in `text`.
fn mentioned(text: &str) -> BTreeSet<String> {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !is_word_char(c))
        .filter(|word| word.starts_with("ticketing_"))
        .map(str::to_owned)
        .collect()
}

/// Each exported metric's name, plus the names of its series if it is a histogram.
fn exported(text: &str) -> Vec<(String, Vec<String>)> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types
        .map(|line| {
            let (name, kind) = line.split_once(' ').expect("name and a type");
            let named = |suffix: &str| format!("{name}{suffix}");
            match kind {
                "counter" => (named("_total"), Vec::new()),
                "info" => (named("_info"), Vec::new()),
                "histogram" => (named(""), ["_bucket", "_sum", "_count"].map(named).into()),
                "gauge" => (named(""), Vec::new()),
                other => panic!("{name} is a {other}"),
            }
        })
        .collect()
}

#[test]
fn referenced_metrics_are_exported_and_documented() {
    let server = Server::start(Options::shards(2));
    let gateway = Gateway::start(server.address, &[]);
    gateway.hold("seat");
    let exported = exported(&(server.metrics() + &gateway.get("/metrics").body));
    let all: BTreeSet<&String> = exported
        .iter()
        .flat_map(|(name, series)| series.iter().chain([name]))
        .collect();
    for name in [
        ALERTS,
        "deploy/alerts/ticketing_test.yml",
        "deploy/grafana/ticketing.json",
        GUIDE,
        "docs/guide/monitoring.md",
    ] {
        let mentioned = mentioned(&file(name));
        assert!(!mentioned.is_empty(), "{name} mentions no metrics");
        for metric in mentioned {
            assert!(
                all.contains(&metric),
                "{name} mentions the metric {metric}, which the server does not export"
            );
        }
    }
    let explained = mentioned(&file(GUIDE));
    for (name, _) in &exported {
        assert!(explained.contains(name), "{GUIDE} does not explain {name}");
    }
}

#[test]
fn every_alert_is_documented() {
    let (rules, guide) = (file(ALERTS), file(GUIDE));
    let all_after = |text: &str, start: &str| -> Vec<String> {
        let lines = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix(start));
        lines
            .map(|rest| rest.trim_matches('"').to_owned())
            .collect()
    };
    let alerts = all_after(&rules, "- alert: ");
    assert!(!alerts.is_empty());
    assert_eq!(
        all_after(&guide, "### "),
        alerts,
        "the guide must list the alerts in the same order"
    );
    let links: Vec<String> = alerts
        .iter()
        .map(|alert| format!("{GUIDE}#{}", alert.to_lowercase()))
        .collect();
    assert_eq!(all_after(&rules, "runbook: "), links);
}

#[test]
fn histograms_record_request_latency() {
    const HELD_MS: u64 = 300;
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 100);
    let second = client.send_acquire("seat", 100, 100);
    server.wait_metric("waiting", 1);
    std::thread::sleep(std::time::Duration::from_millis(HELD_MS));
    client.send_release("seat", token);
    let replies = [client.reply(), client.reply()];
    assert!(replies.iter().any(|r| r.request_id() == Some(second)));

    let stages = ["parse", "queue", "commit", "apply", "reply"];
    // Poll, because some per-stage latency metrics are recorded only after the reply is sent.
    wait_until("every stage has two samples", || {
        let counted = |stage| server.metric(&format!("{stage}_seconds_count")) >= 2;
        stages.into_iter().all(counted)
    });
    let text = server.metrics();
    let value = |name: &str| -> f64 {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let value = line.unwrap_or_else(|| panic!("no {name} in:\n{text}"));
        value.trim().parse().expect("number")
    };
    assert_eq!(value("ticketing_acquire_seconds_count "), 2.0);
    assert_eq!(value("ticketing_release_seconds_count "), 1.0);
    let waited = value("ticketing_acquire_seconds_sum ");
    assert!(waited >= HELD_MS as f64 / 1e3 && waited < 60.0, "{waited}");
    let all = value("ticketing_acquire_seconds_bucket{le=\"+Inf\"} ");
    let short = value("ticketing_acquire_seconds_bucket{le=\"0.262144\"} ");
    assert_eq!(all, 2.0);
    assert!(
        short <= 1.0,
        "the acquire that waited for the lock should not be in the 262 ms latency bucket"
    );
    if strict_timing() {
        assert_eq!(short, 1.0, "the fast acquire was counted as slow");
    }
    for name in ["commit", "log_append"] {
        assert!(value(&format!("ticketing_{name}_seconds_count ")) >= 2.0);
        assert!(value(&format!("ticketing_{name}_seconds_sum ")) > 0.0);
    }
    for stage in stages {
        // Check that the metric is in seconds: in a smaller unit, the total could exceed 60.
        let sum = value(&format!("ticketing_{stage}_seconds_sum "));
        assert!((0.0..60.0).contains(&sum), "{stage}: {sum}");
    }
    let entries = value("ticketing_log_batch_entries_sum ");
    assert_eq!(entries, value("ticketing_log_commands_total "));
}

#[test]
fn every_reason_is_documented() {
    let guide = file(GUIDE);
    let problems = Problem::ALL.iter().map(|it| it.label());
    for label in Refusal::ALL.iter().map(|it| it.label()).chain(problems) {
        assert!(guide.contains(&format!("`{label}`")), "{label}");
    }
}
