//! Adapts each system's client library to the workload engine.

pub mod etcd;
mod http;
mod redis;
pub mod zookeeper;

use std::time::Duration;

use ticketing_bench::Result;
use ticketing_bench::measure::{LEASE, Length, Measured, Workload};

use crate::launch::Service;
use crate::systems::System;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a retry, as in etcd's Go client.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Connects to `service` with the client of `system` and runs the workload. `hosts` is the number
/// of independent clients, if the tasks do not all share one.
pub async fn run(
    system: System,
    service: &Service,
    hosts: Option<usize>,
    workload: Workload,
    length: Length,
) -> Result<Measured> {
    let (target, pids) = (&service.target, &service.pids);
    let (addrs, tasks) = (&target.addresses, workload.tasks);
    // This default gave the best throughput in trials with 1, 2, 3, 8 and 64 connections.
    let connections = hosts.unwrap_or(addrs.len().max(2));
    match system {
        System::Ticketing | System::TicketingSingle => {
            let shares = target.shares(None).repeat(hosts.unwrap_or(1));
            let clients = target.connect(&shares).await?;
            workload.run(clients, length, pids).await
        }
        System::Etcd => {
            let clients = etcd::Etcd::connect(target, connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
        System::Zookeeper => {
            let clients = zookeeper::ZooKeeper::connect(target, connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
        System::TicketingHttp | System::EtcdHttp => {
            let clients = http::Caller::connect(system, addrs, tasks).await?;
            workload.run(clients, length, pids).await
        }
        System::Redis => {
            let clients = redis::Redis::connect(&addrs[0], connections, tasks).await?;
            workload.run(clients, length, pids).await
        }
    }
}
