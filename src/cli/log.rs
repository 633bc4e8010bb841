//! `ticketing log`

mod rooms;

use std::borrow::Cow;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use ticketing_console::args::values::number;
use ticketing_console::args::{STDOUT, json_flag};
use ticketing_console::time::rfc3339_millis;
use ticketing_core::fencing::{Noop, TokenOffsets};
use ticketing_core::locks::{Attempt, Command as LockCommand, MaxHolders, Shape, held_locks};
use ticketing_core::rooms::{RoomCommand, commands_in_chunk};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{
    BootId, LogReader, LogReport, Mode, NodeId, RecordKind, RecordRef, Verdict,
};

use super::Failure;
use super::output::Output;

const UNREADABLE: &str = "unreadable";

/// Inspect the log of a stopped or running node.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Check the log for damage, using the same rules as startup recovery.
    #[command(override_usage = "ticketing log verify [OPTIONS] <DIR>")]
    Verify(Log),
    Dump(DumpArgs),
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("json", |arg| json_flag(arg).value_parser(clap::value_parser!(PathBuf))))]
pub(super) struct Log {
    /// The data directory.
    #[arg(value_name = "DIR", required_unless_present = "json")]
    dir: Option<PathBuf>,
    #[arg(long)]
    json: Option<PathBuf>,
}

/// Print the locks in the snapshot and the entries in the log, one per line.
#[derive(Debug, clap::Args)]
#[command(override_usage = "ticketing log dump [OPTIONS] <DIR>")]
pub(super) struct DumpArgs {
    #[command(flatten)]
    log: Log,
    /// Start at this log index [default: the newest snapshot, then the entries after it].
    #[arg(long, value_name = "I", value_parser = number(0..=u64::MAX))]
    from: Option<u64>,
    /// Show only this key.
    #[arg(long, value_name = "K")]
    key: Option<String>,
}

pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Verify(args) => verify(args),
        Command::Dump(args) => dump(args),
    }
}

fn verify(log: &Log) -> Result<(), Failure> {
    let (reader, report, output) = log.open()?;
    let (verdict, at) = match &report.verdict {
        Verdict::Clean => ("clean", None),
        Verdict::TornTail { at, reason } => ("torn tail", Some((*at, *reason))),
        Verdict::Corrupt { at, reason } => ("corrupt", Some((*at, *reason))),
    };
    let location = at.map(|(at, reason)| (reader.path_of(at), at.offset(), reason));
    output.json_line(|| {
        let location = location.as_ref().map(
            |(file, offset, reason)| json!({ "file": file.display().to_string(), "offset": offset, "reason": reason }),
        );
        json!({
                "verdict": verdict,
                "at": location,
                "may_lack_writes": report.may_lack_writes,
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
    });
    output.text(|| {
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
        if report.may_lack_writes {
            let remedy = match reader.identity().mode {
                Mode::Single => "the node grants no lock until their leases have ended",
                Mode::Cluster => "the node needs its peers' copies",
            };
            outln!("warning: a crash may have cost this log acknowledged writes; {remedy}");
        }
    });
    match report.verdict {
        Verdict::Corrupt { .. } => Err(Failure::failed(
            "acknowledged data is damaged; keep the data directory for inspection and replace \
             this node",
        )),
        Verdict::Clean | Verdict::TornTail { .. } => Ok(()),
    }
}

fn dump(args: &DumpArgs) -> Result<(), Failure> {
    let (reader, report, output) = args.log.open()?;
    let key = args.key.as_deref();
    let printer = Printer { output, key };
    let offsets = token_offsets(&reader, &report)?;
    let from = match (args.from, report.snapshot) {
        (Some(from), _) => from,
        (None, None) => 0,
        (None, Some(covered)) => {
            show_snapshot(&printer, &reader)?;
            covered.index.next().0
        }
    };
    reader
        .for_each(&report, |_, batch| {
            for record in batch.records() {
                if record.index.0 >= from {
                    let token = offsets
                        .get(record.term)
                        .map(|offset| record.index.0 + offset);
                    let mut line = Line::of(&record, token);
                    line.details
                        .extend(batch.written_unix_ms().map(|ms| ("at", json!(time(ms)))));
                    printer.print(&line);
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
            for record in batch.records() {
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

/// Prints every lock and room in the newest snapshot.
fn show_snapshot(printer: &Printer<'_>, reader: &LogReader) -> Result<(), Failure> {
    let Some(mut snapshot) = reader.snapshot().map_err(Failure::failed)? else {
        return Ok(());
    };
    let (index, term) = (snapshot.meta().index.0, snapshot.meta().term.0);
    let token = index + snapshot.token_offset();
    printer.print(&Line {
        details: vec![("locks", json!(snapshot.items())), ("token", json!(token))],
        ..Line::new(index, term, "snapshot")
    });
    let mut body = Vec::new();
    while let Some(_locks) = snapshot.next_chunk(&mut body).map_err(Failure::failed)? {
        if let Some(commands) = commands_in_chunk(&body) {
            for command in commands {
                let command = command.map_err(|error| Failure::at(snapshot.path(), error))?;
                printer.print(&rooms::line(index, term, command));
            }
            continue;
        }
        for lock in held_locks(&body) {
            let lock = lock.map_err(|error| Failure::at(snapshot.path(), error))?;
            let (command, keys) = match lock.shape {
                Shape::Set(keys, _) => ("held-set", names(keys.iter())),
                Shape::Lock | Shape::SetMember => ("held", names([lock.key])),
            };
            printer.print(&Line {
                keys,
                details: details(("token", lock.token), lock.attempt, &[lock.max_holders]),
                ..Line::new(index, term, command)
            });
        }
    }
    Ok(())
}

impl Log {
    fn open(&self) -> Result<(LogReader, LogReport, Output), Failure> {
        let stdout = Path::new(STDOUT);
        let (dir, json) = match (self.dir.as_deref(), self.json.as_deref()) {
            (Some(dir), json) => (dir, json),
            // In `--json DIR`, the flag has no value.
            (None, Some(dir)) if dir != stdout => (dir, Some(stdout)),
            (None, _) => return Err(Failure::bad_usage("name the data directory")),
        };
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .ok()
            .and_then(|text| BootId::parse(&text))
            .ok_or_else(|| Failure::failed("/proc/sys/kernel/random/boot_id cannot be read"))?;
        let reader = LogReader::open(&Fs::os(), dir).map_err(Failure::failed)?;
        let report = reader.verify(boot_id).map_err(Failure::failed)?;
        Ok((reader, report, Output::open(json)?))
    }
}

struct Printer<'a> {
    output: Output,
    key: Option<&'a str>,
}

impl Printer<'_> {
    fn print(&self, line: &Line<'_>) {
        let is_wanted = |wanted| line.keys.iter().any(|key| key == wanted);
        // An unreadable entry might concern any key.
        if self.key.is_none_or(is_wanted) || line.command == UNREADABLE {
            self.output.json_line(|| line.json());
            self.output.text(|| outln!("{}", line.text()));
        }
    }
}

/// A log entry, or a lock in a snapshot.
struct Line<'a> {
    index: u64,
    term: u64,
    command: String,
    keys: Vec<Cow<'a, str>>,
    details: Vec<(&'static str, Value)>,
}

impl<'a> Line<'a> {
    fn new(index: u64, term: u64, command: &str) -> Self {
        Self {
            index,
            term,
            command: command.to_owned(),
            keys: Vec::new(),
            details: Vec::new(),
        }
    }

    /// `token` is the fencing token that the record has if it is a grant.
    fn of(record: &RecordRef<'a>, token: Option<u64>) -> Self {
        let line = |command: &str| Self::new(record.index.0, record.term.0, command);
        let command = match record.kind {
            RecordKind::Command => LockCommand::decode(record.payload),
            RecordKind::Config => {
                return record.config().map_or(line(UNREADABLE), |entry| Self {
                    details: config_details(&entry.config),
                    ..line("config")
                });
            }
            other => return line(&format!("{other:?}").to_lowercase()),
        };
        let Ok(command) = command else {
            let command = RoomCommand::decode(record.payload);
            return command.map_or(line(UNREADABLE), |it| {
                rooms::line(record.index.0, record.term.0, it)
            });
        };
        let (name, detail) = match command {
            LockCommand::Grant { lease_ms, .. } => ("grant", ("lease_ms", lease_ms.into())),
            LockCommand::Release { token, .. } => ("release", ("token", token)),
            LockCommand::Expire { token, .. } => ("expire", ("token", token)),
            LockCommand::GrantSet { lease_ms, .. } => ("grant-set", ("lease_ms", lease_ms.into())),
            LockCommand::ReleaseSet { token, .. } => ("release-set", ("token", token)),
            LockCommand::ExpireSet { token, .. } => ("expire-set", ("token", token)),
        };
        let mut details = details(detail, command.attempt(), command.modes());
        if let (LockCommand::Grant { .. } | LockCommand::GrantSet { .. }, Some(token)) =
            (command, token)
        {
            details.insert(1, ("token", json!(token)));
        }
        let keys = match command.keys() {
            Some(keys) => names(keys.iter()),
            None => names([command.key()]),
        };
        Self {
            keys,
            details,
            ..line(name)
        }
    }

    fn json(&self) -> Value {
        let mut line = json!({ "index": self.index, "term": self.term, "command": self.command });
        match &self.keys[..] {
            [] => {}
            [key] => line["key"] = json!(key),
            keys => line["keys"] = json!(keys),
        }
        for (name, value) in &self.details {
            line[name] = value.clone();
        }
        line
    }

    fn text(&self) -> String {
        let mut line = format!("{} term={} {}", self.index, self.term, self.command);
        // Keys cannot contain spaces, so a space is a safe separator.
        line.extend(self.keys.iter().map(|key| format!(" {key}")));
        let details = self.details.iter().map(|(name, it)| (name, plain(it)));
        line.extend(
            details
                .filter(|(_, it)| !it.is_empty())
                .map(|(name, it)| format!(" {name}={it}")),
        );
        line
    }
}

/// A detail's value as text; empty if there is none.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(plain)).join(","),
        Value::Object(replacing) => format!("{}:{}", replacing["slot"], plain(&replacing["by"])),
        _ => value.to_string(),
    }
}

fn config_details(config: &Config) -> Vec<(&'static str, Value)> {
    let ids = |nodes: &[NodeId]| Value::from_iter(nodes.iter().map(NodeId::to_string));
    let replacing = config.replacement();
    let replacing = replacing.map(|it| json!({ "slot": it.slot.0, "by": it.new.to_string() }));
    vec![
        ("voters", ids(config.voters())),
        ("replacing", json!(replacing)),
        ("learners", ids(config.learners())),
    ]
}

/// A line's named values: one number, then the modes and the owner, if any.
fn details(
    (name, value): (&'static str, u64),
    attempt: Option<Attempt>,
    modes: &[MaxHolders],
) -> Vec<(&'static str, Value)> {
    let mut details = vec![(name, json!(value))];
    details.extend(mode_names(modes).map(|names| ("mode", json!(names))));
    if let Some(Attempt { owner, number, .. }) = attempt {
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

#[cfg(test)]
mod tests {
    use ticketing_raftlog::raft::{Replacement, Slot};

    use super::*;

    #[test]
    fn formats_config_as_text_and_json() {
        let id = |n| NodeId([n; 16]);
        let hex = |n: u8| format!("{n:02x}").repeat(16);
        let voters = [id(1), id(2), id(3)];
        let line = |config| Line {
            details: config_details(config),
            ..Line::new(71, 3, "config")
        };
        let rest = Config::new(&voters, &[]).expect("valid");
        let [one, two, three] = [1, 2, 3].map(hex);
        assert_eq!(
            line(&rest).text(),
            format!("71 term=3 config voters={one},{two},{three}")
        );
        let (slot, new) = (Slot(1), id(0x44));
        let joint = Config::joint(&voters, Some(Replacement { slot, new }), &[id(0x55)]);
        let joint = joint.expect("valid");
        let (four, five) = (hex(0x44), hex(0x55));
        assert_eq!(
            line(&joint).text(),
            format!(
                "71 term=3 config voters={one},{two},{three} replacing=1:{four} learners={five}"
            )
        );
        assert_eq!(
            line(&joint).json(),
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

    #[test]
    fn formats_any_time() {
        assert_eq!(time(1_800_000_000_123), "2027-01-15T08:00:00.123Z");
        assert_eq!(time(u64::MAX), "9999-12-31T23:59:59.000Z");
    }
}
