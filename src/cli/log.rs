//! `ticketing log`

use std::borrow::Cow;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use ticketing_core::fencing::{Noop, TokenOffsets};
use ticketing_core::locks::{Attempt, Command as LockCommand, MaxHolders, Shape, held_locks};
use ticketing_diagnostics::time::rfc3339_millis;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{BootId, LogReader, LogReport, NodeId, RecordKind, RecordRef, Verdict};

use super::Failure;

/// Inspect the log of a stopped or running node.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    Verify(VerifyArgs),
    Dump(DumpArgs),
}

/// Check the log for damage, using the same rules as startup recovery.
#[derive(Debug, clap::Args)]
pub(super) struct VerifyArgs {
    /// The data directory.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Print the locks in the snapshot and the entries in the log.
#[derive(Debug, clap::Args)]
pub(super) struct DumpArgs {
    /// The data directory.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Start at this log index [default: the newest snapshot, then the entries after it].
    #[arg(long, value_name = "I")]
    from: Option<u64>,
    /// Show only this key.
    #[arg(long, value_name = "K")]
    key: Option<String>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Verify(args) => verify(args),
        Command::Dump(args) => dump(args),
    }
}

fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    let (reader, report) = open(&args.dir)?;
    let (verdict, at) = match &report.verdict {
        Verdict::Clean => ("clean", None),
        Verdict::TornTail { at, reason } => ("torn tail", Some((*at, *reason))),
        Verdict::Corrupt { at, reason } => ("corrupt", Some((*at, *reason))),
    };
    let location = at.map(|(at, reason)| (reader.path_of(at), at.offset(), reason));
    if args.json {
        let location = location.as_ref().map(
            |(file, offset, reason)| json!({ "file": file.display().to_string(), "offset": offset, "reason": reason }),
        );
        outln!(
            "{}",
            json!({
                "verdict": verdict,
                "at": location,
                "segments": report.segments,
                "batches": report.batches,
                "entries": report.entries,
                "first_index": report.first_index.0,
                "last_index": report.last_index.0,
                "last_term": report.last_term.0,
                "clean_stop": report.clean_stop,
                "snapshot": report.snapshot.map(|snapshot| json!({
                    "index": snapshot.index.0,
                    "term": snapshot.term.0,
                    "locks": report.snapshot_items,
                })),
                "damaged_snapshot": report.damaged_snapshot,
            })
        );
    } else {
        outln!(
            "{verdict}: {} entries in {} batches in {} segments, indexes {} to {}, last term {}{}",
            report.entries,
            report.batches,
            report.segments,
            report.first_index,
            report.last_index,
            report.last_term,
            if report.clean_stop {
                ", stopped cleanly"
            } else {
                ""
            }
        );
        if let Some(snapshot) = &report.snapshot {
            outln!(
                "snapshot up to index {}, term {}: {} locks held",
                snapshot.index,
                snapshot.term,
                report.snapshot_items
            );
        }
        if let Some(damaged) = &report.damaged_snapshot {
            outln!("a newer snapshot is damaged but not needed for recovery: {damaged}");
        }
        if let Some((file, offset, reason)) = &location {
            outln!("{} at offset {offset}: {reason}", file.display());
        }
    }
    match report.verdict {
        Verdict::Corrupt { .. } => Err(Failure::failed(
            "acknowledged data is damaged; keep the data directory for inspection and replace \
             this node",
        )),
        Verdict::Clean | Verdict::TornTail { .. } => Ok(()),
    }
}

fn dump(args: &DumpArgs) -> Result<(), Failure> {
    let (reader, report) = open(&args.dir)?;
    let offsets = token_offsets(&reader, &report)?;
    let from = match (args.from, report.snapshot) {
        (Some(from), _) => from,
        (None, None) => 0,
        (None, Some(covered)) => {
            show_snapshot(args, &reader)?;
            covered.index.next().0
        }
    };
    reader
        .for_each(&report, |_, batch| {
            for (_, record) in batch.records() {
                if record.index.0 >= from {
                    let token = offsets
                        .get(record.term)
                        .map(|offset| record.index.0 + offset);
                    show(args, &record, token, batch.written_unix_ms());
                }
            }
        })
        .map_err(Failure::failed)
}

/// Finds the token offset of each term in the log files. Only entries that precede an installed
/// snapshot can be left without one.
fn token_offsets(reader: &LogReader, report: &LogReport) -> Result<TokenOffsets, Failure> {
    let mut offsets = TokenOffsets::default();
    if let Some(snapshot) = reader.snapshot().map_err(Failure::failed)? {
        offsets.add_snapshot(&snapshot);
    }
    // A control record, too, has the term of the entry that then ends the log.
    let mut last_term = None;
    reader
        .for_each(report, |_, batch| {
            for (_, record) in batch.records() {
                if let (Some(term), Some(noop)) = (last_term, Noop::of(&record))
                    && offsets.get(term).is_none()
                {
                    offsets.insert(term, noop.previous_offset);
                }
                offsets.add_record(&record);
                last_term = Some(record.term);
            }
        })
        .map_err(Failure::failed)?;
    Ok(offsets)
}

/// Prints every lock in the newest snapshot.
fn show_snapshot(args: &DumpArgs, reader: &LogReader) -> Result<(), Failure> {
    let Some(mut snapshot) = reader.snapshot().map_err(Failure::failed)? else {
        return Ok(());
    };
    let meta = snapshot.meta();
    if args.key.is_none() {
        let token = meta.index.0 + snapshot.token_offset();
        let locks = &[("locks", json!(snapshot.items())), ("token", json!(token))];
        print_line(
            args,
            meta.index.0,
            meta.term.0,
            "snapshot",
            &[],
            locks,
            None,
        );
    }
    let mut body = Vec::new();
    while let Some(_locks) = snapshot.next_chunk(&mut body).map_err(Failure::failed)? {
        for lock in held_locks(&body) {
            let lock = lock.map_err(|error| {
                Failure::failed(format!("{}: {error}", snapshot.path().display()))
            })?;
            let (what, keys) = match lock.shape {
                Shape::Set(keys) => ("held-set", names(keys.iter())),
                Shape::Lock | Shape::SetMember => ("held", names([lock.key])),
            };
            if is_wanted(args, &keys) {
                let token = &details(("token", lock.token), lock.attempt, &[lock.max_holders]);
                print_line(args, meta.index.0, meta.term.0, what, &keys, token, None);
            }
        }
    }
    Ok(())
}

fn open(dir: &Path) -> Result<(LogReader, LogReport), Failure> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .ok()
        .and_then(|text| BootId::parse(&text))
        .ok_or_else(|| Failure::failed("/proc/sys/kernel/random/boot_id cannot be read"))?;
    let reader = LogReader::open(&Fs::os(), dir).map_err(Failure::failed)?;
    let report = reader.verify(boot_id).map_err(Failure::failed)?;
    Ok((reader, report))
}

fn show(args: &DumpArgs, record: &RecordRef<'_>, token: Option<u64>, written_unix_ms: Option<u64>) {
    let at = written_unix_ms.map(time);
    let (index, term) = (record.index.0, record.term.0);
    let command = match record.kind {
        RecordKind::Command => LockCommand::decode(record.payload),
        RecordKind::Config => {
            if args.key.is_none() {
                match record.config() {
                    Some(entry) => print_config(args, index, term, &entry.config, at.as_deref()),
                    None => print_line(args, index, term, "unreadable", &[], &[], at),
                }
            }
            return;
        }
        other => {
            if args.key.is_none() {
                let what = format!("{other:?}").to_lowercase();
                print_line(args, index, term, &what, &[], &[], at);
            }
            return;
        }
    };
    let Ok(command) = command else {
        print_line(args, index, term, "unreadable", &[], &[], at);
        return;
    };
    let keys = match command.keys() {
        Some(keys) => names(keys.iter()),
        None => names([command.key()]),
    };
    if !is_wanted(args, &keys) {
        return;
    }
    let (what, detail) = match command {
        LockCommand::Grant { lease_ms, .. } => ("grant", ("lease_ms", u64::from(lease_ms))),
        LockCommand::Release { token, .. } => ("release", ("token", token)),
        LockCommand::Expire { token, .. } => ("expire", ("token", token)),
        LockCommand::GrantSet { lease_ms, .. } => ("grant-set", ("lease_ms", u64::from(lease_ms))),
        LockCommand::ReleaseSet { token, .. } => ("release-set", ("token", token)),
        LockCommand::ExpireSet { token, .. } => ("expire-set", ("token", token)),
    };
    let mut details = details(detail, command.attempt(), command.modes());
    if let (LockCommand::Grant { .. } | LockCommand::GrantSet { .. }, Some(token)) =
        (command, token)
    {
        details.insert(1, ("token", json!(token)));
    }
    print_line(args, index, term, what, &keys, &details, at);
}

/// A line's named values: one number, then the modes and the owner, if any.
fn details(
    (name, value): (&'static str, u64),
    attempt: Option<Attempt>,
    modes: &[MaxHolders],
) -> Vec<(&'static str, serde_json::Value)> {
    let mut details = vec![(name, json!(value))];
    details.extend(mode_names(modes).map(|names| ("mode", json!(names))));
    if let Some(Attempt { owner, number }) = attempt {
        details.extend([
            ("owner", json!(owner.to_string())),
            ("attempt", json!(number)),
        ]);
    }
    details
}

/// The mode of each key, separated by commas. `None` if all are exclusive.
fn mode_names(modes: &[MaxHolders]) -> Option<String> {
    let is_shared = modes.iter().any(|mode| !mode.is_exclusive());
    is_shared.then(|| Vec::from_iter(modes.iter().map(ToString::to_string)).join(","))
}

/// Formats a timestamp as RFC 3339 with milliseconds.
fn time(unix_ms: u64) -> String {
    rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
}

fn names<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Vec<Cow<'a, str>> {
    keys.into_iter().map(String::from_utf8_lossy).collect()
}

fn is_wanted(args: &DumpArgs, keys: &[Cow<'_, str>]) -> bool {
    let wanted = args.key.as_deref();
    wanted.is_none_or(|wanted| keys.iter().any(|key| key == wanted))
}

fn print_config(args: &DumpArgs, index: u64, term: u64, config: &Config, at: Option<&str>) {
    outln!("{}", config_line(args.json, index, term, config, at));
}

fn config_line(as_json: bool, index: u64, term: u64, config: &Config, at: Option<&str>) -> String {
    let ids = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>();
    let (voters, learners) = (ids(config.voters()), ids(config.learners()));
    let replacing = config
        .replacement()
        .map(|replacement| (replacement.slot.0, replacement.new.to_string()));
    if as_json {
        let replacing = replacing.map(|(slot, by)| json!({ "slot": slot, "by": by }));
        let mut line = json!({
            "index": index,
            "term": term,
            "command": "config",
            "voters": voters,
            "learners": learners,
            "replacing": replacing,
        });
        if let Some(at) = at {
            line["at"] = json!(at);
        }
        return line.to_string();
    }
    let mut line = format!("{index} term={term} config voters={}", voters.join(","));
    if let Some((slot, by)) = replacing {
        line += &format!(" replacing={slot}:{by}");
    }
    if !learners.is_empty() {
        line += &format!(" learners={}", learners.join(","));
    }
    if let Some(at) = at {
        line += &format!(" at={at}");
    }
    line
}

fn print_line(
    args: &DumpArgs,
    index: u64,
    term: u64,
    what: &str,
    keys: &[Cow<'_, str>],
    details: &[(&str, serde_json::Value)],
    at: Option<String>,
) {
    if args.json {
        let mut line = json!({ "index": index, "term": term, "command": what });
        match keys {
            [] => {}
            [key] => line["key"] = json!(key),
            keys => line["keys"] = json!(keys),
        }
        for (name, value) in details {
            line[name] = json!(value);
        }
        if let Some(at) = at {
            line["at"] = json!(at);
        }
        outln!("{line}");
    } else {
        // Keys cannot contain spaces, so a space is a safe separator.
        let key: String = keys.iter().map(|key| format!(" {key}")).collect();
        let detail: String = details
            .iter()
            .map(|(name, value)| match value.as_str() {
                Some(text) => format!(" {name}={text}"),
                None => format!(" {name}={value}"),
            })
            .collect();
        let at = at.map_or(String::new(), |at| format!(" at={at}"));
        outln!("{index} term={term} {what}{key}{detail}{at}");
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::raft::{Replacement, Slot};

    use super::*;

    #[test]
    fn formats_config_as_text_and_json() {
        let id = |n| NodeId([n; 16]);
        let hex = |n: u8| format!("{n:02x}").repeat(16);
        let voters = [id(1), id(2), id(3)];
        let rest = Config::new(&voters, &[]).expect("valid");
        let [one, two, three] = [1, 2, 3].map(hex);
        assert_eq!(
            config_line(false, 70, 3, &rest, None),
            format!("70 term=3 config voters={one},{two},{three}")
        );
        let (slot, new) = (Slot(1), id(0x44));
        let joint = Config::joint(&voters, Some(Replacement { slot, new }), &[id(0x55)]);
        let joint = joint.expect("valid");
        let (four, five) = (hex(0x44), hex(0x55));
        assert_eq!(
            config_line(false, 71, 3, &joint, Some(&time(1_800_000_000_123))),
            format!(
                "71 term=3 config voters={one},{two},{three} replacing=1:{four} learners={five} at=2027-01-15T08:00:00.123Z"
            )
        );
        let line: serde_json::Value =
            serde_json::from_str(&config_line(true, 71, 3, &joint, None)).expect("JSON");
        assert_eq!(
            line,
            json!({
                "index": 71,
                "term": 3,
                "command": "config",
                "voters": [one, two, three],
                "learners": [five],
                "replacing": { "slot": 1, "by": four },
            })
        );
    }
}
