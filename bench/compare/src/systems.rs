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
    Skewed,
    /// 64 tasks on 32 keys.
    Contended,
    /// 64 tasks, each on its own key.
    Uncontended,
    /// 256 waiters on one key.
    HotKey,
    /// One task, for the latency that the HTTP gateway adds; Ticketing only.
    Lone,
}

impl Load {
    pub fn name(self) -> &'static str {
        match self {
            Load::Skewed => "skewed",
            Load::Contended => "contended",
            Load::Uncontended => "uncontended",
            Load::HotKey => "hot-key",
            Load::Lone => "lone",
        }
    }

    pub fn workload(self, seed: u64) -> Workload {
        let workload = match self {
            Load::Skewed => Workload::skewed(seed),
            Load::Contended => Workload::contended(seed),
            Load::Uncontended => Workload::uncontended(),
            Load::HotKey => Workload::hot_key(),
            Load::Lone => Workload {
                tasks: 1,
                keys: 1,
                ..Workload::uncontended()
            },
        };
        Workload {
            prefix: self.name(),
            errors_max: 100,
            ..workload
        }
    }
}

/// A lock service that syncs every grant to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    #[value(skip)]
    Ticketing,
    /// Three nodes.
    Etcd,
    /// Three nodes.
    Zookeeper,
    #[value(skip)]
    TicketingHttp,
    /// Three nodes through their HTTP gateways, against `ticketing gateway`.
    EtcdHttp,
    #[value(skip)]
    TicketingSingle,
    /// One node with `appendfsync always`, against one Ticketing node with one shard.
    Redis,
}

impl System {
    /// In the order of measurement and of the tables.
    pub const ALL: [Self; 7] = [
        Self::Ticketing,
        Self::Zookeeper,
        Self::Etcd,
        Self::TicketingHttp,
        Self::EtcdHttp,
        Self::TicketingSingle,
        Self::Redis,
    ];
    pub const CLUSTERS: [Self; 3] = [Self::Ticketing, Self::Zookeeper, Self::Etcd];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ticketing => "Ticketing",
            Self::Etcd => "etcd",
            Self::Zookeeper => "ZooKeeper",
            Self::TicketingHttp => "Ticketing, HTTP",
            Self::EtcdHttp => "etcd, HTTP",
            Self::TicketingSingle => "Ticketing, 1 node",
            Self::Redis => "Redis, 1 node",
        }
    }

    pub fn runs(self, load: Load) -> bool {
        match load {
            Load::Skewed => Self::CLUSTERS.contains(&self),
            Load::Lone => matches!(self, Self::Ticketing | Self::TicketingHttp),
            _ => true,
        }
    }

    /// Ticketing with as many nodes as this system, and the same kind of protocol.
    pub fn counterpart(self) -> Self {
        match self {
            Self::Ticketing | Self::Etcd | Self::Zookeeper => Self::Ticketing,
            Self::TicketingHttp | Self::EtcdHttp => Self::TicketingHttp,
            Self::TicketingSingle | Self::Redis => Self::TicketingSingle,
        }
    }

    /// Extra warm-up, so that the JVM's JIT compiler can finish.
    pub fn extra_warm_up(self) -> Duration {
        match self {
            Self::Zookeeper => Duration::from_secs(14),
            _ => Duration::ZERO,
        }
    }
}
