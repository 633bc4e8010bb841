//! The `loadgen` binary.

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ticketing_diagnostics::{flush, parse_args, report_fatal};
use ticketing_loadgen::args::{Cli, Command, Output, Scenario};
use ticketing_loadgen::chaos::Victims;
use ticketing_loadgen::connect::{Target, make_room};
use ticketing_loadgen::history::{Header, VERSION, Writer};
use ticketing_loadgen::live::Live;
use ticketing_loadgen::local::{LocalCluster, NODES};
use ticketing_loadgen::report::{Machine, Report, Service};
use ticketing_loadgen::run::run;
use ticketing_loadgen::signals::Signals;
use ticketing_loadgen::{html, merge};

/// The run could not be made, or a promise was broken.
const FAILED: u8 = 1;
/// What was asked for makes no sense.
const BAD_USAGE: u8 = 2;
/// What is still on its way at the end has that long.
const END_WITHIN: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let result = match parse_args::<Cli>().command {
        Command::Run(scenario) => measured(&scenario),
        Command::Merge { results, output } => merge::merge(&results)
            .and_then(|report| written(&report, &output).map(|()| report.violations == 0))
            .map_err(|why| (FAILED, why)),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FAILED),
        Err((code, why)) => {
            report_fatal(format_args!("loadgen: {why}"));
            ExitCode::from(code)
        }
    }
}

/// Whether every promise was kept.
fn measured(scenario: &Scenario) -> Result<bool, (u8, String)> {
    let common = scenario.common();
    common.check().map_err(|why| (BAD_USAGE, why))?;
    let failed = |why: String| (FAILED, why);
    let runtime = tokio::runtime::Runtime::new().map_err(|error| failed(error.to_string()))?;
    let live = Live::default();
    let done = runtime.block_on(async {
        let signals = Signals::listen().map_err(|error| error.to_string())?;
        tokio::select! {
            report = session(scenario, &live, &signals) => report,
            () = signals.reach(2) => Err("interrupted again: ended without a result".to_owned()),
        }
    });
    live.done();
    flush();
    runtime.shutdown_timeout(END_WITHIN);
    let report = done.map_err(failed)?;
    written(&report, &common.output).map_err(failed)?;
    let gap_ms = report.failover.as_ref().map_or(0.0, |it| it.gap_ms);
    if let Some(most_ms) = common.gap_at_most
        && gap_ms > most_ms as f64
    {
        let why = format!(
            "nobody was granted anything for {gap_ms:.0} ms, and --gap-at-most is {most_ms}"
        );
        return Err(failed(why));
    }
    Ok(report.violations == 0)
}

/// True until it is dropped.
struct Wanted(Arc<AtomicBool>);

impl Default for Wanted {
    fn default() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Starts what is to be started, runs the load, and ends it all.
async fn session(scenario: &Scenario, live: &Live, signals: &Signals) -> Result<Report, String> {
    let common = scenario.common();
    let mut target = Target::of(common);
    let mut service = Service {
        nodes: common.connect.len(),
        ..Service::default()
    };
    let mut pids = common.pids.clone();
    let cluster = match &common.local_cluster {
        None => None,
        Some(program) => {
            live.say(&format!(
                "Starting a cluster of {NODES} nodes on this machine."
            ));
            // They have the same limits, so before they start.
            make_room(common.connections.unwrap_or(0) as usize)?;
            let program = program.clone();
            let wanted = Wanted::default();
            let is_wanted = Arc::clone(&wanted.0);
            let starting =
                tokio::task::spawn_blocking(move || LocalCluster::start(&program, &is_wanted));
            let cluster = starting.await.map_err(|error| error.to_string())?;
            let cluster = cluster.map_err(|error| error.to_string())?;
            target = Target {
                addresses: cluster.addresses().client_addrs.clone(),
                identity: Some(cluster.addresses().identity_fingerprint.clone()),
                token_file: Some(cluster.token_file()),
                tls_ca: None,
                reads_environment: false,
            };
            pids = (0..NODES.into())
                .filter_map(|slot| cluster.pid(slot))
                .collect();
            service = told(&cluster, live);
            Some(cluster)
        }
    };
    let victims = common.chaos.then(|| Victims::of(&pids)).transpose()?;
    let history = common
        .history
        .as_deref()
        .map(|path| writer(path, &common.prefix));
    live.say(&scenario.story());
    let done = run(
        scenario,
        &target,
        victims,
        history.transpose()?,
        signals,
        live,
    )
    .await;
    if cluster.is_some() {
        live.say("Stopping the nodes.");
    }
    drop(cluster);
    let history = common.history.clone();
    Ok(Report::of(scenario.name(), service, history, &done?))
}

/// What the cluster says of itself.
fn told(cluster: &LocalCluster, live: &Live) -> Service {
    let status = cluster.status().unwrap_or_default();
    if let Some(slot) = status["cluster"]["leader_slot"].as_u64() {
        live.say(&format!("They have elected a leader: slot {slot}."));
    }
    let text = |name: &str| status[name].as_str().map(str::to_owned);
    Service {
        nodes: NODES.into(),
        version: text("version"),
        durability: text("durability"),
        shards: status["shards"].as_u64(),
    }
}

fn writer(path: &Path, prefix: &str) -> Result<Writer, String> {
    let header = Header {
        version: VERSION,
        boot_id: Machine::look().boot_id,
        prefix: prefix.to_owned(),
    };
    Writer::create(path, &header).map_err(|error| format!("{}: {error}", path.display()))
}

/// The result in every form that was asked for.
fn written(report: &Report, output: &Output) -> Result<(), String> {
    let told = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
    let json = || serde_json::to_string_pretty(report).map_err(|error| error.to_string());
    let mut shown = report.table();
    match &output.json {
        Some(file) if file.as_os_str() == "-" => shown = json()? + "\n",
        Some(file) => std::fs::write(file, json()? + "\n").map_err(|error| told(file, error))?,
        None => {}
    }
    if let Some(file) = &output.html {
        let page = html::page(report).map_err(|error| error.to_string())?;
        std::fs::write(file, page).map_err(|error| told(file, error))?;
        let whole = std::fs::canonicalize(file).unwrap_or_else(|_| file.clone());
        if output
            .json
            .as_ref()
            .is_none_or(|json| json.as_os_str() != "-")
        {
            shown += &format!("report with plots: {}\n", whole.display());
        }
    }
    let mut stdout = io::stdout().lock();
    stdout
        .write_all(shown.as_bytes())
        .and_then(|()| stdout.flush())
        .map_err(|error| format!("standard output: {error}"))
}
