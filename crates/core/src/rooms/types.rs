//! The inputs and outputs of the room table.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::RoomReply;

use super::activity::Activity;
use super::command::RoomCommand;
use super::refusals::Refusals;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The process's monotonic clock.
    pub ms: u64,
    /// Decides only whether the opening time has come.
    pub unix_ms: u64,
}

/// A successful creation, change or deletion gets [`RoomReply::Info`].
pub type RoomResult = Result<RoomReply, Rejection>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The request had no effect.
    NotLeader,
    /// Leadership ended while the request's command was in flight.
    Unknown,
    /// Too many requests wait for a commit, or the log takes no new numbers.
    Busy,
    /// A room with this name exists.
    Exists,
    /// The limit on rooms, or on the numbers of all rooms, leaves no space for another room.
    NoCapacity,
}

/// `R` identifies the sender of a request, and is opaque to the table.
#[derive(Debug)]
pub struct RoomOutputs<R> {
    /// Exactly one for each request.
    pub replies: Vec<(R, RoomResult)>,
    /// To be appended to the log.
    pub commands: Vec<RoomCommand>,
}

impl<R> Default for RoomOutputs<R> {
    fn default() -> Self {
        Self {
            replies: Vec::new(),
            commands: Vec::new(),
        }
    }
}

/// A room as operators see it, which excludes its signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomStatus {
    pub name: String,
    /// `open`, `scheduled`, `paused` or `closed`.
    pub state: String,
    pub rate_per_min: u32,
    pub session_s: u32,
    /// In the format of RFC 3339.
    pub opens_at: Option<String>,
    /// 0 if it is off, like `pass_limit_per_min`.
    pub network_share_per_mille: u32,
    pub exempt_networks: Vec<IpNet>,
    pub pass_limit_per_min: u32,
    pub cookie_domain: Option<String>,
    pub message: String,
    /// Numbers issued since the room was created.
    pub issued: u64,
    /// Numbers called since the room was created.
    pub called: u64,
    pub highest_called: u64,
    /// Called numbers whose session has not ended.
    pub sessions: u64,
    /// Only the leader knows this and `activity`.
    pub refused: Option<Refusals>,
    #[serde(flatten)]
    pub activity: Option<Activity>,
}
