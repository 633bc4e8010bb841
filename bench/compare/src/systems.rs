//! The systems and workloads of the comparison.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use ticketing_bench::measure::{Pace, Workload};
use ticketing_bench::throughput::HELD_KEY_HOLD;

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Load {
    /// One task, for the latency of an idle service.
    Lone,
    /// 64 tasks, each on its own key.
    Uncontended,
    /// 64 tasks on 32 keys.
    Contended,
    /// 256 waiters on one key.
    HotKey,
    /// The same, with a hold time and a pause between a task's pairs.
    HeldKey,
    /// 1,000 clients on skewed keys; clusters only.
    Skewed,
}

impl Load {
    pub fn name(self) -> &'static str {
        match self {
            Load::Skewed => "skewed",
            Load::Contended => "contended",
            Load::Uncontended => "uncontended",
            Load::HotKey => "hot-key",
            Load::HeldKey => "held-key",
            Load::Lone => "lone",
        }
    }

    pub fn pace(self) -> Pace {
        match self {
            Load::HeldKey => Pace {
                hold: HELD_KEY_HOLD,
                // Otherwise the last holder would retake a polled lock at once, and starve the others
                // more than independent buyers would.
                pause: Duration::from_millis(10),
            },
            _ => Pace::default(),
        }
    }

    pub fn workload(self, system: System, seed: u64) -> Workload {
        let workload = match self {
            Load::Skewed => Workload::skewed(seed),
            Load::Contended => Workload::contended(seed),
            Load::Uncontended => Workload::uncontended(),
            Load::HotKey | Load::HeldKey => Workload::hot_key(),
            Load::Lone => Workload {
                tasks: 1,
                keys: 1,
                ..Workload::uncontended()
            },
        };
        Workload {
            prefix: self.name(),
            errors_max: 100,
            // Ticketing's client sends in order, but resends an acquire after Busy. One key causes no overload.
            is_fifo: system == system.server() && system.is_ticketing() && workload.keys == 1,
            ..workload
        }
    }
}

/// How soon a cluster gives up on a silent leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Timeouts {
    Default,
    /// Set to Ticketing's default election timeout.
    Matched,
}

impl Timeouts {
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Matched => "matched",
        }
    }
}

/// The worst failure that a held lock survives by design. Only systems of one group are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// A majority of three nodes syncs each grant.
    Replicated,
    /// One server syncs each grant.
    Synced,
    /// One server syncs nothing.
    Unsynced,
}

impl Group {
    pub const ALL: [Self; 3] = [Self::Replicated, Self::Synced, Self::Unsynced];

    /// The name of its section on the benchmark page.
    pub fn section(self) -> &'static str {
        match self {
            Self::Replicated => "replicated",
            Self::Synced => "synced",
            Self::Unsynced => "unsynced",
        }
    }
}

/// A lock service with its settings and its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    /// Three nodes.
    Ticketing,
    /// Three nodes.
    Zookeeper,
    /// Three nodes.
    Etcd,
    /// Three nodes behind `ticketing gateway`.
    TicketingHttp,
    /// Three nodes through the leader's HTTP gateway.
    EtcdHttp,
    /// One node.
    TicketingSingle,
    /// One server with `appendfsync always`.
    RedisFsync,
    /// The same, with clients that retry every 100 ms.
    RedisFsyncSlowRetry,
    /// One node with `memory` durability.
    TicketingMemory,
    /// One server with its default persistence.
    Redis,
    /// The same, with clients that retry every 100 ms.
    RedisSlowRetry,
    /// One server's advisory locks.
    Postgres,
}

impl System {
    /// In the order of measurement.
    pub const ALL: [Self; 12] = [
        Self::Ticketing,
        Self::Zookeeper,
        Self::Etcd,
        Self::TicketingHttp,
        Self::EtcdHttp,
        Self::TicketingSingle,
        Self::RedisFsync,
        Self::RedisFsyncSlowRetry,
        Self::TicketingMemory,
        Self::Redis,
        Self::RedisSlowRetry,
        Self::Postgres,
    ];
    /// Every value of [`Self::server`].
    pub const SERVERS: [Self; 8] = [
        Self::Ticketing,
        Self::Zookeeper,
        Self::Etcd,
        Self::TicketingSingle,
        Self::RedisFsync,
        Self::TicketingMemory,
        Self::Redis,
        Self::Postgres,
    ];
    pub const CLUSTERS: [Self; 3] = [Self::Ticketing, Self::Zookeeper, Self::Etcd];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ticketing => "Ticketing, 3 nodes",
            Self::Etcd => "etcd",
            Self::Zookeeper => "ZooKeeper",
            Self::TicketingHttp => "Ticketing, HTTP",
            Self::EtcdHttp => "etcd, HTTP",
            Self::TicketingSingle => "Ticketing, 1 node",
            Self::TicketingMemory => "Ticketing, memory",
            Self::Redis => "Redis",
            Self::RedisSlowRetry => "Redis, slow retry",
            Self::RedisFsync => "Redis, fsync",
            Self::RedisFsyncSlowRetry => "Redis, fsync, slow retry",
            Self::Postgres => "PostgreSQL",
        }
    }

    /// The system that has the same servers and the usual client.
    pub fn server(self) -> Self {
        match self {
            Self::TicketingHttp => Self::Ticketing,
            Self::EtcdHttp => Self::Etcd,
            Self::RedisSlowRetry => Self::Redis,
            Self::RedisFsyncSlowRetry => Self::RedisFsync,
            _ => self,
        }
    }

    pub fn group(self) -> Group {
        match self.server() {
            server if Self::CLUSTERS.contains(&server) => Group::Replicated,
            Self::TicketingSingle | Self::RedisFsync => Group::Synced,
            _ => Group::Unsynced,
        }
    }

    pub fn is_cluster(self) -> bool {
        self.group() == Group::Replicated
    }

    pub fn is_ticketing(self) -> bool {
        self.counterpart() == self
    }

    pub fn runs(self, load: Load) -> bool {
        match self {
            Self::Ticketing | Self::Etcd | Self::Zookeeper => true,
            Self::TicketingHttp => matches!(load, Load::Lone | Load::Contended),
            Self::EtcdHttp => load == Load::Contended,
            // A slow retry pays only when there are many waiters.
            Self::RedisSlowRetry | Self::RedisFsyncSlowRetry => {
                matches!(load, Load::HotKey | Load::HeldKey)
            }
            _ => load != Load::Skewed,
        }
    }

    /// Ticketing in this system's group, with the same kind of protocol.
    pub fn counterpart(self) -> Self {
        match (self, self.group()) {
            (Self::TicketingHttp | Self::EtcdHttp, _) => Self::TicketingHttp,
            (_, Group::Replicated) => Self::Ticketing,
            (_, Group::Synced) => Self::TicketingSingle,
            (_, Group::Unsynced) => Self::TicketingMemory,
        }
    }
}
