//! History files, which record every grant so that `loadgen merge` can cross-check processes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use ticketing_client::MaxHolders;
use ticketing_input::file::MIB_MAX;

use crate::engine::Op;
use crate::locked;

/// The first line of a history file, as JSON. Fixed-size records follow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub version: u32,
    /// The kernel's boot ID. Histories with the same ID share a clock.
    pub boot_id: String,
    pub prefix: String,
}

/// The supported format version.
pub const VERSION: u32 = 3;

/// One period for which a client held a key, in monotonic time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The key number.
    pub key: u32,
    /// The holder's limit.
    pub mode: MaxHolders,
    pub token: u64,
    pub sent_ns: u64,
    /// When the grant arrived.
    pub from_ns: u64,
    /// When the release was sent or the lease expired, whichever came first.
    pub until_ns: u64,
}

const HOLDING_BYTES: usize = 38;
/// The last record, without which a file is incomplete. No grant has token 0.
const END: [u8; HOLDING_BYTES] = [0; HOLDING_BYTES];

impl Holding {
    fn from_op(op: &Op, (key, mode): (u32, MaxHolders)) -> Option<Self> {
        Some(Self {
            key,
            mode,
            token: op.token?,
            sent_ns: op.sent_ns,
            from_ns: op.replied_ns,
            until_ns: op.release_sent_ns.min(op.valid_until_ns),
        })
    }

    fn encode(&self) -> [u8; HOLDING_BYTES] {
        let mut bytes = [0; HOLDING_BYTES];
        bytes[..4].copy_from_slice(&self.key.to_le_bytes());
        bytes[36..].copy_from_slice(&self.mode.others().to_le_bytes());
        let rest = [self.token, self.sent_ns, self.from_ns, self.until_ns];
        for (field, value) in bytes[4..].chunks_exact_mut(8).zip(rest) {
            field.copy_from_slice(&value.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8; HOLDING_BYTES]) -> Self {
        let value = |index: usize| {
            let mut value = [0; 8];
            value.copy_from_slice(&bytes[4 + index * 8..][..8]);
            u64::from_le_bytes(value)
        };
        Self {
            key: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
            mode: MaxHolders::from_others(u16::from_le_bytes([bytes[36], bytes[37]])),
            token: value(0),
            sent_ns: value(1),
            from_ns: value(2),
            until_ns: value(3),
        }
    }
}

/// Streams grants to a history file, in release order.
pub struct Writer(Mutex<io::Result<BufWriter<File>>>);

impl Writer {
    /// Creates or truncates the file.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    pub fn create(path: &Path, header: &Header) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        writeln!(file, "{}", serde_json::to_string(header)?)?;
        Ok(Self(Mutex::new(Ok(file))))
    }

    /// Appends `op` if it was granted. Errors are deferred to [`Self::finish`].
    pub fn add(&self, op: &Op) {
        let mut holdings = op.modes().filter_map(|key| Holding::from_op(op, key));
        let mut state = locked(&self.0);
        if let Ok(file) = &mut *state
            && let Err(error) = holdings.try_for_each(|it| file.write_all(&it.encode()))
        {
            *state = Err(error);
        }
    }

    /// Completes and flushes the file.
    ///
    /// # Errors
    ///
    /// Returns the first write error.
    pub fn finish(&self) -> io::Result<()> {
        let closed = Err(io::Error::other("the history is already complete"));
        let mut file = std::mem::replace(&mut *locked(&self.0), closed)?;
        file.write_all(&END)?;
        file.flush()
    }
}

/// Reads a history file.
///
/// # Errors
///
/// Fails if the file is malformed, truncated or has more than `grants_max` grants.
pub fn read(path: &Path, grants_max: usize) -> io::Result<(Header, Vec<Holding>)> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let mut file = BufReader::new(File::open(path)?);
    let mut line = Vec::new();
    let bytes_max = MIB_MAX << 20;
    if file.by_ref().take(bytes_max).read_until(b'\n', &mut line)? as u64 == bytes_max {
        let reason =
            format!("not a loadgen history: the header exceeds the limit of {MIB_MAX} MiB");
        return Err(invalid(reason));
    }
    let header: Header = serde_json::from_slice(&line)
        .map_err(|error| invalid(format!("not a loadgen history: {error}")))?;
    if header.version != VERSION {
        let reason = format!(
            "unsupported history version {} (expected {VERSION})",
            header.version
        );
        return Err(invalid(reason));
    }
    let mut all = Vec::new();
    let mut bytes = [0; HOLDING_BYTES];
    loop {
        file.read_exact(&mut bytes)
            .map_err(|error| invalid(format!("the history is incomplete: {error}")))?;
        if bytes == END {
            return Ok((header, all));
        }
        if all.len() == grants_max {
            return Err(invalid(format!(
                "more than {grants_max} grants: merge shorter runs"
            )));
        }
        all.push(Holding::decode(&bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_truncation() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("history");
        let header = Header {
            version: VERSION,
            boot_id: "b".to_owned(),
            prefix: "p".to_owned(),
        };
        let writer = Writer::create(&path, &header).expect("create history");
        let op = |key: u32, token| Op {
            keys: vec![key],
            scheduled_ns: 1,
            sent_ns: 2,
            replied_ns: u64::MAX,
            valid_until_ns: 5,
            release_sent_ns: 4,
            done_ns: 6,
            token,
            ..Op::default()
        };
        writer.add(&op(1, Some(u64::MAX)));
        writer.add(&op(2, None));
        writer.add(&op(u32::MAX, Some(7)));
        writer.finish().expect("finish history");
        let (read_header, holdings) = read(&path, 2).expect("read history");
        assert_eq!(read_header, header);
        let expected = Holding {
            key: 1,
            mode: MaxHolders::EXCLUSIVE,
            token: u64::MAX,
            sent_ns: 2,
            from_ns: u64::MAX,
            until_ns: 4,
        };
        assert_eq!(holdings[0], expected);
        assert_eq!((holdings[1].key, holdings.len()), (u32::MAX, 2));
        assert!(read(&path, 1).is_err(), "the grant limit must be enforced");
        let bytes = std::fs::read(&path).expect("read file");
        std::fs::write(&path, &bytes[..bytes.len() - HOLDING_BYTES]).expect("truncate file");
        assert!(read(&path, 2).is_err());
        std::fs::write(&path, "something else").expect("overwrite file");
        assert!(read(&path, 2).is_err());
    }
}
