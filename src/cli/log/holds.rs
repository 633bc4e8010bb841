//! `ticketing log dump --holds`: prints one line per grant, showing when the lock was acquired and
//! when it was freed.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::Path;

use serde::Deserialize;
use serde_json::json;
use ticketing_core::channels::admin::AdminResult;
use ticketing_core::fencing::TokenOffsets;
use ticketing_core::locks::{Command, Shape, held_locks};
use ticketing_node::admin::{AUDIT_FILES, CommandBody, Submission};
use ticketing_raftlog::{
    LogReader, LogReport, OpenError, Position, RecordKind, RecordRef, SnapshotReader,
};

use super::ledger::{End, Hold, Ledger, Since, UnixMs};
use super::{DumpArgs, Failure, is_wanted, mode_names, names, open, time, token_offsets};

/// How many times to try opening the log. A try can fail if a running node replaces its snapshot.
const MAX_ATTEMPTS: u32 = 5;

/// Prints one line per grant: first the ended grants, in order of ending, then those still held.
pub(super) fn dump(args: &DumpArgs) -> Result<(), Failure> {
    let (reader, report, snapshot) = open_consistent(&args.dir)?;
    let report = &report;
    let truncations = Truncations::find(&reader, report).map_err(Failure::failed)?;
    let mut replay = Replay {
        args,
        forced: ForcedReleases::read(&args.dir)?,
        offsets: token_offsets(&reader, report)?,
        ledger: Ledger::new(snapshot.is_some()),
        snapshot,
    };
    let mut failed = None;
    reader
        .for_each(report, |_, batch| {
            let dropped_from = truncations.first_dropped(batch.position());
            replay.ledger.at(batch.written_unix_ms());
            for (_, record) in batch.records() {
                if failed.is_none() && dropped_from.is_none_or(|from| record.index.0 < from) {
                    failed = replay.record(&record).err();
                }
            }
        })
        .map_err(Failure::failed)?;
    match failed {
        Some(failure) => Err(failure),
        None => replay.finish(),
    }
}

/// Opens the log and its snapshot, retrying until the two are consistent.
fn open_consistent(dir: &Path) -> Result<(LogReader, LogReport, Option<SnapshotReader>), Failure> {
    for _ in 0..MAX_ATTEMPTS {
        let (reader, report) = open(dir)?;
        let snapshot = reader.snapshot().map_err(Failure::failed)?;
        if snapshot.as_ref().map(SnapshotReader::meta) == report.snapshot {
            return Ok((reader, report, snapshot));
        }
    }
    Err(Failure::failed(
        "the node kept replacing its snapshot while the log was being read; try again",
    ))
}

/// Replays log records into a [`Ledger`].
struct Replay<'a> {
    args: &'a DumpArgs,
    forced: ForcedReleases,
    offsets: TokenOffsets,
    ledger: Ledger,
    /// The snapshot's locks are added to the tracked state once the replay passes its index.
    snapshot: Option<SnapshotReader>,
}

impl Replay<'_> {
    fn record(&mut self, record: &RecordRef<'_>) -> Result<(), Failure> {
        let index = record.index.0;
        match record.kind {
            RecordKind::Reset => {
                let finished = self.ledger.reset();
                self.print(index, &finished);
            }
            RecordKind::Command => {
                let is_past = |snapshot: &SnapshotReader| index > snapshot.meta().index.0;
                if self.snapshot.as_ref().is_some_and(is_past) {
                    self.apply_snapshot()?;
                }
                let command = Command::decode(record.payload)
                    .map_err(|error| Failure::failed(format!("entry {index}: {error}")))?;
                let is_wanted = match command.keys() {
                    _ if self.args.key.is_none() => true,
                    Some(keys) => is_wanted(self.args, &names(keys.iter())),
                    None => is_wanted(self.args, &names([command.key()])),
                };
                if is_wanted && let Some(offset) = self.offsets.get(record.term) {
                    let finished = self.ledger.apply(index + offset, command);
                    self.print(index, &finished);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Reconciles the ledger with the locks in the snapshot.
    fn apply_snapshot(&mut self) -> Result<(), Failure> {
        let Some(mut snapshot) = self.snapshot.take() else {
            return Ok(());
        };
        let index = snapshot.meta().index.0;
        let mut body = Vec::new();
        while let Some(_locks) = snapshot.next_chunk(&mut body).map_err(Failure::failed)? {
            for lock in held_locks(&body) {
                let lock = lock.map_err(|error| {
                    Failure::failed(format!("{}: {error}", snapshot.path().display()))
                })?;
                let keys: Vec<&[u8]> = match lock.shape {
                    Shape::Set(keys) => keys.iter().collect(),
                    Shape::Lock | Shape::SetMember => vec![lock.key],
                };
                if is_wanted(self.args, &names(keys.iter().copied())) {
                    // The records of its members carry the modes of a key set.
                    let mode = (keys.len() == 1).then_some(lock.max_holders);
                    for key in keys {
                        self.ledger.snapshot(key, lock.token, lock.lease_ms, mode);
                    }
                }
            }
        }
        let finished = self.ledger.snapshot_ends();
        self.print(index, &finished);
        Ok(())
    }

    fn finish(mut self) -> Result<(), Failure> {
        self.apply_snapshot()?;
        for hold in std::mem::take(&mut self.ledger).finish() {
            outln!("{}", line(self.args.json, &hold, None));
        }
        Ok(())
    }

    /// Prints the grants that the log entry at `index` ended.
    fn print(&self, index: u64, finished: &[Hold]) {
        if self.args.from.is_some_and(|from| index < from) {
            return;
        }
        for hold in finished {
            let command = self.forced.0.get(&hold.token);
            outln!("{}", line(self.args.json, hold, command));
        }
    }
}

/// The log's truncation records. Truncated entries never committed, so the replay skips them.
struct Truncations(Vec<(Position, u64)>);

impl Truncations {
    fn find(reader: &LogReader, report: &LogReport) -> Result<Self, OpenError> {
        let mut found = Vec::new();
        reader.for_each(report, |_, batch| {
            for (_, record) in batch.records() {
                if record.kind == RecordKind::Truncate {
                    found.push((batch.position(), record.index.0));
                }
            }
        })?;
        Ok(Self::of(found))
    }

    /// Builds the lookup table from one (log position, first dropped index) pair per truncation.
    fn of(mut found: Vec<(Position, u64)>) -> Self {
        // Replace each index with the minimum over this and all later truncations, so that
        // `first_dropped` needs only one lookup.
        let mut lowest = u64::MAX;
        for (_, index) in found.iter_mut().rev() {
            lowest = lowest.min(*index);
            *index = lowest;
        }
        Self(found)
    }

    /// The lowest index dropped by any truncation written after the batch at `position`.
    fn first_dropped(&self, position: Position) -> Option<u64> {
        let next = self.0.partition_point(|(at, _)| *at <= position);
        self.0.get(next).map(|(_, index)| *index)
    }
}

/// A forced release from the audit log.
#[derive(Debug, PartialEq, Eq)]
struct ForcedRelease {
    by: String,
    reason: String,
    /// Whether the audit log also has the command's result.
    has_result: bool,
}

/// Forced releases by fencing token.
#[derive(Debug, Default, PartialEq, Eq)]
struct ForcedReleases(HashMap<u64, ForcedRelease>);

#[derive(Deserialize)]
struct AuditLine {
    #[serde(flatten)]
    submission: Submission,
    done: Option<AdminResult>,
}

impl ForcedReleases {
    fn read(dir: &Path) -> Result<Self, Failure> {
        let mut forced = Self::default();
        for name in AUDIT_FILES {
            let path = dir.join(name);
            let unreadable = |error| Failure::failed(format!("{}: {error}", path.display()));
            match File::open(&path) {
                Ok(file) => {
                    for line in BufReader::new(file).split(b'\n') {
                        forced.take(&line.map_err(unreadable)?);
                    }
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(error)),
            }
        }
        Ok(forced)
    }

    /// Records the forced release in one audit log line, if any. Each admin command is logged
    /// twice: before it runs, and again with its result (unless the node crashed in between).
    fn take(&mut self, line: &[u8]) {
        // Skip a partially written last line, and commands added by later versions.
        let Ok(line) = serde_json::from_slice::<AuditLine>(line) else {
            return;
        };
        let CommandBody::ForceRelease { token, reason, .. } = line.submission.command else {
            return;
        };
        let has_result = line.done.is_some();
        let release = ForcedRelease {
            by: line.submission.by,
            reason,
            has_result,
        };
        match line.done {
            None => {
                self.0.entry(token).or_insert(release);
            }
            Some(AdminResult::Accepted | AdminResult::Later { .. }) => {
                self.0.insert(token, release);
            }
            // This force-release failed, so forget it. Keep any earlier successful force-release of
            // the same token.
            Some(AdminResult::Refused { .. } | AdminResult::NotLeader { .. }) => {
                if self
                    .0
                    .get(&token)
                    .is_some_and(|command| !command.has_result)
                {
                    self.0.remove(&token);
                }
            }
        }
    }
}

/// Formats one grant and its end as text or JSON. `command` is the operator's force-release, if
/// any, and is shown only if the grant ended with a release.
fn line(as_json: bool, hold: &Hold, command: Option<&ForcedRelease>) -> String {
    let keys = names(hold.keys.iter().map(AsRef::as_ref));
    let at = |unix_ms: UnixMs| unix_ms.and_then(time);
    let from = match hold.since {
        Since::BeforeLog => None,
        Since::Granted(unix_ms) => at(unix_ms),
    };
    let command = command.filter(|_| matches!(hold.end, End::Released(_)));
    let (to, ended) = match hold.end {
        End::Released(unix_ms) if command.is_some() => (at(unix_ms), "force-released"),
        End::Released(unix_ms) => (at(unix_ms), "released"),
        End::Expired(unix_ms) => (at(unix_ms), "expired"),
        End::NotInLog => (None, "not-in-log"),
        End::Held => (None, "held"),
    };
    if as_json {
        let mut line = json!({
            "token": hold.token,
            "lease_ms": hold.lease_ms,
            "from": from,
            "before_log": hold.since == Since::BeforeLog,
            "to": to,
            "ended": ended,
        });
        match &keys[..] {
            [key] => line["key"] = json!(key),
            keys => line["keys"] = json!(keys),
        }
        if let Some(modes) = mode_names(&hold.modes) {
            line["mode"] = json!(modes);
        }
        if let Some(command) = command {
            line["by"] = json!(command.by);
            line["reason"] = json!(command.reason);
        }
        if hold.set_back_ms > 0 {
            line["clock_set_back_ms"] = json!(hold.set_back_ms);
        }
        return line.to_string();
    }
    let mut line = format!("{} token={}", keys.join(" "), hold.token);
    if let Some(lease_ms) = hold.lease_ms {
        line += &format!(" lease_ms={lease_ms}");
    }
    if let Some(modes) = mode_names(&hold.modes) {
        line += &format!(" mode={modes}");
    }
    line += &match (hold.since, from) {
        (Since::BeforeLog, _) => " from=before-log".to_owned(),
        (Since::Granted(_), from) => format!(" from={}", from.as_deref().unwrap_or("unknown")),
    };
    if let End::Released(_) | End::Expired(_) = hold.end {
        line += &format!(" to={}", to.as_deref().unwrap_or("unknown"));
    }
    line += &format!(" {ended}");
    if let Some(command) = command {
        line += &format!(" by={:?} reason={:?}", command.by, command.reason);
    }
    if hold.set_back_ms > 0 {
        line += &format!(" clock_set_back_ms={}", hold.set_back_ms);
    }
    line
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::SegmentId;

    use super::*;

    #[test]
    fn finds_entries_dropped_by_later_truncations() {
        let at = |offset| Position::new(SegmentId(1), offset);
        let truncations = Truncations::of(vec![(at(10), 50), (at(20), 40), (at(30), 60)]);
        // Each case is a batch's offset and the lowest index truncated after it was written. A
        // truncation at the same offset does not count, because it precedes the batch's entries.
        for (batch, dropped_from) in [
            (5, Some(40)),
            (10, Some(40)),
            (19, Some(40)),
            (20, Some(60)),
            (30, None),
            (40, None),
        ] {
            assert_eq!(
                truncations.first_dropped(at(batch)),
                dropped_from,
                "{batch}"
            );
        }
    }

    #[test]
    fn ignores_refused_force_releases() {
        let mut forced = ForcedReleases::default();
        let line = |token: u64, reason: &str, done: &str| {
            format!(
                r#"{{"at":"x","from":"127.0.0.1:1","command":"force-release","key":"k","token":{token},"reason":"{reason}","by":"ann"{done}}}"#
            )
        };
        let (accepted, refused) = (
            r#","done":{"result":"accepted"}"#,
            r#","done":{"result":"refused","message":"gone"}"#,
        );
        for line in [
            line(1, "done", ""),
            line(1, "done", accepted),
            line(1, "again", ""),
            line(1, "again", refused),
            line(2, "refused", ""),
            line(2, "refused", refused),
            line(3, "node crashed", ""),
            r#"{"at":"x","from":"127.0.0.1:1","command":"drain","by":"ann"}"#.to_owned(),
            r#"{"at":"x","fr"#.to_owned(),
        ] {
            forced.take(line.as_bytes());
        }
        let reason = |token| forced.0.get(&token).map(|command| command.reason.as_str());
        let reasons = [reason(1), reason(2), reason(3)];
        assert_eq!(reasons, [Some("done"), None, Some("node crashed")]);
    }
}
