//! The client protocol, tested with raw frames.

mod handshake;
mod key_sets;
mod limits;
mod malformed;
mod pipelining;
mod resume;
mod validation;
