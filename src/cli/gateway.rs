//! `ticketing gateway`

use std::net::{SocketAddr, TcpListener};

use rustix::process::{Resource, getrlimit, setrlimit};
use ticketing_console::args::Servers;
use ticketing_console::args::values::{items, number};
use ticketing_core::address::Address;
use ticketing_core::fatal::Fatal;
use ticketing_gateway::limits::{
    CONNECTIONS_MAX, CONNECTIONS_MIN, FILES_RESERVE, STARTUP_WAIT, acquires_max, sockets_max,
};
use ticketing_gateway::rooms::{RoomOptions, Rooms, WaitingPage};
use ticketing_gateway::{AccessFiles, DrainOptions, Gateway, GatewayAuth};
use ticketing_node::runtime::logging;

use super::{Failure, servers};

/// Serve locks and waiting rooms over HTTP until SIGTERM or SIGINT; prints one line when ready.
///
/// The API is described at /openapi.json. SIGHUP reloads the bearer tokens, the certificate and the template.
#[derive(Debug, clap::Args)]
// The service and the Compose file append the operator's flags to their own.
#[command(args_override_self = true)]
pub(super) struct Args {
    /// HTTP address; requires a bearer token and TLS unless on loopback.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8225")]
    listen: Address,
    #[command(flatten)]
    access: AccessFiles,
    /// Allow an address other than loopback without TLS. Use it only on a trusted network.
    #[arg(long)]
    allow_cleartext: bool,
    /// HTTP connections per listener, of which 80% may wait [default: 20480, or as many as the
    /// open-files limit allows].
    #[arg(long, value_name = "N", value_parser = number(CONNECTIONS_MIN..=CONNECTIONS_MAX))]
    max_connections: Option<usize>,
    #[command(flatten)]
    drain: DrainOptions,
    /// Only check the flags' values and the files that they name. Ignores the addresses.
    #[arg(long)]
    check: bool,
    /// Format of the log lines on stderr.
    #[arg(long, value_enum, default_value_t = logging::Format::Text)]
    log_format: logging::Format,
    #[command(flatten, next_help_heading = "Waiting rooms")]
    rooms: RoomOptions,
    #[command(flatten, next_help_heading = "Connection to the cluster")]
    servers: Servers,
}

pub(super) fn run(args: Args) -> Result<(), Failure> {
    logging::init(args.log_format);
    let runtime = super::runtime()?;
    let result = runtime.block_on(serve(args));
    // Do not wait for a DNS lookup.
    runtime.shutdown_background();
    result
}

async fn serve(args: Args) -> Result<(), Failure> {
    let (access, options) = (
        GatewayAuth::load(args.access).map_err(Failure::bad_usage)?,
        args.rooms,
    );
    let page = WaitingPage::load(options.rooms_template).map_err(Failure::bad_usage)?;
    if args.check {
        // The client's tasks never get to run.
        servers::builder(&args.servers)?
            .connect()
            .map_err(Failure::bad_usage)?;
        outln!("ok");
        return Ok(());
    }
    let (listener, address) = listen(
        "--listen",
        &args.listen,
        access.check_exposure(args.allow_cleartext),
    )?;
    if access.exposes_token() && !args.allow_cleartext {
        tracing::warn!(
            "callers send the bearer token without TLS, so any process that takes this port while the gateway is \
             stopped would receive it; pass --tls-cert and --tls-key"
        );
    }
    let listeners = 1 + usize::from(options.rooms_listen.is_some());
    let connections_max = reserve_connections(args.max_connections, listeners)?;
    let builder = servers::builder(&args.servers)?.max_pending(acquires_max(connections_max));
    let (mut rooms, mut urls) = (None, format!("{}://{address}", access.scheme()));
    if let Some(address) = &options.rooms_listen {
        let (listener, address) = listen(
            "--rooms-listen",
            address,
            access.check_encryption(args.allow_cleartext),
        )?;
        urls += &format!(", rooms on {}://{address}", access.scheme());
        rooms = Some(Rooms {
            listener,
            client: builder.clone(),
            page,
            trusted_proxies: items(&options.trusted_proxy),
            allows_cleartext: args.allow_cleartext || address.ip().is_loopback(),
            connections_max,
        });
    }
    let client = builder.connect().map_err(Failure::bad_usage)?;
    if let Err(error) = client.ready(STARTUP_WAIT).await {
        let links = client.links();
        if links
            .iter()
            .all(|link| link.problem.as_ref().is_some_and(|it| it.is_refusal()))
        {
            return Err(Failure::bad_usage(error));
        }
        tracing::warn!("not connected to the cluster yet: {error}");
    }
    let on_ready = || outln!("ticketing gateway ready: listening on {urls}");
    Gateway::new(client, access, connections_max)
        .serve(listener, rooms, args.drain, on_ready)
        .await
        .map_err(|error| Failure::failed(format!("cannot serve: {error}")))
}

/// An address other than loopback is refused if `protection` is an error.
fn listen(
    flag: &str,
    address: &Address,
    protection: Result<(), &str>,
) -> Result<(TcpListener, SocketAddr), Failure> {
    let cannot_listen = |error| {
        Failure::with_code(
            Fatal::Listen as u8,
            format!("cannot listen on {address}: {error}; check {flag}"),
        )
    };
    let resolved = ticketing_node::server::listen_address(address).map_err(cannot_listen)?;
    if !resolved.ip().is_loopback() {
        protection.map_err(|lack| {
            Failure::bad_usage(format!("{address} is not a loopback address, so {lack}"))
        })?;
    }
    let listener = ticketing_gateway::listen(resolved).map_err(cannot_listen)?;
    let bound = listener.local_addr().map_err(cannot_listen)?;
    Ok((listener, bound))
}

/// Raises the open-files limit, and returns each listener's limit on connections.
fn reserve_connections(requested: Option<usize>, listeners: usize) -> Result<usize, Failure> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)
        .map_err(|error| Failure::failed(format!("cannot raise the open-files limit: {error}")))?;
    let sockets = (files.maximum.unwrap_or(u64::MAX) as usize).saturating_sub(FILES_RESERVE);
    let possible = (1..=CONNECTIONS_MAX)
        .take_while(|&it| listeners * sockets_max(it) <= sockets)
        .count();
    let wanted = requested.unwrap_or(CONNECTIONS_MAX);
    if possible < wanted {
        let message = format!(
            "the open-files limit allows only {possible} connections; raise LimitNOFILE (ulimit -Hn) \
             to {}, or lower --max-connections",
            listeners * sockets_max(wanted) + FILES_RESERVE
        );
        if possible < requested.unwrap_or(CONNECTIONS_MIN) {
            return Err(Failure::bad_usage(message));
        }
        tracing::warn!("{message}");
    }
    Ok(wanted.min(possible))
}
