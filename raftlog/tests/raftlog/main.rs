//! Integration tests of the `ticketing-raftlog` public API.

mod common;
mod crashes;
mod datadir;
mod snapshots;
mod versions;
