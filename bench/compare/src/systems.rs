//! The systems and workloads of the comparison.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use ticketing_bench::measure::Workload;

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Load {
    /// 1,000 clients on skewed keys; clusters only.
    Production,
    /// 64 tasks on 32 keys.
    Contended,
    /// 64 tasks, each on its own key.
    Uncontended,
    /// 256 waiters on one key.
    HotKey,
}

impl Load {
    pub const ALL: [Load; 4] = [
        Load::Production,
        Load::Contended,
        Load::Uncontended,
        Load::HotKey,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Load::Production => "production",
            Load::Contended => "contended",
            Load::Uncontended => "uncontended",
            Load::HotKey => "hot-key",
        }
    }

    pub fn workload(self, seed: u64) -> Workload {
        let workload = match self {
            Load::Production => Workload::production(seed),
            Load::Contended => Workload::contended(seed),
            Load::Uncontended => Workload::uncontended(),
            Load::HotKey => Workload::hot_key(),
        };
        Workload {
            prefix: self.name(),
            errors_max: 100,
            ..workload
        }
    }
}

/// A lock service, regardless of its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Family {
    /// The lock server in this repository.
    #[value(skip)]
    Ticketing,
    /// Debian package etcd-server.
    Etcd,
    /// Debian package zookeeper, with a Java runtime.
    Zookeeper,
    /// Debian package redis-server.
    Redis,
    /// Debian package postgresql.
    Postgresql,
}

/// A lock service in one configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    /// One node, `--durability sync`.
    TicketingSync,
    /// One node, `--durability memory`.
    TicketingMemory,
    /// Three nodes, `durability = "sync"`.
    TicketingCluster,
    /// One node.
    Etcd,
    /// Three nodes.
    EtcdCluster,
    /// One node.
    Zookeeper,
    /// Three nodes.
    ZookeeperCluster,
    /// With `appendfsync always`.
    RedisAlways,
    /// Redis with its default configuration.
    RedisDefault,
    /// PostgreSQL with its default configuration.
    Postgresql,
}

/// Pairs each competitor with the Ticketing configuration that it is compared against.
pub const PAIRINGS: [(System, System); 7] = [
    (System::TicketingSync, System::RedisAlways),
    (System::TicketingMemory, System::RedisDefault),
    (System::TicketingCluster, System::EtcdCluster),
    (System::TicketingCluster, System::ZookeeperCluster),
    (System::TicketingSync, System::Etcd),
    (System::TicketingSync, System::Zookeeper),
    (System::TicketingMemory, System::Postgresql),
];

impl System {
    /// All systems, in the order of the report's table.
    pub const ALL: [System; 10] = [
        System::TicketingCluster,
        System::EtcdCluster,
        System::ZookeeperCluster,
        System::TicketingSync,
        System::Etcd,
        System::Zookeeper,
        System::RedisAlways,
        System::TicketingMemory,
        System::RedisDefault,
        System::Postgresql,
    ];

    pub fn name(self) -> &'static str {
        match self {
            System::TicketingSync => "Ticketing, `sync`",
            System::TicketingMemory => "Ticketing, `memory`",
            System::TicketingCluster => "Ticketing, 3 nodes, `sync`",
            System::Etcd => "etcd",
            System::EtcdCluster => "etcd, 3 nodes",
            System::Zookeeper => "ZooKeeper",
            System::ZookeeperCluster => "ZooKeeper, 3 nodes",
            System::RedisAlways => "Redis, `appendfsync always`",
            System::RedisDefault => "Redis, default",
            System::Postgresql => "PostgreSQL, advisory locks",
        }
    }

    pub fn family(self) -> Family {
        match self {
            System::TicketingSync | System::TicketingMemory | System::TicketingCluster => {
                Family::Ticketing
            }
            System::Etcd | System::EtcdCluster => Family::Etcd,
            System::Zookeeper | System::ZookeeperCluster => Family::Zookeeper,
            System::RedisAlways | System::RedisDefault => Family::Redis,
            System::Postgresql => Family::Postgresql,
        }
    }

    /// Extra warm-up before the first workload, so that the JVM's JIT compiler can finish.
    pub fn extra_warm_up(self) -> Duration {
        match self {
            System::Zookeeper => Duration::from_secs(8),
            System::ZookeeperCluster => Duration::from_secs(14),
            _ => Duration::ZERO,
        }
    }

    pub fn nodes(self) -> usize {
        match self {
            System::TicketingCluster | System::EtcdCluster | System::ZookeeperCluster => 3,
            _ => 1,
        }
    }
}
