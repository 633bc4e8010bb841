//! Sans-IO codecs for Ticketing's client protocol (version 3).
//!
//! The caller supplies nonces and moves the bytes. Integers in the client protocol are big-endian.
//!
//! A connection starts with the [`handshake`]. Both sides then send frames of *opcode u8 · body
//! length u16 · body*. Servers use [`parse_request`] and [`Reply`]; clients use [`Request`] and
//! [`parse_reply`]. Buffer the received bytes and parse until the result is [`Parsed::Incomplete`]:
//!
//! ```
//! use ticketing_protocol::handshake::{self, ServerHello};
//! use ticketing_protocol::{Parsed, ParsedReply, Reply, Request, parse_reply, parse_request};
//!
//! // The server's first 28 bytes. The nonce comes from the system's random source.
//! let hello = ServerHello::single(*b"16 fresh bytes!!");
//! let on_the_wire = hello.encode();
//!
//! // The client reads them, and proves that it knows the token without sending it.
//! let token = b"a-client-token-of-some-length";
//! let fingerprint = handshake::single_fingerprint();
//! let received = ServerHello::parse(&on_the_wire)?;
//! let auth = handshake::client_auth(token, &fingerprint, &received);
//! assert!(handshake::verify_client_auth(token, &fingerprint, &hello, &auth));
//!
//! // The client requests a 30 s lease and will wait up to 2 s.
//! let mut to_server = Vec::new();
//! let acquire = Request::Acquire { request_id: 1, wait_s: 2, lease_s: 30, key: b"seat:A-12" };
//! acquire.encode(&mut to_server);
//!
//! // The server has received all but the last byte, then all of it.
//! let partial = &to_server[..to_server.len() - 1];
//! assert_eq!(parse_request(partial), Parsed::Incomplete { need: to_server.len() });
//! let Parsed::Frame { request: Ok(request), consumed } = parse_request(&to_server) else {
//!     panic!("expected a complete frame");
//! };
//! assert_eq!((request, consumed), (acquire, to_server.len()));
//!
//! // The server grants the lock with fencing token 7001.
//! let reply = Reply::Acquired { request_id: request.request_id(), token: 7001 };
//! let mut to_client = Vec::new();
//! reply.encode(&mut to_client);
//! assert_eq!(parse_reply(&to_client), ParsedReply::Frame { reply, consumed: 19 });
//! assert!(reply.allowed_for(acquire.kind()));
//! # Ok::<(), handshake::HelloError>(())
//! ```
//!
//! [`Parsed::Malformed`] means that the connection must be closed. [`Refused`] is a well-formed
//! frame with an invalid value and gets an error reply. See [`request`] and [`limits`].
//!
//! The [`extension`] adds owners, cancellation and resumption.

pub mod extension;
mod frame;
pub mod handshake;
mod key;
mod keyset;
pub mod limits;
#[doc(hidden)]
pub mod redact;
pub mod reply;
pub mod request;

pub use frame::Malformed;
pub use key::{KeyError, validate_key};
pub use keyset::{KeySetBuf, KeySetError, KeySetRef, Keys};
pub use limits::SLOT_UNKNOWN;
pub use reply::{ErrorCode, ParsedReply, Reply, parse_reply};
pub use request::{Parsed, Refused, Request, RequestKind, parse_request};
