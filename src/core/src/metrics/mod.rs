//! Counters and cluster state that the executors publish and the admin server reads.

pub mod cluster_view;
pub mod counters;
pub mod health;
