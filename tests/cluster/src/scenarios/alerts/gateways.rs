//! A pool of two gateways, which die one after the other.

use ticketing_harness::process::clean_command;
use ticketing_harness::{Gateway, Result};

use super::Watch;
use super::prometheus::{GATEWAY_ADDRESSES, SCRAPE_INTERVAL};
use crate::nodes::Cluster;

pub(super) fn use_and_kill(cluster: &Cluster, watch: &mut Watch) -> Result {
    let [first, second] = GATEWAY_ADDRESSES.map(|address| start(cluster, address));
    let (first, second) = (first?, second?);
    // The Grafana panels need enough scrapes for a rate.
    for _ in 0..5 {
        first.release_held("gateway", first.hold("gateway"));
        std::thread::sleep(SCRAPE_INTERVAL);
    }
    for (gateway, alert, description) in [
        (first, "TicketingGatewayDown", "killed one of two gateways"),
        (second, "TicketingNoGateway", "killed the last gateway"),
    ] {
        let fault = watch.expect_alerts(&[alert], description)?;
        drop(gateway);
        watch.wait_firing(fault)?;
    }
    Ok(())
}

fn start(cluster: &Cluster, address: &str) -> Result<Gateway> {
    let mut command = clean_command(&cluster.binary);
    command.env("TICKETING_CLIENT_TOKEN", cluster.token("client"));
    let (connect, identity) = (
        cluster.client_addresses().join(","),
        cluster.fingerprint_hex(),
    );
    let flags = [
        "--listen",
        address,
        "--connect",
        &connect,
        "--identity",
        identity,
    ];
    Gateway::spawn(command, &flags)
}
