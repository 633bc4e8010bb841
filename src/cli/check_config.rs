//! `ticketing check-config`

use std::path::{Path, PathBuf};

use ticketing_client::ConfigFile;
use ticketing_console::args::ConfigKind;
use ticketing_node::config::{self, Config, Source};
use ticketing_node::server;

use self::service::{Service, UNIT};
use super::{Failure, servers};

mod service;

const NEXT_PROBLEM: &str = "\nticketing: ";

/// Validate a config file and print "ok" or the problems found.
///
/// For a node's config, also check that the node could start or restart on this host, and fail with
/// the exit code of `serve`. A config in the directory of ticketing.service is checked with that
/// service's user, limits and sandbox, which needs root.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("subject").args(["file", "config", "reference"]).required(true))]
pub(super) struct Args {
    /// A config file: a node's ticketing.toml, or a client.toml.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The same as FILE.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Skip the checks of this host, for the config of another one.
    #[arg(long)]
    file_only: bool,
    /// Print a template with every setting of a node, its default and its range.
    #[arg(long, conflicts_with = "file_only")]
    reference: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let Some(file) = args.file.as_ref().or(args.config.as_ref()) else {
        super::write_stdout(config::reference());
        return Ok(());
    };
    if ConfigKind::of(file) == Some(ConfigKind::Client) {
        let problems = client_problems(file)?;
        if !problems.is_empty() {
            return Err(Failure::bad_usage(problems.join(NEXT_PROBLEM)));
        }
    } else if args.file_only {
        load_node(file)?;
    } else {
        check_node(file)?;
    }
    outln!("ok");
    Ok(())
}

fn check_node(file: &Path) -> Result<(), Failure> {
    match Service::of(file) {
        Some(service) if rustix::process::geteuid().is_root() => return service.check(),
        Some(_) => {
            load_node(file)?;
            return Err(Failure::failed(format_args!(
                "the file is valid, but only root can check that {UNIT} would start with it; use \
                 sudo, or pass --file-only"
            )));
        }
        None => {}
    }
    let findings = server::dry_run(&load_node(file)?);
    findings.warnings.iter().for_each(|it| warn(it));
    let Some(first) = findings.errors.first() else {
        return Ok(());
    };
    let messages: Vec<_> = findings.errors.iter().map(|it| &*it.message).collect();
    Err(Failure::with_code(
        first.kind as u8,
        format_args!(
            "the file is valid, but the node cannot start on this host (--file-only skips these checks){NEXT_PROBLEM}{}",
            messages.join(NEXT_PROBLEM)
        ),
    ))
}

/// Prints the warnings about a valid config.
fn load_node(path: &Path) -> Result<Config, Failure> {
    let config = Config::from_file(path).map_err(|problems| {
        let mut text = problems.iter().collect::<Vec<_>>().join(NEXT_PROBLEM);
        let is_toml = || Source::read(path).is_ok_and(|file| file.parse::<toml::Table>().is_ok());
        if path.is_file() && ConfigKind::of(path).is_none() && is_toml() {
            text += "; if this is meant as a client.toml, it needs `connect = [\"HOST:PORT\"]`";
        }
        Failure::bad_usage(text)
    })?;
    let expiries = config.certificates().into_iter();
    for warning in expiries
        .filter_map(|it| it.warning())
        .chain(config.cleartext_warnings())
        .chain(config.deleted_token_warnings())
    {
        warn(&warning);
    }
    Ok(config)
}

fn warn(warning: &str) {
    ticketing_console::report(format_args!("ticketing: warning: {warning}"));
}

fn client_problems(path: &Path) -> Result<Vec<String>, Failure> {
    let file = ConfigFile::load(path).map_err(Failure::bad_usage)?;
    // The library validates its settings when it starts. On a runtime that never runs, it sends nothing.
    let runtime = super::runtime()?;
    let _entered = runtime.enter();
    let token = servers::token(&file);
    let secret = token
        .as_ref()
        .map_or(&b"a valid stand-in"[..], |it| it.bytes());
    // The library stops at the first problem, so check the settings one at a time.
    let valid = || ConfigFile {
        connect: vec!["localhost:5225".to_owned()],
        ..ConfigFile::default()
    };
    let connect = ConfigFile {
        connect: file.connect,
        identity: file.identity.as_ref().map(|_| "0".repeat(64)),
        ..valid()
    };
    let identity = ConfigFile {
        identity: file.identity,
        ..valid()
    };
    let tls_ca = ConfigFile {
        tls_ca: file.tls_ca,
        ..valid()
    };
    let errors = [connect, identity, tls_ca].map(|settings| {
        let client = settings.builder().and_then(|it| it.token(secret).connect());
        client.err().map(|error| error.to_string())
    });
    let problems = errors.into_iter().flatten().chain(token.err());
    Ok(problems
        .map(|it| format!("{}: {it}", path.display()))
        .collect())
}
