//! The sections whose values are all numbers: `[limits]`, `[log]` and `[raft]`.
//!
//! One declaration gives a setting its field, its validation and its entry in the reference. A
//! section's `constants` are not settings: their keys are unknown unless [`OVERRIDES_VARIABLE`] is
//! set, as the test harness does. To let tests override another constant, add a line there.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ticketing_console::overrides::OVERRIDES_VARIABLE;
use ticketing_console::redact;
use ticketing_core::locks::limits::LEASE_MS_MAX;
use ticketing_core::rooms::RoomLimits;
use ticketing_raftlog::raft::Timing;
use toml::{Spanned, Value};

use super::{Source, in_range, units};
use crate::limits::{self, HEARTBEATS_PER_ELECTION_MIN};

/// Timeout of the client handshake.
const HANDSHAKE_MS: u32 = 10_000;
/// How long the members' settings may differ before that is reported.
const SETTINGS_GRACE_MS: u64 = 30_000;
/// Log entries between snapshots. This bounds the replay at startup.
const SNAPSHOT_LOG_ENTRIES: u64 = 1 << 20;

/// Further unknown keys are not reported, because finding the line of each takes a pass over the file.
const PROBLEMS_MAX: usize = 20;

/// A section as the file has it.
pub(super) type Written = BTreeMap<Spanned<String>, Value>;

pub(super) struct Section {
    pub(super) name: &'static str,
    pub(super) settings: &'static [Setting],
    constants: &'static [&'static str],
}

pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    pub(super) default: i64,
    pub(super) range: RangeInclusive<i64>,
}

macro_rules! section {
    (
        $(#[$doc:meta])* $struct:ident = $name:literal;
        settings {
            $($(#[doc = $line:literal])+ $key:ident: $type:ty = $default:expr, $range:expr;)+
        }
        constants { $($constant:ident: $constant_type:ty = $value:expr;)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $struct {
            $($(#[doc = $line])+ pub $key: $type,)+
            $(pub $constant: $constant_type,)*
        }

        impl $struct {
            pub(super) const SECTION: Section = Section {
                name: $name,
                settings: &[$(Setting {
                    name: stringify!($key),
                    description: concat!($($line),+),
                    default: $default as i64,
                    range: *$range.start() as i64..=*$range.end() as i64,
                }),+],
                constants: &[$(stringify!($constant)),*],
            };

            /// Each setting's full name and value. A default that depends on the machine counts as
            /// the documented one, so that unequal hosts can have equal settings.
            #[must_use]
            pub fn values(&self) -> Vec<(&'static str, i64)> {
                vec![$((concat!($name, ".", stringify!($key)), self.$key.or_default($default as i64))),+]
            }

            fn new(written: &Written) -> Self {
                let get = |key: &str| written.get(key).and_then(Value::as_integer);
                Self {
                    $($key: Field::new(get(stringify!($key)), $default as i64),)+
                    $($constant: Field::new(get(stringify!($constant)), $value as i64),)*
                }
            }
        }

        impl Default for $struct {
            fn default() -> Self {
                Self::new(&Written::new())
            }
        }
    };
}

section! {
    /// Limits are per node unless stated otherwise. `None` stands for a default that depends on the
    /// machine or the mode.
    Limits = "limits";
    settings {
        /// Client connections. The default is lowered to fit the memory and the open-files limit.
        connections: Option<u32> = limits::CONNECTIONS_DEFAULT, limits::CONNECTIONS;
        /// Held locks per shard; further acquires get Busy. The default is lowered to fit the memory.
        locks_per_shard: Option<u32> = limits::LOCKS_PER_SHARD_DEFAULT, limits::LOCKS_PER_SHARD;
        /// Waiters per shard; further acquires get Busy. The default is lowered to fit the memory.
        waiters_per_shard: Option<u32> = limits::WAITERS_PER_SHARD_DEFAULT, limits::WAITERS_PER_SHARD;
        /// Waiters per key; further acquires get Busy.
        waiters_per_key: u32 = limits::WAITERS_PER_KEY_DEFAULT, limits::WAITERS_PER_KEY;
        /// How long a new leader holds back acquires, so that resuming waiters keep their order. A
        /// restarted single node defaults to 500.
        resume_grace_ms: Option<u32> = limits::RESUME_GRACE_MS_DEFAULT, limits::RESUME_GRACE_MS;
        /// A client with requests in flight is disconnected after this long without a heartbeat. TCP
        /// drops any unreachable client one second later.
        client_silence_ms: u32 = limits::CLIENT_SILENCE_MS_DEFAULT, limits::CLIENT_SILENCE_MS;
        /// While overload delays requests by more than this, the heaviest connections get Busy for
        /// some new acquires. Waiting for a held key does not count.
        queue_delay_ms: u32 = limits::QUEUE_DELAY_MS_DEFAULT, limits::QUEUE_DELAY_MS;
    }
    constants {
        unauthenticated_connections: u32 = limits::UNAUTHENTICATED_MAX;
        memory_limit_bytes: Option<u32> = 0;
        handshake_ms: u32 = HANDSHAKE_MS;
        requests_in_flight: u32 = limits::IN_FLIGHT_MAX;
        output_bytes: u32 = limits::OUTPUT_BYTES;
        backlog_wait_ms: u64 = limits::BACKLOG_WAIT_MAX.as_millis();
        stalled_write_ms: u64 = limits::STALLED_WRITE.as_millis();
        room_presence_ms: u64 = RoomLimits::DEFAULT.presence_ms;
        room_first_presence_ms: u64 = RoomLimits::DEFAULT.first_presence_ms;
        dropped_write_lease_ms: u32 = LEASE_MS_MAX;
        room_numbers: u64 = RoomLimits::DEFAULT.numbers;
        shutdown_timeout_ms: u64 = limits::SHUTDOWN_TIMEOUT.as_millis();
    }
}

section! {
    /// The size of the Raft log, and its background checks.
    LogConfig = "log";
    settings {
        /// Log bytes between snapshots. The log takes about twice this much disk space.
        snapshot_log_bytes: u64 = limits::SNAPSHOT_LOG_BYTES_DEFAULT, limits::SNAPSHOT_LOG_BYTES;
        /// The most log that a leader keeps for a peer while that peer receives a snapshot and
        /// catches up.
        catch_up_bytes: u64 = limits::CATCH_UP_BYTES_DEFAULT, limits::CATCH_UP_BYTES;
    }
    constants {
        segment_bytes: u32 = limits::SEGMENT_BYTES;
        retired_segments_max: u64 = ticketing_raftlog::limits::MAX_RETIRED_SEGMENTS;
        snapshot_log_entries: u64 = SNAPSHOT_LOG_ENTRIES;
        scrub_interval_ms: u64 = limits::SCRUB_INTERVAL_MS;
        scrub_bytes_per_second: u64 = limits::SCRUB_BYTES_PER_SECOND;
    }
}

section! {
    /// Raft's timeouts (Raft paper, section 5.6).
    RaftConfig = "raft";
    settings {
        /// A follower starts an election after one to two times this long without hearing from the
        /// leader. Failed elections raise it temporarily.
        election_timeout_ms: u64 = limits::ELECTION_TIMEOUT_MS_DEFAULT, limits::ELECTION_TIMEOUT_MS;
        /// The time between heartbeats; at most a fifth of the election timeout.
        heartbeat_interval_ms: u64 =
            limits::HEARTBEAT_INTERVAL_MS_DEFAULT, limits::HEARTBEAT_INTERVAL_MS;
        /// A leader steps down if a write to its log takes this long, unless the other nodes' disks
        /// are just as slow.
        disk_timeout_ms: u64 = limits::DISK_TIMEOUT_MS_DEFAULT, limits::DISK_TIMEOUT_MS;
    }
    constants {
        settings_grace_ms: u64 = SETTINGS_GRACE_MS;
        fit_to_lead_after_ms: u64 = limits::FIT_TO_LEAD_AFTER_MS;
    }
}

impl Limits {
    pub(super) fn checked(written: Written, source: &Source, problems: &mut Vec<String>) -> Self {
        let mut limits = Self::new(&Self::SECTION.valid_part(written, source, problems));
        let connections = limits.connections.unwrap_or(u32::MAX);
        limits.unauthenticated_connections = limits.unauthenticated_connections.min(connections);
        limits
    }
}

impl LogConfig {
    pub(super) fn checked(written: Written, source: &Source, problems: &mut Vec<String>) -> Self {
        Self::new(&Self::SECTION.valid_part(written, source, problems))
    }
}

impl RaftConfig {
    /// The settings in the form that the Raft core takes.
    #[must_use]
    pub fn timing(self) -> Timing {
        Timing {
            election_ms: self.election_timeout_ms,
            heartbeat_ms: self.heartbeat_interval_ms,
            disk_hung_ms: self.disk_timeout_ms,
        }
    }

    pub(super) fn checked(written: Written, source: &Source, problems: &mut Vec<String>) -> Self {
        let known = problems.len();
        let raft = Self::new(&Self::SECTION.valid_part(written, source, problems));
        let (election_ms, heartbeat_ms) = (raft.election_timeout_ms, raft.heartbeat_interval_ms);
        if problems.len() == known && heartbeat_ms > election_ms / HEARTBEATS_PER_ELECTION_MIN {
            problems.push(format!(
                "raft.election_timeout_ms = {election_ms}: must be at least \
                 {HEARTBEATS_PER_ELECTION_MIN} times raft.heartbeat_interval_ms ({heartbeat_ms}), or \
                 a late heartbeat starts an election"
            ));
        }
        raft
    }
}

impl Section {
    /// Reports and removes unknown keys, and values that are out of range.
    fn valid_part(
        &self,
        mut written: Written,
        source: &Source,
        problems: &mut Vec<String>,
    ) -> Written {
        let allows_overrides = std::env::var_os(OVERRIDES_VARIABLE).is_some();
        written.retain(|key, value| {
            let name = key.get_ref().as_str();
            let full_name = format!("{}.{name}", self.name);
            let checked = match self.settings.iter().find(|it| it.name == name) {
                Some(setting) => match value.as_integer() {
                    Some(number) => in_range(&full_name, number, &setting.range).map(drop),
                    None => Err(format!(
                        "{}: {full_name} {}",
                        source.locate(key.span().start),
                        units::advice(setting, value)
                    )),
                },
                None if allows_overrides && self.constants.contains(&name) => Ok(()),
                None if problems.len() >= PROBLEMS_MAX => return false,
                None => {
                    let known = self.settings.iter().map(|it| format!("`{}`", it.name));
                    let known = Vec::from_iter(known).join(", ");
                    let message = format!("unknown field `{name}`, expected one of {known}");
                    let place = source.locate(key.span().start);
                    Err(format!("{place}: {}", redact::serde_message(&message)))
                }
            };
            checked.map_err(|problem| problems.push(problem)).is_ok()
        });
        written
    }
}

/// The type of a section's field.
trait Field {
    fn new(written: Option<i64>, default: i64) -> Self;
    fn or_default(self, default: i64) -> i64;
}

impl Field for u64 {
    fn new(written: Option<i64>, default: i64) -> Self {
        written.unwrap_or(default) as Self
    }

    fn or_default(self, _: i64) -> i64 {
        self.cast_signed()
    }
}

impl Field for u32 {
    fn new(written: Option<i64>, default: i64) -> Self {
        written.unwrap_or(default) as Self
    }

    fn or_default(self, _: i64) -> i64 {
        self.into()
    }
}

impl Field for Option<u32> {
    fn new(written: Option<i64>, _: i64) -> Self {
        written.map(|value| value as u32)
    }

    fn or_default(self, default: i64) -> i64 {
        self.map_or(default, i64::from)
    }
}
