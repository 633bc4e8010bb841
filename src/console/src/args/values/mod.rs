//! Parsers for the values that people type. Every error gives the flag's range, or a spelling that works.

mod duration;
mod list;
mod number;
mod rate;

pub use duration::{DAYS, MILLISECONDS, SECONDS, Unit, duration, lease, wait, whole};
pub use list::{List, items, list, split};
pub use number::{number, unambiguous};
pub use rate::rate_per_min;
