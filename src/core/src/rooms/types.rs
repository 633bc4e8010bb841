//! The inputs and outputs of the room table.

use ticketing_protocol::extension::RoomReply;

use super::command::RoomCommand;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The process's monotonic clock.
    pub ms: u64,
    /// The wall clock, which is used only for a room's opening time.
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
    /// Too many requests wait for a commit, the log is full or stalled, or the room is already being created.
    Busy,
    /// A room with this name exists.
    Exists,
    /// The cluster has reached its limit on rooms, or on their memory.
    NoCapacity,
    /// The command needs a format that not every member is known to read.
    NeedsUpgrade,
    /// The room has already had its draw.
    AlreadyDrawn,
    /// A draw was requested, but the opening is not in the future.
    NoOpening,
}

/// The replies and commands that the shard must send for the table. `R` identifies the sender of a request.
#[derive(Debug)]
pub struct RoomOutputs<R> {
    /// Each request gets exactly one reply.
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
