//! The client protocol, tested with raw frames.

mod handshake;
mod limits;
mod malformed;
mod resume;
