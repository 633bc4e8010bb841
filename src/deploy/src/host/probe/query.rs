//! Asks a running node or gateway how it is, at the address on which it was started.

use std::time::Duration;

use ticketing_core::address::Address;

use crate::facts::{Facts, Report, Response};
use crate::goal::Target;
use crate::host::HostError;
use crate::host::call::Call;
use crate::host::connection::Connection;
use crate::layout::Service;

/// Limits how stale the first response can be when the last one arrives.
const TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn query(
    connection: &Connection,
    target: Target,
    facts: &Facts,
) -> Result<Response, HostError> {
    match target.is_gateway() {
        true => query_gateway(connection, facts),
        false => query_node(connection),
    }
}

/// A call of `ticketing ARGS` against the host's node.
pub(crate) fn admin_command(args: &[impl AsRef<str>]) -> Call<'static> {
    let service = Service::NODE;
    Call::new("run_admin_command")
        .args([service.config_dir(), service.linked_binary()])
        .args(args.iter().map(AsRef::as_ref))
}

fn query_node(connection: &Connection) -> Result<Response, HostError> {
    let call = admin_command(&["status", "--json"]).timeout(TIMEOUT);
    let reply = connection.run_unchecked(&call)?;
    // Without a leader, the command prints the status and then fails.
    if let Some(report) = Report::parse(&reply.text("output")) {
        return Ok(Response::Node(report));
    }
    reply.require_success()?;
    Err(HostError::Malformed("status"))
}

fn query_gateway(connection: &Connection, facts: &Facts) -> Result<Response, HostError> {
    let scheme = facts.flag("--tls-cert").map_or("http", |_| "https");
    let address = facts
        .flag("--listen")
        .and_then(|text| text.parse::<Address>().ok());
    let address = address.ok_or(HostError::Malformed("--listen of the gateway"))?;
    let call = Call::new("query_gateway").arg(format!("{scheme}://{address}/readyz"));
    let response = connection.run(&call.timeout(TIMEOUT))?.text("response");
    let (body, status) = (response.rsplit_once('\n')).ok_or(HostError::Malformed("HTTP status"))?;
    Ok(match status {
        "200" => Response::GatewayReady,
        "000" => Response::GatewayNotReady(format!("it does not listen on {address}")),
        _ => Response::GatewayNotReady(format!("{} HTTP {status}", body.replace(['\r', '\n'], ""))),
    })
}
