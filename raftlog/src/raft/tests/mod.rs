//! Tests of the Raft core, alone and on an in-memory network.

mod backoff;
mod basics;
mod bounds;
mod invalid_messages;
mod network;
mod random;
mod scenarios;
mod single;
mod slow_disk;
mod snapshot_transfer;
mod snapshots;
mod steps;
