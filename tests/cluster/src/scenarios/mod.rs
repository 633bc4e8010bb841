//! Each scenario prints its measurements and fails on a violation or an exceeded bound.

pub mod alerts;
pub mod chaos;
pub mod disk_full;
pub mod divergence;
pub mod failover;
pub mod host_names;
pub mod identity;
pub mod large_snapshot;
pub mod latency;
pub mod lease_expiry;
pub mod network_delay;
pub mod overload;
pub mod peer_port;
pub mod rotation;
pub mod slow_cluster;
pub mod slow_reads;
pub mod upgrade;
