//! The rules for resuming, cancelling and deadlines, as pure functions. Each is decided here and nowhere
//! else, for single keys and key sets alike.

pub mod cancel;
pub mod deadlines;
pub mod resume;
