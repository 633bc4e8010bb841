//! `ticketing serve`

use std::path::PathBuf;

use clap::ValueEnum;
use ticketing_console::args::values::number;
use ticketing_core::address::Address;
use ticketing_core::fatal::Fatal;
use ticketing_node::config::{Config, SingleFlags};
use ticketing_node::limits::SHARDS;
use ticketing_node::runtime::{self, logging};
use ticketing_node::server;
use ticketing_raftlog::Durability;

use super::{Failure, node_config};

/// Run a node until SIGTERM or SIGINT; prints one line when ready.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("node").args(["config", "data_dir"]).required(true))]
pub(super) struct Args {
    /// A config file: the node's ticketing.toml, with all settings.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["listen", "shards", "durability", "admin", "require_read_token", "allow_cleartext"])]
    config: Option<PathBuf>,
    /// Client address; requires TICKETING_CLIENT_TOKEN unless on loopback.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:5225")]
    listen: Address,
    /// The data directory; created if missing.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Executors that serve connections and keys [default: physical cores minus one, from 1 to 8;
    /// at most 4 with under 128 MiB of lockable memory].
    #[arg(long, value_name = "N", value_parser = number(SHARDS))]
    shards: Option<usize>,
    /// Acknowledge writes once they are on disk (sync) or in the page cache (memory).
    #[arg(long, value_enum, default_value_t = DurabilityFlag::Sync)]
    durability: DurabilityFlag,
    /// Address for metrics, health and admin commands, which default to 127.0.0.1:7225; requires a
    /// token unless on loopback.
    #[arg(long, value_name = "ADDR")]
    admin: Option<Address>,
    /// Require TICKETING_READ_TOKEN or TICKETING_ADMIN_TOKEN for reads on loopback too.
    #[arg(long)]
    require_read_token: bool,
    /// Allow addresses other than loopback without TLS. Use it only on a trusted network.
    #[arg(long)]
    allow_cleartext: bool,
    /// Format of the log lines on stderr.
    #[arg(long, value_enum, default_value_t = logging::Format::Text)]
    log_format: logging::Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityFlag {
    Sync,
    Memory,
}

pub(super) fn run(args: Args) -> Result<(), Failure> {
    runtime::register_membarrier();
    logging::init(args.log_format);
    let config = match (&args.config, args.data_dir) {
        (Some(file), _) => Config::from_file(node_config(file)?),
        (None, Some(data_dir)) => Config::from_flags(SingleFlags {
            listen: args.listen,
            data_dir,
            shards: args.shards.map(|it| it as u16),
            durability: match args.durability {
                DurabilityFlag::Sync => Durability::Sync,
                DurabilityFlag::Memory => Durability::Memory,
            },
            admin: args.admin,
            allow_cleartext: args.allow_cleartext,
            require_read_token: args.require_read_token,
        }),
        (None, None) => unreachable!("clap requires one of the two flags"),
    };
    let config =
        config.map_err(
            |problems| match args.config.as_deref().and_then(server::awaited_path) {
                Some(path) => Failure::with_code(
                    Fatal::DataMissing as u8,
                    format_args!(
                        "{} is not available, so check that its disk is mounted; {problems}",
                        path.display()
                    ),
                ),
                None => Failure::bad_usage(problems),
            },
        )?;
    server::serve(&config);
    Ok(())
}
