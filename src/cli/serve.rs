//! `ticketing serve`

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::ValueEnum;
use ticketing_raftlog::Durability;

use super::Failure;
use crate::config::{self, Config, SingleFlags};
use crate::runtime::{self, logging};
use crate::server;

/// Runs a node until SIGTERM or SIGINT; prints one line when it serves.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Everything in a file, instead of flags.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["listen", "data_dir", "shards", "durability", "admin"])]
    config: Option<PathBuf>,
    /// Where clients connect; an address that others can reach needs a token in TICKETING_CLIENT_TOKEN.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:5225", value_parser = config::address)]
    listen: SocketAddr,
    /// The data folder; made when it does not exist.
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    data_dir: Option<PathBuf>,
    /// Executors that serve connections and keys [default: cores minus one, between 1 and 4].
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// What an acknowledgement means: on disk, or in the kernel's page cache.
    #[arg(long, value_enum, default_value_t = DurabilityFlag::Sync)]
    durability: DurabilityFlag,
    /// Where metrics, health and status are served; an address that others can reach needs TICKETING_ADMIN_TOKEN.
    #[arg(long, value_name = "ADDR", value_parser = config::address)]
    admin: Option<SocketAddr>,
    /// How the log on stderr looks.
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
    let config = match (args.config, args.data_dir) {
        (Some(file), _) => Config::from_file(&file),
        (None, Some(data_dir)) => Config::from_flags(SingleFlags {
            listen: args.listen,
            data_dir,
            shards: args.shards,
            durability: match args.durability {
                DurabilityFlag::Sync => Durability::Sync,
                DurabilityFlag::Memory => Durability::Memory,
            },
            admin: args.admin,
        }),
        (None, None) => {
            return Err(Failure::bad_usage(
                "--data-dir DIR or --config FILE is needed",
            ));
        }
    };
    server::serve(&config.map_err(Failure::bad_usage)?);
    Ok(())
}
