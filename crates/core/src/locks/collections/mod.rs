//! Data structures that know nothing about locks.

pub mod hash_index;
pub mod ranked_set;
pub mod wheel;
