//! Data structures that know nothing about locks.

mod hash_index;
mod id_map;
mod ranked_set;
mod wheel;

pub use hash_index::HashIndex;
pub use id_map::IdMap;
pub use ranked_set::RankedSet;
pub use wheel::{HORIZON_MS, NIL, TimerArena, TimerNode, TimerWheel};
