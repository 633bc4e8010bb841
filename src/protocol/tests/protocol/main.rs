//! Integration tests of the `ticketing-protocol` public API.

mod bounds;
mod client_doc;
mod document;
mod frames;
mod handshake;
mod malformed;
mod rooms;
mod roundtrip;
mod support;
