//! Integration tests that run the `ticketing` binary.

mod addresses;
mod catch_up;
mod cli;
mod client_failures;
mod clocks;
mod diagnostics;
mod discovery;
mod durability;
mod fixtures;
mod gateway;
mod health;
mod history;
mod learners;
mod lost_state;
mod metrics;
mod offline_log;
mod protocol;
mod regrants;
mod resources;
mod sandbox;
mod security;
mod shutdown;
mod startup;
mod successors;
mod timeouts;
mod torn_tails;
