//! This crate's injected bugs, which prove that its simulation can fail.

ticketing_raftlog::injected_bugs! {
    /// A node that cannot be queried counts as down.
    UnknownIsDown,
    /// A node is stopped although the leader cannot commit without it.
    IgnoresMajority,
    /// Any moment without a leader counts as an outage, in which every node may stop.
    ElectionIsOutage,
    /// A restart is decided on the facts from before the previous step.
    ActsOnStaleFacts,
    /// An older copy of the state directory is deployed.
    IgnoresSerial,
    /// A token file that is left from an older copy of the state directory is deployed.
    IgnoresRevocation,
    /// The serial is recorded only after the hosts' files have changed.
    RecordsLast,
    /// The state directory keeps its copy of a data directory, and does not note where that went.
    KeepsLocalData,
    /// A staged data directory is used although its node has been placed on another host since.
    IgnoresPlacement,
    /// An interrupted run leaves no sign that a node must reload its tokens.
    ForgetsReload,
}
