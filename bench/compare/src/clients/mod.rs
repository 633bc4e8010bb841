//! Adapts each system's client library to the workload engine.

pub mod etcd;
mod http;
mod postgres;
mod redis;
pub mod zookeeper;

use std::time::Duration;

use ticketing_bench::Result;
use ticketing_bench::measure::LEASE;
use ticketing_loadgen::engine::LockClient;

use self::redis::{FAST_RETRY_US, SLOW_RETRY_US};
use crate::launch::Service;
use crate::systems::System;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a retry, as in etcd's Go client.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Work that any system's clients can do. A closure cannot be generic over their type.
pub trait Job {
    type Output;

    fn tasks(&self) -> usize;

    /// Task `n` uses client `n % clients.len()`.
    async fn run(self, clients: Vec<impl LockClient>) -> Result<Self::Output>;
}

/// Connects to `service` and runs the job. `hosts` is the number of independent clients, if the
/// tasks do not all share one.
pub async fn run<J: Job>(service: &Service, hosts: Option<usize>, job: J) -> Result<J::Output> {
    let (system, target) = (service.system, &service.target);
    let (addrs, tasks) = (&target.addresses, job.tasks());
    // This default gave the best throughput in trials with 1, 2, 3, 8 and 64 connections.
    let connections = hosts.unwrap_or(addrs.len().max(2));
    match system {
        System::Ticketing | System::TicketingSingle | System::TicketingMemory => {
            let shares = target.shares(None).repeat(hosts.unwrap_or(1));
            let clients = target.connect(&shares).await?;
            job.run(clients).await
        }
        System::Etcd => {
            let clients = etcd::Etcd::connect(target, connections, tasks).await?;
            job.run(clients).await
        }
        System::Zookeeper => {
            let clients = zookeeper::ZooKeeper::connect(target, connections, tasks).await?;
            job.run(clients).await
        }
        System::TicketingHttp | System::EtcdHttp => {
            let clients = http::Caller::connect(system, addrs, tasks).await?;
            job.run(clients).await
        }
        System::Redis | System::RedisFsync => {
            let clients = redis::Redis::connect(&addrs[0], connections, tasks, FAST_RETRY_US);
            job.run(clients.await?).await
        }
        System::RedisSlowRetry | System::RedisFsyncSlowRetry => {
            let clients = redis::Redis::connect(&addrs[0], connections, tasks, SLOW_RETRY_US);
            job.run(clients.await?).await
        }
        System::Postgres => {
            let clients = postgres::Postgres::connect(addrs[0].parse()?, tasks).await?;
            job.run(clients).await
        }
    }
}
