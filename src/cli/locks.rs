//! `ticketing locks` and `ticketing force-release`

use std::time::Duration;

use super::Failure;
use super::admin::Nodes;
use super::member::{leads, say};
use crate::admin::OrderBody;
use crate::channels::inspect::LockStatus;

/// How long to go on asking until a lock is taken back.
const WITHIN: Duration = Duration::from_secs(10);

/// Shows who holds which key, for how long still, and how many stand in line; the longest lines first.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    nodes: Nodes,
    /// Only this key.
    #[arg(long, value_name = "K", conflicts_with = "top")]
    key: Option<String>,
    /// How many.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=crate::limits::LOCKS_SHOWN_MOST as i64))]
    top: u32,
    /// For programs.
    #[arg(long)]
    json: bool,
}

/// Takes a key back from whoever holds it under that token, and hands it on. The holder is not told: only the
/// fencing token keeps it from writing.
#[derive(Debug, clap::Args)]
pub(super) struct ForceRelease {
    /// The key; of a set its first.
    #[arg(value_name = "KEY")]
    key: String,
    #[command(flatten)]
    nodes: Nodes,
    /// The fencing token that is to end, as `ticketing locks` shows it; no other grant is touched.
    #[arg(long, value_name = "T")]
    token: u64,
    /// Why, for the record in the node's data folder.
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let admins = args.nodes.find()?;
    let mut failure = None;
    let mut best = None;
    for (address, status) in admins.statuses() {
        match status {
            Ok(status) => {
                let leads = leads(&status);
                if leads || best.is_none() {
                    best = Some((address, leads));
                }
            }
            Err(error) => failure = Some(error),
        }
    }
    let Some((address, leads)) = best else {
        return Err(failure.unwrap_or_else(|| Failure::failed("no address was given")));
    };
    let top = args.top.to_string();
    let query = match &args.key {
        Some(key) => [("key", key.as_str())],
        None => [("top", top.as_str())],
    };
    let locks = admins.locks(address, &query)?;
    if !leads {
        ticketing_diagnostics::report(format_args!(
            "ticketing: the node at {address} does not lead: it knows who holds what, but lines are kept by the \
             leader"
        ));
    }
    if args.json {
        println!(
            "{}",
            serde_json::to_string_pretty(&locks).map_err(Failure::failed)?
        );
    } else {
        print!("{}", table(&locks));
    }
    Ok(())
}

pub(super) fn force_release(args: &ForceRelease) -> Result<(), Failure> {
    let order = OrderBody::ForceRelease {
        key: args.key.clone(),
        token: args.token,
        reason: args.reason.clone(),
    };
    args.nodes.find()?.order(&order, WITHIN, say())?;
    println!(
        "{} is taken back from the holder of token {}",
        args.key, args.token
    );
    Ok(())
}

fn table(locks: &[LockStatus]) -> String {
    if locks.is_empty() {
        return "no lock is held\n".to_owned();
    }
    let width = locks.iter().map(|lock| lock.key.chars().count()).max();
    let width = width.unwrap_or(0).max("key".len());
    let mut text = format!(
        "{:<width$}  {:<9}  {:>17}  {:>9}  {:>10}  {:>7}\n",
        "key", "state", "token", "held", "lease left", "waiting"
    );
    for lock in locks {
        let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1e3);
        let token = lock.token.map_or("-".to_owned(), |token| token.to_string());
        text += &format!(
            "{:<width$}  {:<9}  {token:>17}  {:>9}  {:>10}  {:>7}\n",
            lock.key,
            lock.state,
            seconds(lock.held_ms),
            seconds(lock.lease_left_ms),
            lock.waiting
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_a_line() {
        assert_eq!(table(&[]), "no lock is held\n");
        let lock = LockStatus {
            key: "seat/A-12".to_owned(),
            state: "held".to_owned(),
            token: Some(1_883_323_119_960_065),
            held_ms: 1_250,
            lease_ms: 30_000,
            lease_left_ms: 28_750,
            waiting: 3,
        };
        assert_eq!(
            table(&[lock]),
            "key        state                  token       held  lease left  waiting\n\
             seat/A-12  held        1883323119960065      1.2 s      28.8 s        3\n"
        );
    }
}
