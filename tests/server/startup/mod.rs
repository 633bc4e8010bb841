//! Startup failures and their exit codes and messages.

mod arguments;
mod check_config;
mod files;
mod machine_check;
mod ports;
mod preflight;
