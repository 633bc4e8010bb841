//! A node's startup and shutdown sequence.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ticketing_core::address::Address;
use ticketing_core::channels::Doorbell;
use ticketing_core::channels::admin::RelayChannel;
use ticketing_core::channels::flags::NodeFlags;
use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_raftlog::Durability;

use self::exit::{exit, exit_with};
use crate::admin;
use crate::config::{Config, Placement};
use crate::runtime;
use crate::security::port::{self, PortClaim};
use crate::server::signals::{SignalAction, SignalWatcher};

mod appender;
mod boot_clock;
mod config_monitor;
pub mod crash;
mod dry_run;
mod exit;
mod last_start;
mod open;
mod peer_transport;
mod preflight;
mod random;
mod refusals;
mod replica_driver;
mod resolver;
mod secrets;
mod shard_driver;
mod signals;
mod single_data;
mod storage;
mod watchdog;
mod wiring;

pub use dry_run::{Findings, dry_run};
pub use last_start::{awaited_path, refuse_copy};
pub use resolver::listen_address;
pub use single_data::{check_replaceable, read_single};

use peer_transport::TransportSetup;
use secrets::Secrets;
use wiring::Wiring;

/// How long startup waits for its address to become free. After a process exits, io_uring keeps its
/// listening sockets open for about 200 ms.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a running node repeats those warnings.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// How often startup checks whether the shards are listening.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs a node until SIGTERM or SIGINT. A [`Fatal`] error exits the process.
pub fn serve(config: &Config) {
    crash::exit_on_panic();
    if let Err(error) = crash::exit_on_failed_mapping() {
        exit(
            Fatal::Environment,
            format_args!("cannot install a signal handler: {error}"),
        );
    }
    let stop = SignalWatcher::watch().unwrap_or_else(|error| {
        exit(Fatal::Environment, format_args!("cannot start the signal thread: {error}; check TasksMax (ulimit -u) and LimitNOFILE (ulimit -n)"))
    });
    let placement = prepare_process(config).unwrap_or_else(|it| exit(Fatal::Environment, it));
    // A cluster node claims its client port only once it is a voter, because the node it replaces
    // may still be using the port.
    let single = config.cluster.is_none();
    let resolve = |address| resolve(address).unwrap_or_else(|error| exit_with(error));
    let (listen, admin) = (resolve(&config.listen), config.admin.as_ref().map(resolve));
    let peer_listen = config.cluster.as_ref().map(|it| resolve(&it.peer_listen));
    let mut claims = vec![claim(peer_listen.unwrap_or(listen))];
    let listen = if single { claims[0].address() } else { listen };
    let recovered = open::open(config);
    stop.opened();
    let flags = Arc::new(NodeFlags::default());

    let secrets = Secrets::of(config, recovered.opened.identity.cluster_id);
    secrets.warn_of_expiry();
    for warning in config
        .cleartext_warnings()
        .into_iter()
        .chain(config.deleted_token_warnings())
    {
        tracing::warn!("{warning}");
    }
    tracing::info!(
        memory_mib = config.memory.limit_bytes >> 20,
        connections = config.memory.connections(),
        locks_per_shard = config.memory.locks_per_shard(),
        waiters_per_shard = config.memory.waiters_per_shard(),
        room_numbers = config.memory.room_numbers(),
        "limits in effect"
    );
    let wiring = Wiring::new(config, listen, &flags, &secrets);
    let view = Arc::new(wiring.view(config, &recovered.opened.identity, placement.clone()));
    let (to_peers, to_admin) = RelayChannel::pair(&Doorbell::new(), &wiring.replica_doorbell);
    let admin = admin.map(|address| {
        let listen = admin::Listen {
            address,
            tls: secrets.client_tls.clone().filter(|_| config.admin_tls),
            slot: config.cluster.as_ref().map(|cluster| cluster.slot),
        };
        admin::start(
            listen,
            Arc::clone(&view),
            wiring.command_handler(config),
            to_peers,
        )
        .unwrap_or_else(|error| exit_with(listen_error(address, &error)))
    });
    let _marks = dry_run::mark_running(config, [Some(listen), admin, peer_listen]);
    let doorbells = wiring.doorbells();
    log_placement(config, &placement);
    let transport = peer_listen.map(|listen| TransportSetup {
        listen,
        tls: secrets.peer_tls.clone(),
        allow_cleartext: config.allow_cleartext,
        admin: admin.map(|_| to_admin),
    });
    let (consensus, shards, probes) = wiring.start(config, recovered, transport, &placement);
    watchdog::start(probes, Arc::clone(&view), config.raft.disk_timeout_ms);
    config_monitor::start(config, secrets.clone(), Arc::clone(&view));

    let reload = || {
        secrets.reload(config);
        ring(&doorbells);
    };
    let mut warned = false;
    while flags.shards_listening() < config.shards {
        match stop.wait(POLL_INTERVAL) {
            Some(SignalAction::Stop) => {
                flags.request_shutdown();
                break;
            }
            Some(SignalAction::Reload) => reload(),
            None => {}
        }
        if !single && flags.port_wanted() && !flags.port_open() {
            match port::claim(listen) {
                Ok(claim) => {
                    claims.push(claim);
                    flags.open_port();
                    ring(&doorbells);
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    if !std::mem::replace(&mut warned, true) {
                        tracing::warn!(
                            "{listen} is in use, perhaps by the node being replaced; retrying until it \
                             is free"
                        );
                    }
                }
                Err(error) => exit_with(listen_error(listen, &error)),
            }
        }
    }
    if !flags.shutdown_requested() {
        view.set_serving();
        announce(config, listen, admin);
        loop {
            match stop.wait(CERTIFICATE_CHECK_INTERVAL) {
                Some(SignalAction::Stop) => break,
                Some(SignalAction::Reload) => reload(),
                None => {}
            }
            secrets.warn_of_expiry();
        }
        tracing::info!("shutting down; finishing in-flight requests");
        view.set_stopping();
        flags.request_shutdown();
    }
    ring(&doorbells);
    // A panic has already exited the process.
    let _ = consensus.join();
    if let Err(error) = shards.into_iter().try_for_each(runtime::Executor::join) {
        exit(Fatal::Executor, error);
    }
    tracing::info!("stopped");
}

fn ring(doorbells: &[Arc<Doorbell>]) {
    doorbells.iter().for_each(|doorbell| doorbell.ring());
}

/// Checks the machine requirements, and sets this process's limits and CPU affinity.
fn prepare_process(config: &Config) -> Result<Placement, String> {
    preflight::machine(config.executors(), config.limits.connections)?;
    config.memory.check()?;
    let placement = config.placement()?;
    runtime::confine_helpers(&placement.helper_cpus).map_err(|error| {
        format!("cannot set the CPU affinity: {error}; allow the system call sched_setaffinity")
    })?;
    Ok(placement)
}

fn log_placement(config: &Config, placement: &Placement) {
    tracing::info!(
        shards = config.shards,
        placement = placement.summary().as_deref().unwrap_or("unpinned"),
        "starting executors"
    );
    for warning in &placement.warnings {
        tracing::warn!("{warning}");
    }
}

fn resolve(address: &Address) -> Result<SocketAddr, FatalError> {
    listen_address(address).map_err(|error| {
        Fatal::Listen.error(format_args!(
            "cannot listen on {address}: {error}; check that this is not another host's config, and correct \
             the name, or listen on an IP address or 0.0.0.0"
        ))
    })
}

fn claim(listen: SocketAddr) -> PortClaim {
    port::claim_within(listen, claim_timeout())
        .unwrap_or_else(|error| exit_with(listen_error(listen, &error)))
}

fn claim_timeout() -> Duration {
    Duration::from_millis(ticketing_console::overrides::overridable(
        "claim_timeout_ms",
        CLAIM_TIMEOUT.as_millis() as u64,
    ))
}

fn listen_error(listen: SocketAddr, error: &io::Error) -> FatalError {
    let remedy = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is listening on this or an overlapping address; stop it, or choose \
             another address or port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine has no such address; correct it, or check that this is not another \
             host's config"
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 need CAP_NET_BIND_SERVICE: choose another"
        }
        _ => "choose another address",
    };
    Fatal::Listen.error(format_args!("cannot listen on {listen}: {error}; {remedy}"))
}

fn announce(config: &Config, listen: SocketAddr, admin: Option<SocketAddr>) {
    let durability = match config.durability {
        Durability::Sync => "sync",
        Durability::Memory => "memory",
    };
    let shards = config.shards;
    let tls = if config.tls.is_some() { ", TLS" } else { "" };
    let admin = admin.map_or(String::new(), |admin| format!(", admin {admin}"));
    let mode = match &config.cluster {
        None => "single".to_owned(),
        Some(cluster) => format!("cluster slot {}", cluster.slot),
    };
    let ready = format!(
        "ticketing ready: listening on {listen} ({mode}, {durability}, {shards} shard{}{tls}{admin})",
        if shards == 1 { "" } else { "s" }
    );
    // Flush stderr, so that startup warnings appear before the ready line.
    ticketing_console::flush();
    ticketing_console::write_with_timeout(io::stdout, ready);
}
