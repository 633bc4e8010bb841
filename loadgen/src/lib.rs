//! Load for Ticketing: a scenario is run, and what is answered is checked against what the service promises while it
//! happens.
//!
//! [`run`] connects, lets one of the loads in [`load`] go on for its time and watches. Each acquire goes to the
//! [`referee`], who judges at that moment, and to the [`tally`], which counts; neither grows with the run. A [`report`]
//! is made of both, as JSON, a table and a page ([`html`]). [`merge`] puts those of several processes together.

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]

pub mod args;
pub mod chaos;
pub mod checker;
pub mod clock;
pub mod connect;
pub mod history;
pub mod html;
pub mod live;
pub mod load;
pub mod local;
pub mod merge;
pub mod plot;
pub mod referee;
pub mod report;
pub mod run;
pub mod sale;
pub mod signals;
pub mod tally;
pub mod times;
pub mod violation;
