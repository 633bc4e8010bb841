//! The `loadgen` binary.

// `eprintln!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::CommandFactory as _;
use tempfile::TempDir;
use ticketing_console::args::{Man, STDOUT, try_parse, usage_message};
use ticketing_console::{flush, report_fatal};
use ticketing_harness::Cluster;
use ticketing_loadgen::args::{Cli, Command, Output, Scenario, merged_file};
use ticketing_loadgen::assessment::{Assessment, Outputs};
use ticketing_loadgen::chaos::Chaos;
use ticketing_loadgen::connect::{Target, raise_file_limit};
use ticketing_loadgen::history::{Header, VERSION, Writer};
use ticketing_loadgen::merge::merge;
use ticketing_loadgen::progress::Progress;
use ticketing_loadgen::report::{Machine, Service};
use ticketing_loadgen::room;
use ticketing_loadgen::run::run;
use ticketing_loadgen::signals::Signals;

/// The binary's name in the release files.
const INSTALLED_NAME: &str = "ticketing-loadgen";
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let command = match try_parse::<Cli>() {
        Ok(cli) => cli.command,
        Err(error) if error.use_stderr() => return reject_usage(&error),
        Err(help) => help.exit(),
    };
    let (outputs, inputs) = match &command {
        Command::Run(scenario) => (outputs(&scenario.common().output), &[][..]),
        Command::WaitingRoom(room) => (outputs(&room.output), &[][..]),
        Command::Merge { results, output } => (outputs(output), &results[..]),
        Command::Man(man) => return write_man_pages(man),
    };
    let canonical = |path: &Path| path.canonicalize().ok();
    let is_input = |path: &&Path| {
        canonical(path).is_some_and(|path| {
            inputs
                .iter()
                .any(|it| canonical(it).as_ref() == Some(&path))
        })
    };
    if let Some(path) = outputs.json.into_iter().chain(outputs.html).find(is_input) {
        let reason = format!("{} is both an input and an output", path.display());
        return Assessment::bad_usage(reason).publish(Outputs {
            json: outputs.json.filter(|it| !is_input(it)),
            html: outputs.html.filter(|it| !is_input(it)),
            ..outputs
        });
    }
    if outputs.json.is_some() && outputs.json == outputs.html {
        let reason = "--json and --html name the same file; give each its own";
        return Assessment::bad_usage(reason.to_owned()).publish(outputs);
    }
    Assessment::mark_unfinished(outputs);
    let execute = AssertUnwindSafe(|| match &command {
        Command::Run(scenario) => run_scenario(scenario),
        Command::WaitingRoom(options) => {
            block_on(async |progress, signals| room::run(options, signals, progress).await)
        }
        Command::Merge { results, .. } => merge(results),
        Command::Man(_) => unreachable!("handled above"),
    });
    let result = catch_unwind(execute).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or(panic.downcast_ref::<&str>().copied());
        Err(format!("loadgen panicked: {}", message.unwrap_or_default()))
    });
    result.unwrap_or_else(Assessment::error).publish(outputs)
}

fn write_man_pages(man: &Man) -> ExitCode {
    if let Err(error) = man.write(Cli::command().name(INSTALLED_NAME)) {
        report_fatal(format_args!("error: {error}"));
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn outputs(output: &Output) -> Outputs<'_> {
    let prints_json = output.json.as_deref() == Some(Path::new(STDOUT));
    Outputs {
        html: output.html.as_deref(),
        json: output.json.as_deref().filter(|_| !prints_json),
        prints_json,
    }
}

/// Reports a command line that does not parse, also in the outputs that it names.
fn reject_usage(error: &clap::Error) -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().map(|it| it.to_string_lossy().into_owned()));
    let file = |flag: &str| {
        let at = words
            .iter()
            .position(|it| it.split('=').next() == Some(flag))?;
        let next = words.get(at + 1).filter(|it| !it.starts_with('-'));
        let value = words[at].split_once('=').map(|it| it.1);
        let path = PathBuf::from(value.or(next.map(String::as_str)).unwrap_or(STDOUT));
        ticketing_console::redact::watch_path(&path, flag);
        Some(path)
    };
    let is_merge = words.get(1).is_some_and(|it| it == "merge");
    let is_safe = |path: &PathBuf| !is_merge || merged_file(&path.to_string_lossy()).is_ok();
    let output = Output {
        json: file("--json").filter(is_safe),
        html: file("--html").filter(|it| it != STDOUT && is_safe(it)),
    };
    let message = usage_message(error);
    let reason = message.trim_start_matches("error: ");
    Assessment::bad_usage(reason.to_owned()).publish(outputs(&output))
}

fn run_scenario(scenario: &Scenario) -> Result<Assessment, String> {
    let target = Target::from_args(scenario.common());
    let target = match target.and_then(|it| scenario.check(it.addresses.len()).map(|()| it)) {
        Ok(target) => target,
        Err(reason) => return Ok(Assessment::bad_usage(reason)),
    };
    block_on(async |progress, signals| {
        run_against_target(scenario, target, progress, signals).await
    })
}

fn block_on(
    workload: impl AsyncFnOnce(&Progress, &Signals) -> Result<Assessment, String>,
) -> Result<Assessment, String> {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    let progress = Progress::default();
    let assessment = runtime.block_on(async {
        let signals = Signals::listen().map_err(|error| error.to_string())?;
        tokio::select! {
            assessment = workload(&progress, &signals) => assessment,
            () = signals.wait_for(2) => Err("interrupted twice; exiting without results".to_owned()),
        }
    });
    progress.clear();
    flush();
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    assessment
}

/// Runs the scenario, starting and stopping a local cluster if requested.
async fn run_against_target(
    scenario: &Scenario,
    mut target: Target,
    progress: &Progress,
    signals: &Signals,
) -> Result<Assessment, String> {
    let common = scenario.common();
    progress.print(&scenario.description());
    let mut service = Service {
        nodes: target.addresses.len(),
        ..Service::default()
    };
    let mut pids = ticketing_console::args::values::items(&common.pids);
    let mut transfer = None;
    let cluster = match &common.local_cluster {
        None => None,
        Some(binary) => {
            progress.step("Starting a local 3-node cluster.");
            // Raise the open file limit before starting the nodes, so that they inherit it.
            raise_file_limit(common.connections.unwrap_or(0) as usize)?;
            let started = start_cluster(binary).await;
            let cluster = started.map_err(|it| format!("cannot start the local cluster: {it}"))?;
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
    let assessment = run(
        scenario,
        &target,
        service,
        chaos,
        history.transpose()?,
        signals,
        progress,
    )
    .await;
    if cluster.is_some() {
        progress.step("Stopping the nodes.");
    }
    assessment
}

async fn start_cluster(binary: &Path) -> Result<Cluster, String> {
    let dir = TempDir::with_prefix("ticketing-").map_err(|error| error.to_string())?;
    let mut cluster =
        Cluster::with_defaults(dir, binary, &[]).map_err(|error| match is_found(binary) {
            true => error,
            false => format!("{error}; give the path of the ticketing binary"),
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

fn is_found(program: &Path) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    program.exists() || std::env::split_paths(&path).any(|dir| dir.join(program).exists())
}

fn describe(cluster: &Cluster, progress: &Progress) -> Service {
    let mut statuses = (0..cluster.slots()).filter_map(|slot| cluster.status(slot));
    let status = statuses
        .find(|status| status["cluster"]["leader_slot"].is_u64())
        .unwrap_or_default();
    if let Some(slot) = status["cluster"]["leader_slot"].as_u64() {
        progress.step(&format!("Slot {slot} was elected leader."));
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
