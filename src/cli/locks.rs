//! `ticketing locks` and `ticketing force-release`

use clap::builder::NonEmptyStringValueParser;
use ticketing_console::args::values::number;
use ticketing_console::escape;
use ticketing_core::channels::inspect::{ClientStatus, LockStatus};
use ticketing_node::admin::CommandBody;
use ticketing_node::limits::LOCKS_LISTED_MAX;

use super::Failure;
use super::admin::{Nodes, execute, leader_or_any};
use super::output::Format;
use crate::table;
use crate::table::Column::{Left, Right};

/// List held locks with their holders, leases and waiters, longest wait queue first.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    nodes: Nodes,
    /// Show only this key, and name its first holders and waiters.
    #[arg(long, value_name = "K", conflicts_with = "top")]
    key: Option<String>,
    /// Show only the keys that start with this text.
    #[arg(long, value_name = "P", conflicts_with = "key")]
    prefix: Option<String>,
    /// Maximum number of locks to show.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = number(1..=LOCKS_LISTED_MAX))]
    top: usize,
    #[command(flatten)]
    format: Format,
}

/// Release a lock on behalf of its holder, or all locks of a credential or prefix.
///
/// The next waiter is granted the lock. The old holder is not notified, so only the fencing token
/// stops its writes.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("wanted").args(["key", "credential", "prefix"]).required(true).multiple(true))]
pub(super) struct ForceRelease {
    /// The key, or the first key of a key set.
    #[arg(value_name = "KEY", requires = "token", conflicts_with_all = ["credential", "prefix"])]
    key: Option<String>,
    #[command(flatten)]
    nodes: Nodes,
    /// The fencing token shown by `ticketing locks`; no other grant is released.
    #[arg(long, value_name = "T", value_parser = number(1..=u64::MAX), conflicts_with_all = ["credential", "prefix"])]
    token: Option<u64>,
    /// Release the locks of this credential. Revoke it first, or its clients can take new ones.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    credential: Option<String>,
    /// Release the keys that start with this text, and the whole of each key set that has one.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let (node, status) = leader_or_any(&args.nodes.endpoints()?)?;
    let top = args.top.to_string();
    let query = match &args.key {
        Some(key) => vec![("key", key.as_str())],
        None => vec![
            ("top", top.as_str()),
            ("prefix", args.prefix.as_deref().unwrap_or("")),
        ],
    };
    let locks: Vec<LockStatus> = node.get("/locks", &query)?;
    if !status.is_leader() {
        ticketing_console::report(format_args!(
            "ticketing: no leader was found; a follower shows holders, but only the \
             leader has wait queues"
        ));
    }
    let output = args.format.open()?;
    output.json(&locks);
    output.text(|| {
        super::write_stdout(table(&locks));
        if let (Some(_), [lock]) = (&args.key, &locks[..]) {
            super::write_stdout(queue(lock));
        }
    });
    Ok(())
}

pub(super) fn force_release(args: &ForceRelease) -> Result<(), Failure> {
    let reason = args.reason.clone();
    if let (Some(key), Some(token)) = (&args.key, args.token) {
        let command = CommandBody::ForceRelease {
            key: key.clone(),
            token,
            reason,
        };
        execute(&args.nodes, &command, |_| true)?;
        outln!("released {key} (token {token})");
        return Ok(());
    }
    let (credential, prefix) = (args.credential.clone(), args.prefix.clone());
    let command = CommandBody::ForceReleaseAll {
        credential,
        prefix,
        reason,
    };
    match execute(&args.nodes, &command, |_| true)?.released {
        0 => outln!("no held lock matches; `ticketing locks` shows the keys and their credentials"),
        1 => outln!("released 1 lock"),
        count => outln!("released {count} locks"),
    }
    Ok(())
}

fn table(locks: &[LockStatus]) -> String {
    if locks.is_empty() {
        return "no lock is held\n".to_owned();
    }
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1e3);
    let row = |lock: &LockStatus| {
        [
            escape(&lock.key),
            lock.state.clone(),
            lock.token.map_or("-".to_owned(), |token| token.to_string()),
            seconds(lock.held_ms),
            seconds(lock.lease_left_ms),
            lock.waiting.to_string(),
            holder(lock),
        ]
    };
    let columns = [
        Left("key"),
        Left("state"),
        Right("token"),
        Right("held"),
        Right("lease left"),
        Right("waiting"),
        Left("holder"),
    ];
    table::render(columns, &Vec::from_iter(locks.iter().map(row)))
}

fn holder(lock: &LockStatus) -> String {
    let name = client(lock.holder.as_ref());
    match lock.mode.as_str() {
        "exclusive" => name,
        mode => format!("{name} ({mode}, {} holding)", lock.holders),
    }
}

fn queue(lock: &LockStatus) -> String {
    let mut text = String::new();
    for (position, it) in (2..).zip(&lock.co_holders) {
        text += &format!(
            "holder {position} of {}: {}, {}, token {}, {:.1} s of its lease left\n",
            lock.holders,
            client(it.holder.as_ref()),
            it.mode,
            it.token.unwrap_or(0),
            it.lease_left_ms as f64 / 1e3
        );
    }
    for (position, waiter) in (1..)
        .zip(&lock.waiters)
        .filter(|(_, waiter)| waiter.is_some())
    {
        text += &format!(
            "waiter {position} of {}: {}\n",
            lock.waiting,
            client(waiter.as_ref())
        );
    }
    text
}

fn client(client: Option<&ClientStatus>) -> String {
    let Some(client) = client else {
        return "-".to_owned();
    };
    let mut text = client.name.as_ref().unwrap_or(&client.id).clone();
    if let Some(address) = &client.address {
        text += &format!(" at {address}");
    }
    if let Some(credential) = &client.credential {
        text = format!("[{credential}] {text}").trim_end().to_owned();
    }
    if client.connected == Some(false) {
        text += " (disconnected)";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_one_row_per_lock() {
        assert_eq!(table(&[]), "no lock is held\n");
        let lock = LockStatus {
            key: "seat/A-12".to_owned(),
            state: "held".to_owned(),
            mode: "exclusive".to_owned(),
            holders: 1,
            co_holders: Vec::new(),
            token: Some(1_883_323_119_960_065),
            held_ms: 1_250,
            lease_ms: 30_000,
            lease_left_ms: 28_750,
            waiting: 3,
            holder: None,
            waiters: Vec::new(),
        };
        assert_eq!(
            table(&[lock]),
            "key        state             token   held  lease left  waiting  holder\n\
             seat/A-12  held   1883323119960065  1.2 s      28.8 s        3  -\n"
        );
    }
}
