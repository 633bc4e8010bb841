//! What `ticketing` and `loadgen` read from the command line and the environment, and how they
//! write to the terminal or the journal.

pub mod args;
pub mod overrides;
pub mod redact;
mod stderr;
pub mod time;
pub mod version;

pub use stderr::*;

/// `user@host`, for the audit log and the deployment's records.
#[must_use]
pub fn operator() -> String {
    let account = ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|name| !name.is_empty()));
    let machine = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    format!("{}@{machine}", account.as_deref().unwrap_or("unknown"))
}
