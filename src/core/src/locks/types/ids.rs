//! The IDs by which the parts of the table refer to each other's records. All but [`SetId`] are slab
//! indexes, and are reused at once.

/// A key that is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId(pub u32);

/// A holder of a key or of a key set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HolderId(pub u32);

/// A request that has no final reply yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PendingId(pub u32);

/// A key set's request on its home shard. The counter wraps around, but only long after the last
/// message about a request has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetId(pub u32);

/// Identifies a key set's claim on one of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The shard that coordinates the set.
    pub home: u16,
    pub set: SetId,
    /// The key's index within the set.
    pub key_index: u8,
}
