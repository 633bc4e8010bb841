//! The production profile: three nodes with TLS, a thousand clients and skewed keys.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use ticketing_loadgen::connect::{close, raise_file_limit};
use ticketing_loadgen::local::{Launcher, LocalService};
use tokio::runtime::Builder;

use crate::measure::{KeyOrder, Length, Measured, Workload};
use crate::{Result, median, spread};

/// The delay that is added to each direction between two nodes.
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
/// Idle time after startup, during which the nodes preallocate log segments.
const SETTLE: Duration = Duration::from_secs(6);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Options of the `production` and `cores` suites.
#[derive(clap::Args)]
pub struct Args {
    /// Number of rounds.
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Seconds to measure each workload.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
}

/// Measures the profile, with and without a delay between the nodes, and on a `baseline` binary.
pub fn run(launcher: &Launcher, args: &Args, baseline: Option<PathBuf>) -> Result<()> {
    let own = |delay| (launcher.binary.clone(), delay);
    let mut variants = vec![("loopback", own(false)), ("2 ms between nodes", own(true))];
    variants.extend(baseline.map(|binary| ("baseline, loopback", (binary, false))));
    let skewed = Workload::production(1);
    let uniform = Workload {
        order: KeyOrder::Shuffled(1),
        ..skewed
    };
    let workloads = [("skewed", skewed), ("uniform", uniform)];
    let mut runs = vec![[const { Vec::new() }; 2]; variants.len()];
    for round in 0..args.rounds.get() {
        for position in 0..variants.len() {
            let variant = (position + round) % variants.len();
            let (name, (binary, is_delayed)) = variants[variant].clone();
            let launcher = Launcher {
                binary,
                ..launcher.clone()
            };
            let mut service = start(&launcher, |config| match is_delayed {
                true => delay_peers(&config),
                false => Ok(config),
            })?;
            for ((keys, workload), runs) in workloads.iter().zip(&mut runs[variant]) {
                let measured = measure(&service, *workload, workload.tasks, args)?;
                eprintln!("{name}, {keys}: {measured}");
                runs.push(measured);
            }
            // A crashed node would go unnoticed otherwise, because the others take over.
            service.stop()?;
        }
    }
    println!(
        "| keys | nodes | pairs/s | of loopback | lowest, highest | p50 ms | p99 ms | leader CPU \
         us/pair | client CPU us/pair |\n|---|---|--:|--:|--:|--:|--:|--:|--:|"
    );
    for (index, (keys, _)) in workloads.iter().enumerate() {
        for ((name, _), own) in variants.iter().zip(&runs) {
            let (own, loopback) = (&own[index], &runs[0][index]);
            let of = |figure: fn(&Measured) -> f64| median(own.iter().map(figure));
            let pairs = own.iter().zip(loopback);
            let [low, ratio, high] = spread(pairs.map(|(a, b)| a.pairs_per_s / b.pairs_per_s));
            println!(
                "| {keys} | {name} | {:.0} | {ratio:.2} | {low:.2}, {high:.2} | {:.1} | {:.0} | \
                 {:.1} | {:.1} |",
                of(|it| it.pairs_per_s),
                of(|it| it.p50_ms),
                of(|it| it.p99_ms),
                of(|it| it.server_cpu_us[0]),
                of(|it| it.client_cpu_us),
            );
        }
    }
    Ok(())
}

/// Measures the leader's CPU time per pair on its shard and consensus executors separately.
pub fn cores(launcher: &Launcher, args: &Args) -> Result<()> {
    const SHARDS: [usize; 4] = [1, 2, 4, 8];
    // Uniform keys, so that the CPU limits the rate and no hot key does.
    let workload = |tasks| Workload {
        tasks,
        order: KeyOrder::Shuffled(1),
        ..Workload::production(1)
    };
    // Clients and tasks: one request at a time on each connection, and deep pipelines.
    let loads = [(1_000, 1_000), (16, 512)];
    let mut runs = vec![[const { Vec::new() }; 2]; SHARDS.len()];
    for _ in 0..args.rounds.get() {
        for (shards, runs) in SHARDS.iter().zip(&mut runs) {
            // The deep pipelines saturate the leader on purpose, so turn shedding off.
            let settings = format!("shards = {shards}\nlimits.queue_delay_ms = 60000\n");
            let mut service = start(launcher, |config| Ok(format!("{settings}{config}")))?;
            for ((clients, tasks), runs) in loads.into_iter().zip(runs) {
                let measured = measure(&service, workload(tasks), clients, args)?;
                eprintln!("{shards} shards, {clients} clients: {measured}");
                runs.push(measured);
            }
            service.stop()?;
        }
    }
    println!(
        "| clients | shards | pairs/s | all shards, CPU us/pair | consensus, CPU us/pair | a \
         follower, CPU us/pair |\n|--:|--:|--:|--:|--:|--:|"
    );
    for (index, (clients, _)) in loads.iter().enumerate() {
        for (shards, runs) in SHARDS.iter().zip(&runs) {
            let of = |figure: fn(&Measured) -> f64| median(runs[index].iter().map(figure));
            println!(
                "| {clients} | {shards} | {:.0} | {:.1} | {:.1} | {:.1} |",
                of(|it| it.pairs_per_s),
                of(|it| it.shard_cpu_us),
                of(|it| it.consensus_cpu_us),
                of(|it| it.server_cpu_us[1]),
            );
        }
    }
    Ok(())
}

fn start(
    launcher: &Launcher,
    edit_config: impl Fn(String) -> io::Result<String>,
) -> Result<LocalService> {
    raise_file_limit(3 * Workload::production(1).tasks)?;
    let launcher = Launcher {
        tls: true,
        ..launcher.clone()
    };
    let service = launcher.cluster_with(edit_config)?;
    thread::sleep(SETTLE);
    Ok(service)
}

/// Runs the workload. The leader comes first in the result's CPU times.
fn measure(
    service: &LocalService,
    workload: Workload,
    clients: usize,
    args: &Args,
) -> Result<Measured> {
    let length = Length::Timed {
        warm_up: Duration::from_secs(1),
        window: Duration::from_secs(args.seconds),
        pairs_max: u64::MAX,
    };
    let (target, mut pids) = (&service.target, service.pids());
    let leader = || service.leader().map(|(slot, _)| slot);
    let first_leader = leader().ok_or("no leader")?;
    pids.swap(0, first_leader);
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let clients = target.connect(&target.shares(None).repeat(clients)).await?;
            let measured = workload.run(clients.clone(), length, &pids).await;
            close(clients, CLOSE_TIMEOUT).await;
            if leader() != Some(first_leader) {
                return Err(service.with_logs("the leader changed").into());
            }
            measured.map_err(|error| service.with_logs(error).into())
        })
}

/// Replaces the peer addresses in a node's config with delaying proxies. They are listed by name,
/// because a node would otherwise advertise its own listen address to its peers.
fn delay_peers(config: &str) -> io::Result<String> {
    let line = config.lines().find(|line| line.starts_with("addresses"));
    let line = line.ok_or_else(|| io::Error::other("the config lists no peers"))?;
    let mut proxies = Vec::new();
    for peer in line.split('"').filter_map(|part| part.parse().ok()) {
        proxies.push(format!("localhost:{}", delaying_proxy(peer)?.port()));
    }
    Ok(config.replace(line, &format!("addresses = {proxies:?}")))
}

/// Starts a proxy that lasts as long as this process. It uses threads, because tokio's timers are
/// too coarse, and not netem, because that needs root and a kernel module.
fn delaying_proxy(server: SocketAddr) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let relay = move |client: TcpStream| {
        let server = TcpStream::connect(server)?;
        forward_late(client.try_clone()?, server.try_clone()?)?;
        forward_late(server, client)
    };
    // A failure drops the connection, and the node dials again.
    thread::spawn(move || listener.incoming().flatten().map(relay).for_each(drop));
    Ok(address)
}

fn forward_late(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender
                .send((Instant::now() + ONE_WAY_DELAY, buffer[..count].to_vec()))
                .is_ok()
        {}
    });
    thread::spawn(move || {
        for (due, bytes) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}

#[test]
fn proxy_delays_both_directions() {
    let echo = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = delaying_proxy(echo.local_addr().unwrap()).unwrap();
    let mut client = TcpStream::connect(proxy).unwrap();
    let (server, _) = echo.accept().unwrap();
    thread::spawn(move || io::copy(&mut &server, &mut &server));
    for byte in 0..10 {
        let (began, mut reply) = (Instant::now(), [0]);
        client.write_all(&[byte]).unwrap();
        client.read_exact(&mut reply).unwrap();
        assert!(reply == [byte] && began.elapsed() >= 2 * ONE_WAY_DELAY);
    }
}
