//! The inputs and outputs of the room table.

use ticketing_protocol::extension::RoomReply;

use super::command::RoomCommand;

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
