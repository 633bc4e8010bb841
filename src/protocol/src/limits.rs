//! Limits of the client protocol.
//!
//! Body sizes are derived from their fields and checked against the documented values at compile
//! time.

pub const KEY_MIN_BYTES: usize = 1;
/// Longest key, in bytes (not characters).
pub const KEY_MAX_BYTES: usize = 128;

/// Maximum wait time, in seconds. Every `u8` value is valid.
pub const WAIT_S_MAX: u8 = u8::MAX;
pub const LEASE_S_MIN: u8 = 1;
pub const LEASE_S_MAX: u8 = 250;

/// Minimum keys in a key set. Single keys use different frames.
pub const SET_KEYS_MIN: usize = 2;
pub const SET_KEYS_MAX: usize = 16;

/// Minimum length of the clients' shared secret, in bytes, when one is required.
pub const CLIENT_TOKEN_MIN_BYTES: usize = 16;

/// Default limit on in-flight requests per connection. Further acquires get Busy.
pub const IN_FLIGHT_PER_CONNECTION_DEFAULT: usize = 1 << 18;

pub const VOTERS_MAX: u8 = 5;
/// The highest slot. A slot is a zero-based position in the clients' address list.
pub const SLOT_MAX: u8 = VOTERS_MAX - 1;
/// Means "no known leader" in Moved and Leader replies. Also the slot of a single-mode server.
pub const SLOT_UNKNOWN: u8 = u8::MAX;

/// Opcode (1 byte) and body length (2 bytes) in front of every body.
pub const HEADER_BYTES: usize = 3;

/// Size of a request id or a fencing token on the wire.
pub(crate) const U64_BYTES: usize = 8;
/// Combined size of a request's wait and lease fields.
const TIMES_BYTES: usize = 2;
/// The size of the key count that starts an encoded key set.
const COUNT_BYTES: usize = 1;
/// The length prefix of each key in a set.
const KEY_LEN_BYTES: usize = 1;

/// Fixed part of an Acquire body: request id, wait, lease.
pub const ACQUIRE_FIXED_BYTES: usize = U64_BYTES + TIMES_BYTES;
/// Fixed part of a Release body: request id, token.
pub const RELEASE_FIXED_BYTES: usize = U64_BYTES + U64_BYTES;
/// Fixed part of an AcquireSet body: request id, wait, lease, count.
pub const ACQUIRE_SET_FIXED_BYTES: usize = ACQUIRE_FIXED_BYTES + COUNT_BYTES;
/// Fixed part of a ReleaseSet body: request id, token, count.
pub const RELEASE_SET_FIXED_BYTES: usize = RELEASE_FIXED_BYTES + COUNT_BYTES;
/// Maximum size of a set's length-prefixed keys.
pub const SET_RECORDS_MAX_BYTES: usize = SET_KEYS_MAX * (KEY_LEN_BYTES + KEY_MAX_BYTES);

pub const ACQUIRE_BODY_MAX: usize = ACQUIRE_FIXED_BYTES + KEY_MAX_BYTES;
pub const RELEASE_BODY_MAX: usize = RELEASE_FIXED_BYTES + KEY_MAX_BYTES;
pub const ACQUIRE_SET_BODY_MAX: usize = ACQUIRE_SET_FIXED_BYTES + SET_RECORDS_MAX_BYTES;
pub const RELEASE_SET_BODY_MAX: usize = RELEASE_SET_FIXED_BYTES + SET_RECORDS_MAX_BYTES;

/// Longest request frame, including the header. Read buffers must hold at least this much.
pub const REQUEST_FRAME_MAX: usize = HEADER_BYTES + RELEASE_SET_BODY_MAX;

/// Size of a reply body that holds a request id and a fencing token.
pub const REPLY_TOKEN_BODY: usize = U64_BYTES + U64_BYTES;
/// Size of a reply body that holds only a request id.
pub const REPLY_ID_BODY: usize = U64_BYTES;
/// Size of a reply body that holds a request id and one byte (leader slot or error code).
pub const REPLY_ID_BYTE_BODY: usize = U64_BYTES + 1;
/// Size of a Leader notification's body, which holds the leader's slot.
pub const REPLY_LEADER_BODY: usize = 1;
pub const REPLY_BODY_MAX: usize = REPLY_TOKEN_BODY;
/// Longest reply frame, header included.
pub const REPLY_FRAME_MAX: usize = HEADER_BYTES + REPLY_BODY_MAX;

pub const CLIENT_NAME_MAX_BYTES: usize = 64;
/// Maximum wait time of an extended acquire, in milliseconds.
pub const WAIT_MS_MAX: u32 = WAIT_S_MAX as u32 * 1000;
/// Fixed part of a Hello body: version, client id.
pub const HELLO_FIXED_BYTES: usize = 1 + 16;
/// Fixed part of an extended acquire: request id, acquire id, attempt, sequence number, wait, lease.
pub const EXT_ACQUIRE_FIXED_BYTES: usize = U64_BYTES + U64_BYTES + 4 + 16 + 4 + 1;
/// Fixed part of an extended key set acquire, which adds the count.
pub const EXT_ACQUIRE_SET_FIXED_BYTES: usize = EXT_ACQUIRE_FIXED_BYTES + COUNT_BYTES;
/// Fixed part of a Cancel body: request id, acquire id.
pub const CANCEL_FIXED_BYTES: usize = U64_BYTES + U64_BYTES;
/// Fixed part of the Cancel of a named acquire, which adds the attempt and the name.
pub const NAMED_CANCEL_FIXED_BYTES: usize = CANCEL_FIXED_BYTES + 4 + NAME_BYTES;
/// Size of an acquire's name.
pub const NAME_BYTES: usize = 16;
/// The low bits of a named acquire's attempt number, which count one sender's resends.
pub const RESEND_BITS: u32 = 12;
/// Size of a Queued body: request id, sequence number, waiters ahead, estimated wait.
pub const QUEUED_BODY: usize = U64_BYTES + 16 + 4 + 4;
/// The longest time for which a dismissal lasts, in milliseconds.
pub const DISMISSAL_MS_MAX: u16 = 60_000;
/// The most permits of one key. A shared lock has no such limit.
pub const PERMITS_MAX: u32 = u16::MAX as u32;
/// Longest reason for a dismissal, in bytes.
pub const REASON_MAX_BYTES: usize = 64;
/// Fixed part of an acquire with modes, which adds the flags and the count.
pub const MODES_ACQUIRE_FIXED_BYTES: usize = EXT_ACQUIRE_FIXED_BYTES + 1 + COUNT_BYTES;
/// Maximum size of an acquire's modes.
pub const MODES_MAX_BYTES: usize = 2 * SET_KEYS_MAX;
/// Fixed part of a dismissing release: request id, token, key mask, duration, reason length, count.
pub const DISMISS_FIXED_BYTES: usize = RELEASE_FIXED_BYTES + 2 + 2 + 1 + COUNT_BYTES;
/// Fixed part of a Dismissed body: request id, key index.
pub const DISMISSED_FIXED_BYTES: usize = U64_BYTES + 1;
/// Longest request frame on an extended connection, header included.
pub const EXT_REQUEST_FRAME_MAX: usize =
    HEADER_BYTES + MODES_ACQUIRE_FIXED_BYTES + NAME_BYTES + SET_RECORDS_MAX_BYTES + MODES_MAX_BYTES;
/// Longest Topology body: cluster id, config index, and the addresses of the sender and each slot.
pub const TOPOLOGY_BODY_MAX: usize =
    16 + U64_BYTES + (1 + VOTERS_MAX as usize) * (2 + ADDRESS_MAX_BYTES);
/// Longest body of a waiting room's reply.
pub const ROOM_REPLY_BODY_MAX: usize = 1_664;
/// Longest reply frame on an extended connection, header included.
pub const EXT_REPLY_FRAME_MAX: usize = HEADER_BYTES + ROOM_REPLY_BODY_MAX;

/// Longest message of a waiting room, in bytes.
pub const ROOM_MESSAGE_MAX_BYTES: usize = 500;
/// Longest title of a waiting room, in bytes.
pub const ROOM_TITLE_MAX_BYTES: usize = 100;
/// Longest URL of a room's health check.
pub const HEALTH_URL_MAX_BYTES: usize = 400;
/// Longest text that a health check expects.
pub const HEALTH_EXPECT_MAX_BYTES: usize = 200;
/// Longest description of a failed health check.
pub const HEALTH_DETAIL_MAX_BYTES: usize = 300;
/// Longest cookie domain of a waiting room, as of any DNS name.
pub const COOKIE_DOMAIN_MAX_BYTES: usize = 253;
/// The time between a gateway's heartbeats for each room that it serves.
pub const ROOM_HEARTBEAT_MS: u64 = 500;
/// The longest time for which a quiet room holds the join of a network that is beyond its burst.
pub const ROOM_JOIN_HOLD_MS: u64 = 7_000;

/// The longest node address: a DNS name of 253 bytes, a colon and a port.
pub const ADDRESS_MAX_BYTES: usize = 259;

// The sizes given in docs/reference/client-protocol.md.
const _: () = assert!(ACQUIRE_BODY_MAX == 138);
const _: () = assert!(RELEASE_BODY_MAX == 144);
const _: () = assert!(ACQUIRE_SET_BODY_MAX == 11 + 16 + 2048);
const _: () = assert!(RELEASE_SET_BODY_MAX == 17 + 16 + 2048);
const _: () = assert!(REPLY_BODY_MAX == 16);
const _: () = assert!(TOPOLOGY_BODY_MAX == 1_590 && TOPOLOGY_BODY_MAX <= ROOM_REPLY_BODY_MAX);

// Every reply body fits in the maximum that a client reads.
const _: () = assert!(REPLY_ID_BODY <= REPLY_BODY_MAX);
const _: () = assert!(REPLY_ID_BYTE_BODY <= REPLY_BODY_MAX);
const _: () = assert!(REPLY_LEADER_BODY <= REPLY_BODY_MAX);

// ReleaseSet is the largest request, so a buffer sized for it holds any request.
const _: () = assert!(RELEASE_SET_BODY_MAX >= ACQUIRE_SET_BODY_MAX);
const _: () = assert!(RELEASE_SET_BODY_MAX >= RELEASE_BODY_MAX);
const _: () = assert!(RELEASE_SET_BODY_MAX >= ACQUIRE_BODY_MAX);
// A named acquire is the largest extension request.
const _: () = assert!(
    DISMISS_FIXED_BYTES + REASON_MAX_BYTES
        <= MODES_ACQUIRE_FIXED_BYTES + NAME_BYTES + MODES_MAX_BYTES
);
// Extended connections also carry version 3 frames.
const _: () = assert!(EXT_REQUEST_FRAME_MAX >= REQUEST_FRAME_MAX);
const _: () = assert!(EXT_REPLY_FRAME_MAX >= REPLY_FRAME_MAX);
// Body lengths must fit in a u16; key lengths and key counts must fit in a u8.
const _: () = assert!(RELEASE_SET_BODY_MAX <= u16::MAX as usize);
const _: () = assert!(KEY_MAX_BYTES <= u8::MAX as usize);
const _: () = assert!(SET_KEYS_MAX <= u8::MAX as usize);

const _: () = assert!(KEY_MIN_BYTES >= 1 && KEY_MIN_BYTES <= KEY_MAX_BYTES);
const _: () = assert!(LEASE_S_MIN >= 1 && LEASE_S_MIN <= LEASE_S_MAX);
const _: () = assert!(SET_KEYS_MIN == 2 && SET_KEYS_MIN <= SET_KEYS_MAX);
// SLOT_UNKNOWN cannot collide with a real slot.
const _: () = assert!(SLOT_MAX < SLOT_UNKNOWN);
