//! Adapts each system's client library to the workload engine.

pub mod etcd;
mod postgres;
mod redis;
pub mod zookeeper;

use std::net::SocketAddr;
use std::time::Duration;

use ticketing_bench::Result;
use ticketing_bench::measure::{LEASE, Length, Measured, Workload};
use ticketing_loadgen::local::LocalService;

use crate::systems::Family;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a retry, as in etcd's Go client.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Connects to `service` with the client of `family` and runs the workload. `hosts` is the number
/// of independent clients, if the tasks do not all share one.
pub async fn run(
    family: Family,
    service: &LocalService,
    hosts: Option<usize>,
    connections: Option<usize>,
    workload: Workload,
    length: Length,
) -> Result<Measured> {
    let (target, pids) = (&service.target, &service.pids());
    let (addrs, tasks) = (&target.addresses, workload.tasks);
    // This default gave the best throughput in trials with 1, 2, 3, 8 and 64 connections.
    let connections = hosts.or(connections).unwrap_or(addrs.len().max(2));
    match family {
        Family::Ticketing => {
            let shares = target.shares(None).repeat(hosts.unwrap_or(1));
            let clients = target.connect(&shares).await?;
            workload.run(clients, length, pids).await
        }
        Family::Etcd => {
            let clients = etcd::Etcd::connect(target, connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
        Family::Zookeeper => {
            let clients = zookeeper::ZooKeeper::connect(target, connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
        Family::Redis => {
            let clients = redis::Redis::connect(&addrs[0], connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
        Family::Postgresql => {
            let addr: SocketAddr = addrs[0].parse()?;
            let mut config = tokio_postgres::Config::new();
            config.host(addr.ip().to_string()).port(addr.port());
            config.user("postgres").connect_timeout(CONNECT_TIMEOUT);
            let clients = postgres::Postgres::connect(&config, tasks).await?;
            workload.run(clients, length, pids).await
        }
    }
}
