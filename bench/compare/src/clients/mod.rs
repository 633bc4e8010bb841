//! Adapts each system's client library to the workload engine.

mod etcd;
mod http;
mod leader;
mod postgres;
mod redis;
mod zookeeper;

use std::time::Duration;

use ticketing_bench::Result;
use ticketing_bench::measure::LEASE;
use ticketing_loadgen::engine::LockClient;

use self::redis::{FAST_RETRY_US, SLOW_RETRY_US};
use crate::launch::Service;
use crate::systems::System;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a retry on the same node. Ticketing's client backs off up to the same delay.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Work that any system's clients can do. A closure cannot be generic over their type.
pub trait Job {
    type Output;

    /// Whether the job injects a fault into the leader.
    const FAILS_OVER: bool = false;

    fn tasks(&self) -> usize;

    /// Task `n` uses client `n % clients.len()`.
    async fn run(self, clients: Vec<impl LockClient>) -> Result<Self::Output>;
}

/// Connects to `service` and runs the job. `hosts` is the number of independent clients, if the
/// tasks do not all share one.
pub async fn run<J: Job>(
    system: System,
    service: &Service,
    hosts: Option<usize>,
    job: J,
) -> Result<J::Output> {
    let target = &service.target;
    let leader = || leader::find(service, J::FAILS_OVER);
    let (addrs, tasks) = (&target.addresses, job.tasks());
    // These did best in trials with 1 to 8 connections.
    let connections = hosts.unwrap_or(match system.server() {
        System::Etcd | System::RedisFsync => 1,
        _ => 2,
    });
    match system {
        System::Ticketing | System::TicketingSingle | System::TicketingMemory => {
            let shares = target.shares(None).repeat(hosts.unwrap_or(1));
            let clients = target.connect(&shares).await?;
            job.run(clients).await
        }
        System::Etcd => {
            let clients = etcd::Etcd::connect(target, leader()?, connections, tasks).await?;
            job.run(clients).await
        }
        System::Zookeeper => {
            let clients =
                zookeeper::ZooKeeper::connect(target, leader()?, J::FAILS_OVER, connections, tasks)
                    .await?;
            job.run(clients).await
        }
        System::TicketingHttp | System::EtcdHttp => {
            let address = service.http_address()?;
            let clients = http::Caller::connect(system, &address, tasks).await?;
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

/// Removes anything that a finished job has left in the service, and that would slow the next one.
pub async fn clean_up(service: &Service) -> Result<()> {
    if service.spec.server == System::Etcd {
        let target = &service.target;
        etcd::clean_up(target, &target.addresses[service.leader()?]).await?;
    }
    service.settle().await;
    // Two nodes would carry on without a hung third, and faster.
    service.wait_ready()
}
