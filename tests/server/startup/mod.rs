//! Startup failures and their exit codes and messages.

mod arguments;
mod files;
mod ports;
mod preflight;
