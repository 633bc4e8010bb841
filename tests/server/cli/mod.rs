//! The subcommands other than `serve`.

mod admin;
mod cluster;
mod lock;
mod lock_descendants;
mod lock_lost;
mod log_dump;
mod room;
mod usage;
