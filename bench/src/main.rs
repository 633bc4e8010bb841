//! The `bench` binary.

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use ticketing_bench::machine::{Awake, describe};
use ticketing_bench::measure::Workload;
use ticketing_bench::throughput::System::{Ceiling, Cluster, Single};
use ticketing_bench::{Result, baseline, ceiling, client_cost, production, scaling, throughput};
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::local::Launcher;
use tokio::runtime::Runtime;

/// Run a Ticketing benchmark suite. Exits with code 1 on a safety violation, an error, or a result
/// below the required minimum.
#[derive(Parser)]
#[command(name = "bench", version)]
struct Cli {
    /// The `ticketing` binary. Defaults to the one next to this binary.
    #[arg(long, global = true)]
    server: Option<PathBuf>,
    /// Extra `ticketing serve` arguments for single nodes, space-separated.
    #[arg(long, global = true, allow_hyphen_values = true, value_delimiter = ' ')]
    server_args: Vec<String>,
    /// Parent of the temporary data directories. Use a real disk.
    #[arg(long, global = true, default_value_os_t = std::env::temp_dir())]
    data_root: PathBuf,
    /// Let idle CPU cores sleep. By default, the benchmark keeps them awake.
    #[arg(long, global = true)]
    let_cores_sleep: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Suite(Suite),
    /// Load an existing service with the `ticketing` client from crates.io, and print JSON.
    Load(LoadArgs),
    /// Run the minimal server. Takes the same flags as `ticketing serve`.
    #[command(hide = true)]
    Serve {
        #[arg(long)]
        listen: SocketAddr,
        #[arg(long)]
        durability: String,
        #[arg(long)]
        data_dir: PathBuf,
    },
}

#[derive(Subcommand)]
enum Suite {
    /// Measure three nodes with TLS, 1,000 clients and skewed keys.
    Production {
        #[command(flatten)]
        args: production::Args,
        /// Another `ticketing` binary to compare with.
        #[arg(long)]
        baseline: Option<PathBuf>,
    },
    /// Measure the CPU time of the shard and consensus executors with 1, 2, 4 and 8 shards.
    Cores(production::Args),
    /// Compare one node with the minimal server, and measure one hot key.
    Single(throughput::Args),
    /// Compare a 3-node cluster with the minimal server.
    Cluster(throughput::Args),
    /// Measure only the client's maximum throughput, against a minimal server.
    Ceiling(throughput::Args),
    /// Compare the server with another build on six workloads.
    Baseline {
        /// The other `ticketing` binary.
        binary: PathBuf,
        /// Number of rounds.
        #[arg(long, default_value = "3")]
        rounds: NonZeroUsize,
    },
    /// Measure how performance scales with the number of keys, waiters, connections and shards, and
    /// with the age of the log.
    Scaling(scaling::Args),
    /// Compare the throughput and memory use of the resume extension with plain version 3.
    Extension {
        /// Number of rounds.
        #[arg(long, default_value = "7")]
        rounds: NonZeroUsize,
    },
    /// Compare the CPU time of ticketing-client and the published client.
    ClientCpu {
        /// Acquire/release pairs per run.
        #[arg(long, default_value = "40000")]
        pairs: NonZeroU64,
    },
    /// Compare the cost of locking four keys at once with the cost of locking one key.
    SetCost {
        /// Acquire/release pairs per run.
        #[arg(long, default_value = "30000")]
        pairs: NonZeroU64,
    },
}

#[derive(Args)]
struct LoadArgs {
    /// Server address on loopback, or the cluster's addresses in slot order.
    #[arg(long, value_delimiter = ',', required = true)]
    connect: Vec<String>,
    /// Cluster fingerprint.
    #[arg(long, requires = "token_file")]
    identity: Option<String>,
    /// File containing the cluster's client token.
    #[arg(long, requires = "identity")]
    token_file: Option<PathBuf>,
    /// Acquire/release pairs to measure.
    #[arg(long, default_value = "40000")]
    pairs: NonZeroU64,
    /// Acquire-release pairs to run as a warm-up.
    #[arg(long, default_value_t = 0)]
    warm_up_pairs: u64,
    /// Concurrent tasks.
    #[arg(long, default_value = "64")]
    tasks: NonZeroUsize,
    /// Contended keys.
    #[arg(long, default_value = "32")]
    keys: NonZeroU32,
    /// Server processes whose CPU time to report.
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,
}

fn main() -> ExitCode {
    if let Err(error) = run(Cli::parse()) {
        eprintln!("bench: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(cli: Cli) -> Result<()> {
    let suite = match cli.command {
        Command::Suite(suite) => suite,
        Command::Load(args) => return load(args),
        Command::Serve {
            listen,
            durability,
            data_dir,
        } => {
            let mut server = ceiling::Ceiling::bind(listen)?;
            if durability == "sync" {
                std::fs::create_dir_all(&data_dir)?;
                server = server.with_log(&data_dir)?;
            }
            println!("ceiling ready: listening on {}", server.local_addr()?);
            return Ok(server.run()?);
        }
    };
    let awake = Awake::keep(!cli.let_cores_sleep);
    let machine = describe(&cli.data_root, &awake)?;
    println!("machine: {machine}");
    let sibling = std::env::current_exe()?.with_file_name("ticketing");
    let launcher = Launcher {
        data_root: cli.data_root,
        args: cli.server_args,
        die_with_parent: true,
        ..Launcher::new(cli.server.unwrap_or(sibling))
    };
    let compare = |args, systems| throughput::run(&args, systems, &launcher, &machine);
    match suite {
        Suite::Production { args, baseline } => production::run(&launcher, &args, baseline),
        Suite::Cores(args) => production::cores(&launcher, &args),
        Suite::Single(args) => compare(args, &[Ceiling("sync"), Single("sync"), Single("memory")]),
        Suite::Cluster(args) => compare(args, &[Cluster("sync"), Cluster("memory")]),
        Suite::Ceiling(args) => compare(args, &[]),
        Suite::Baseline { binary, rounds } => baseline::run(&launcher, &binary, rounds.get()),
        Suite::Scaling(args) => scaling::run(&args, launcher, &machine),
        Suite::Extension { rounds } => scaling::extension::run(&launcher, rounds.get()),
        Suite::ClientCpu { pairs } => {
            Runtime::new()?.block_on(client_cost::client_cpu(&launcher, pairs.get()))
        }
        Suite::SetCost { pairs } => {
            Runtime::new()?.block_on(client_cost::set_cost(&launcher, pairs.get()))
        }
    }
}

fn load(args: LoadArgs) -> Result<()> {
    let target = Target {
        addresses: args.connect,
        identity: args.identity,
        token_file: args.token_file,
        ..Target::default()
    };
    let workload = Workload {
        tasks: args.tasks.get(),
        keys: args.keys.get(),
        ..Workload::contended(1)
    };
    let (warm_up, pairs) = (args.warm_up_pairs, args.pairs.get());
    let measured = throughput::run_published(&target, workload, warm_up, pairs, &args.server_pid)?;
    println!("{}", serde_json::to_string(&measured)?);
    Ok(())
}
