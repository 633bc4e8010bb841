//! The checks that refuse a run before it changes anything.

pub(super) mod compatibility;
pub(super) mod edits;
pub(super) mod endpoints;
pub(super) mod identity;
pub(super) mod requirements;
