//! The subcommands other than `serve`.

mod admin;
mod lock;
mod log_dump;
