//! Runs a node's startup checks without starting it, and without disturbing it if it is running.

use std::io;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::path::Path;

use ticketing_core::address::Address;
use ticketing_core::fatal::{Fatal, FatalError};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    claim_timeout, crash, listen_error, open, preflight, prepare_process, resolve, storage,
};
use crate::config::{Config, Placement};
use crate::runtime::Executor;
use crate::security::port;

/// The result of [`dry_run`].
#[derive(Debug)]
pub struct Findings {
    /// The reasons why the node would not serve, in the order in which it would meet them.
    pub errors: Vec<FatalError>,
    pub warnings: Vec<String>,
}

/// Checks whether this process could run the node, or replace the process that runs it now.
#[must_use]
pub fn dry_run(config: &Config) -> Findings {
    crash::exit_on_panic();
    let is_running = is_marked(&config.data_dir, None);
    let peer = config.cluster.as_ref().map(|it| &it.peer_listen);
    let addresses = [peer, Some(&config.listen), config.admin.as_ref()];
    let mut warnings = Vec::from_iter(storage::volatility_warning(&config.data_dir));
    warnings.extend(storage::journal_warning(&config.data_dir));
    let machine = check_machine(config, is_running).map(|it| warnings.extend(it.warnings));
    let errors = [machine.map_err(|it| Fatal::Environment.error(it))]
        .into_iter()
        .chain(
            addresses
                .into_iter()
                .flatten()
                .map(|it| check_address(config, it)),
        )
        .chain([open::inspect(config, is_running)]);
    Findings {
        errors: errors.filter_map(Result::err).collect(),
        warnings,
    }
}

fn check_machine(config: &Config, is_running: bool) -> Result<Placement, String> {
    let placement = prepare_process(config)?;
    // The running node may be using all of its user's lockable memory.
    if is_running {
        return Ok(placement);
    }
    Executor::spawn("dry-run", None, config.memory.ring_depth_max(), || async {})
        .and_then(Executor::join)
        .map_err(|error| preflight::explain_executor_failure(&error))?;
    Ok(placement)
}

fn check_address(config: &Config, address: &Address) -> Result<(), FatalError> {
    let address = resolve(address)?;
    let is_own = || owners(config).any(|it| is_marked(it, Some(address.port())));
    let bind = || match port::try_bind(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_own() => Ok(()),
        result => result.map(drop),
    };
    port::retry_while_in_use(claim_timeout(), bind).map_err(|error| listen_error(address, &error))
}

/// Shows [`dry_run`] that this node is running, and which ports its restart would free. The marks are abstract Unix
/// sockets: a node is not dumpable, so `/proc` hides its ports, and trying its directory's lock could fail its start.
pub(super) fn mark_running(
    config: &Config,
    addresses: [Option<SocketAddr>; 3],
) -> Vec<UnixDatagram> {
    let ports = addresses.into_iter().flatten().map(|it| Some(it.port()));
    ports
        .flat_map(|port| owners(config).map(move |owner| mark(owner, port)))
        .chain([mark(&config.data_dir, None)])
        // A missing mark only makes `dry_run` report a port as in use.
        .filter_map(|name| UnixDatagram::bind_addr(&name.ok()?).ok())
        .collect()
}

/// A config describes the running node if they share one of these paths.
fn owners(config: &Config) -> impl Iterator<Item = &Path> {
    config
        .source
        .as_deref()
        .into_iter()
        .chain([config.data_dir.as_path()])
}

fn is_marked(owner: &Path, port: Option<u16>) -> bool {
    mark(owner, port)
        .and_then(|name| UnixDatagram::unbound()?.connect_addr(&name))
        .is_ok()
}

fn mark(owner: &Path, port: Option<u16>) -> io::Result<UnixAddr> {
    let hash = xxh3_64(owner.canonicalize()?.as_os_str().as_encoded_bytes());
    UnixAddr::from_abstract_name(format!("ticketing/running/{hash:x}/{}", port.unwrap_or(0)))
}
