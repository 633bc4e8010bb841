//! The files of a gateway's host.

use super::{HostFile, Service, is_reloadable};
use crate::facts::Config;
use crate::goal::Goal;
use crate::inventory::{Gateway, Inventory};
use crate::state::State;

/// A gateway gets its credential's client directory with a token for gateways, its own certificate, its page and its
/// unit. It gets no secret of a node.
pub(crate) fn gateway_files(goal: &Goal, state: &State, gateway: &Gateway) -> Vec<HostFile> {
    let service = Service::GATEWAY;
    let mut files = Vec::new();
    for (name, bytes) in state.files_for_host(&gateway.client_dir()) {
        if name == "client.toml" || (is_reloadable(name) && !name.ends_with(".key")) {
            files.push(service.private_file(name, bytes));
        }
    }
    for (name, bytes) in state.files_in(&gateway.dir()) {
        if !goal.inventory.is_cleartext && matches!(name, "gateway.pem" | "gateway.key") {
            files.push(service.private_file(name, bytes));
        }
    }
    if let Some(page) = &gateway.template {
        files.push(service.private_file("page.html", page));
    }
    let args = gateway_args(&goal.inventory, state, gateway);
    let unit = gateway_unit(&goal.gateway_unit, &args);
    files.push(HostFile::public(service.unit_path(), unit));
    files
}

/// The arguments of `ticketing` that start the gateway. None needs quotes in a unit file.
pub(crate) fn gateway_args(inventory: &Inventory, state: &State, gateway: &Gateway) -> Vec<String> {
    let listen = gateway.listen.to_string();
    let rooms = gateway.rooms.as_ref().map(ToString::to_string);
    let mut args = vec!["gateway", "--config", "client.toml", "--listen", &listen];
    if let Some(rooms) = &rooms {
        args.extend(["--rooms-listen", rooms]);
    }
    for name in ["bearer.token", "bearer-previous.token"] {
        if state.has(&format!("{}/{name}", gateway.client_dir())) {
            args.extend(["--bearer-token-file", name]);
        }
    }
    if inventory.is_cleartext {
        args.push("--allow-cleartext");
    } else {
        // Also on loopback, where another account could take the port and receive the bearer token.
        args.extend(["--tls-cert", "gateway.pem", "--tls-key", "gateway.key"]);
    }
    if gateway.template.is_some() {
        args.extend(["--rooms-template", "page.html"]);
    }
    args.extend(gateway.flags.iter().map(String::as_str));
    args.into_iter().map(str::to_owned).collect()
}

/// Adapts the Debian package's unit: it gets the deployed binary and `args`, and loses the package's helpers.
fn gateway_unit(packaged: &str, args: &[String]) -> String {
    let mut unit = String::new();
    for line in packaged.lines() {
        if line.contains("libexec") || line.starts_with("Environment=") {
            continue;
        }
        if line.starts_with("# To change") {
            unit += &format!("# {}\n", Config::NOTICE);
        } else if line.starts_with("ExecStart=") {
            let binary = Service::GATEWAY.linked_binary();
            unit += &format!("ExecStart={binary} {}\n", args.join(" "));
        } else {
            unit += &format!("{line}\n");
        }
    }
    unit
}
