//! The `loadgen` binary.

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use ticketing_diagnostics::{flush, report_fatal};
use ticketing_harness::Cluster;
use ticketing_loadgen::args::{Cli, Command, Output, Scenario};
use ticketing_loadgen::chaos::Chaos;
use ticketing_loadgen::connect::{Target, raise_file_limit};
use ticketing_loadgen::history::{Header, VERSION, Writer};
use ticketing_loadgen::progress::Progress;
use ticketing_loadgen::report::{Machine, Report, Service};
use ticketing_loadgen::run::run;
use ticketing_loadgen::signals::Signals;
use ticketing_loadgen::{html, merge};

/// Exit code for a violation or an error.
const FAILED: u8 = 1;
const BAD_USAGE: u8 = 2;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let result = match ticketing_args::parse::<Cli>().command {
        Command::Run(scenario) => run_scenario(&scenario),
        Command::Merge { results, output } => merge::merge(&results)
            .and_then(|report| write_report(&report, &output).map(|()| report.passed()))
            .map_err(|reason| (FAILED, reason)),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FAILED),
        Err((code, reason)) => {
            report_fatal(format_args!("loadgen: {reason}"));
            ExitCode::from(code)
        }
    }
}

/// Runs the scenario and returns whether it passed.
fn run_scenario(scenario: &Scenario) -> Result<bool, (u8, String)> {
    let common = scenario.common();
    let target = Target::from_args(common).map_err(|reason| (BAD_USAGE, reason))?;
    scenario
        .check(target.addresses.len())
        .map_err(|reason| (BAD_USAGE, reason))?;
    let failed = |reason: String| (FAILED, reason);
    let runtime = tokio::runtime::Runtime::new().map_err(|error| failed(error.to_string()))?;
    let progress = Progress::default();
    let done = runtime.block_on(async {
        let signals = Signals::listen().map_err(|error| error.to_string())?;
        tokio::select! {
            report = run_against_target(scenario, target, &progress, &signals) => report,
            () = signals.wait_for(2) => Err("interrupted twice; exiting without a report".to_owned()),
        }
    });
    progress.done();
    flush();
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    let report = done.map_err(failed)?;
    write_report(&report, &common.output).map_err(failed)?;
    let stall_ms = report.queues.longest_stall_ms;
    if let Some(max_ms) = common.stall_at_most
        && stall_ms > max_ms as f64
    {
        let reason = format!("a key stalled for {stall_ms:.0} ms, but --stall-at-most is {max_ms}");
        return Err(failed(reason));
    }
    let failed_calls = report.queues.failed_calls;
    if let Some(max) = common.failed_at_most
        && failed_calls > max
    {
        let reason = format!("{failed_calls} calls failed, but --failed-at-most is {max}");
        return Err(failed(reason));
    }
    Ok(report.passed())
}

/// Runs the scenario, starting and stopping a local cluster if requested.
async fn run_against_target(
    scenario: &Scenario,
    mut target: Target,
    progress: &Progress,
    signals: &Signals,
) -> Result<Report, String> {
    let common = scenario.common();
    let mut service = Service {
        nodes: target.addresses.len(),
        ..Service::default()
    };
    let mut pids = common.pids.clone();
    let mut transfer = None;
    let cluster = match &common.local_cluster {
        None => None,
        Some(binary) => {
            progress.print("Starting a local 3-node cluster.");
            // Raise the open file limit before starting the nodes, so that they inherit it.
            raise_file_limit(common.connections.unwrap_or(0) as usize)?;
            let cluster = start_cluster(binary).await?;
            target = Target {
                no_resume: common.servers.no_resume,
                ..Target::from_cluster(&cluster)?
            };
            let args = ["transfer-leader", "--admin", &cluster.admins()];
            transfer = Some(cluster.admin_command(&args));
            pids = cluster.pids();
            service = describe(&cluster, progress);
            Some(cluster)
        }
    };
    let chaos = common
        .chaos
        .map(|fault| Chaos::new(fault, &pids, transfer))
        .transpose()?;
    let history = common
        .history
        .as_deref()
        .map(|path| writer(path, &common.prefix));
    progress.print(&scenario.description());
    let done = run(
        scenario,
        &target,
        chaos,
        history.transpose()?,
        signals,
        progress,
    )
    .await;
    if cluster.is_some() {
        progress.print("Stopping the nodes.");
    }
    drop(cluster);
    let history = common.history.clone();
    Ok(Report::new(scenario.name(), service, history, &done?))
}

async fn start_cluster(binary: &Path) -> Result<Cluster, String> {
    let dir = TempDir::with_prefix("ticketing-").map_err(|error| error.to_string())?;
    let mut cluster =
        Cluster::with_defaults(dir, binary, &[]).map_err(|error| match binary.exists() {
            true => error,
            false => format!("{error}; try `make build`"),
        })?;
    // Ctrl-C must not stop the nodes while requests are still in flight.
    cluster.detached = true;
    // A second Ctrl-C drops this future, and the blocking thread must then stop the nodes.
    let canceled = Arc::new(AtomicBool::new(false));
    let _guard = scopeguard::guard(Arc::clone(&canceled), |it| {
        it.store(true, Ordering::Relaxed)
    });
    let starting = tokio::task::spawn_blocking(move || {
        cluster.start_unless(|| canceled.load(Ordering::Relaxed))?;
        Ok(cluster)
    });
    starting.await.map_err(|error| error.to_string())?
}

fn describe(cluster: &Cluster, progress: &Progress) -> Service {
    let mut statuses = (0..cluster.slots()).filter_map(|slot| cluster.status(slot));
    let status = statuses
        .find(|status| status["cluster"]["leader_slot"].is_u64())
        .unwrap_or_default();
    if let Some(slot) = status["cluster"]["leader_slot"].as_u64() {
        progress.print(&format!("Slot {slot} was elected leader."));
        // Choose a follower, because `--chaos` hits the leader.
        let follower = (slot as usize + 1) % cluster.slots();
        let url = format!("http://{}/", cluster.admin(follower));
        progress.print(&format!("Dashboard of slot {follower}: {url}"));
    }
    let text = |name: &str| status[name].as_str().map(str::to_owned);
    Service {
        nodes: cluster.slots(),
        version: text("version"),
        durability: text("durability"),
        shards: status["shards"].as_u64(),
    }
}

fn writer(path: &Path, prefix: &str) -> Result<Writer, String> {
    let header = Header {
        version: VERSION,
        boot_id: Machine::detect().boot_id,
        prefix: prefix.to_owned(),
    };
    Writer::create(path, &header).map_err(|error| format!("{}: {error}", path.display()))
}

fn write_report(report: &Report, output: &Output) -> Result<(), String> {
    let with_path = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
    let json = || serde_json::to_string_pretty(report).map_err(|error| error.to_string());
    let is_stdout = |file: &Path| file.as_os_str() == "-";
    let write = |file: &Path, text: String| {
        std::fs::write(file, ticketing_diagnostics::escape(text)).map_err(|it| with_path(file, it))
    };
    let mut table = report.table();
    // If a file cannot be written, still print the result.
    let mut written = Ok(());
    if let Some(file) = output.json.as_deref().filter(|file| !is_stdout(file)) {
        written = write(file, json()? + "\n");
    }
    if let Some(file) = &output.html {
        let page = html::page(report).map_err(|error| error.to_string())?;
        written = written.and(write(file, page).map(|()| {
            let absolute = std::fs::canonicalize(file).unwrap_or_else(|_| file.clone());
            table += &format!("report with plots: {}\n", absolute.display());
        }));
    }
    let text = match output.json.as_deref().is_some_and(is_stdout) {
        true => json()? + "\n",
        false => table + &report.conclusion(),
    };
    let mut stdout = io::stdout().lock();
    stdout
        .write_all(ticketing_diagnostics::escape(text).as_bytes())
        .and_then(|()| stdout.flush())
        .map_err(|error| format!("cannot write to stdout: {error}"))?;
    written
}
