//! `ticketing check-config`

use std::path::{Path, PathBuf};

use ticketing_client::ConfigFile;
use ticketing_console::args::ConfigKind;
use ticketing_node::config::{self, Config};

use super::{Failure, servers};

/// Validate a config file and print "ok" or the problems found.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// A config file: a node's ticketing.toml, or a client.toml.
    #[arg(value_name = "FILE", required_unless_present_any = ["config", "reference"])]
    file: Option<PathBuf>,
    /// The same as FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,
    /// Print a template with every setting of a node, its default and its range.
    #[arg(long, conflicts_with_all = ["file", "config"])]
    reference: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let Some(file) = args.file.as_ref().or(args.config.as_ref()) else {
        super::write_stdout(config::reference());
        return Ok(());
    };
    let problems = match ConfigKind::of(file) {
        Some(ConfigKind::Client) => client_problems(file)?,
        Some(ConfigKind::Node) => node_problems(file),
        None => {
            let mut problems = node_problems(file);
            if let (Some(last), true) = (problems.last_mut(), file.is_file()) {
                *last +=
                    "; if this is meant as a client.toml, it needs `connect = [\"HOST:PORT\"]`";
            }
            problems
        }
    };
    if !problems.is_empty() {
        return Err(Failure::bad_usage(problems.join("\nticketing: ")));
    }
    outln!("ok");
    Ok(())
}

/// Prints the warnings about a valid config.
fn node_problems(path: &Path) -> Vec<String> {
    let config = match Config::from_file(path) {
        Ok(config) => config,
        Err(problems) => return problems.iter().map(str::to_owned).collect(),
    };
    let expiries = config.certificates().into_iter();
    for warning in expiries
        .filter_map(|it| it.warning())
        .chain(config.cleartext_warnings())
        .chain(config.deleted_token_warnings())
    {
        ticketing_console::report(format_args!("ticketing: warning: {warning}"));
    }
    Vec::from_iter(config.memory.check().err())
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
