//! The rules for resuming, cancelling and deadlines, as pure functions that single keys and key sets share.
//! The one rule that needs a memory of its own, the limit on regrants, is in `parts/regrants.rs`.

pub mod cancel;
pub mod deadlines;
pub mod resume;
