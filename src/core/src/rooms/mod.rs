//! Waiting rooms: a visitor takes a number, and waits until it is called
//! (`docs/adr/0029-waiting-rooms.md`).
//!
//! [`RoomTable`] is a sans-IO state machine beside a shard's lock table. Each room has two parts:
//!
//! - The *record* is replicated, and changes only when a [`RoomCommand`] is applied. It has the
//!   settings, and says which numbers are present, absent or called.
//! - The *scheduler* exists only on the leader. It tracks the polls, the networks' shares and the shop's
//!   health, and decides which numbers to issue, to call and to retire. It has at most one command in
//!   flight. Requests that arrive meanwhile are batched into the next.
//!
//! A visitor learns of its number or its call only after that has committed.
//!
//! # The life of a number
//!
//! - A visitor *joins*, and the room *issues* the next number.
//! - The number is *present* while its visitor keeps polling. Otherwise it is *absent*, and is skipped.
//! - The leader *calls* the first present numbers, at the room's rate. A call starts the number's *session*.
//! - The next poll collects a *pass*, the cookie that opens the shop. This is the visitor's *first entry*.
//! - The number is *retired*, which removes it from the record, after its session or a long absence. A full
//!   room *evicts* absent numbers: it retires them early.
//!
//! # Other terms
//!
//! - The *shop* is the site that the room protects.
//! - A *network* is an IPv4 address or an IPv6 /56. Its *share* limits how many numbers it may take.
//! - A room is *quiet* while a newcomer hardly has to wait, and otherwise *busy*. Shares apply in a busy room. A
//!   quiet one *holds* the joins beyond a network's burst, until it has a *spare* call that would otherwise be lost.
//! - An *outage* is a period in which visitors cannot poll, because the leader, the gateways or the proxy are down.
//! - A periodic *sweep* finds the numbers that have become absent, have returned, or can be retired.
//! - An *abandoned* number became absent without ever polling.
//! - A gateway sends a *heartbeat* twice a second for each room that it serves, and gets the room's settings.
//! - A room is *suspended*, and calls no number, while the gateways' health checks of the shop fail.
//! - An *invitation* is a link that gives a pass without waiting.
//! - Gateways *renew* a pass while its visitor is active. The *pass limit* caps the requests made with one pass.
//! - Each pass records the room's *generation*. Raising the generation voids the existing passes.
//! - A *scheduled* room calls no number until its *opening*. The opening raises the generation, but spares the
//!   passes of invited visitors.
//! - Numbers are called in the order of their *places*. A number is its own place, unless it is in the room's
//!   *draw*, which shuffles the numbers that were issued before the opening.
//!
//! # Clocks
//!
//! `now_ms` is the process's monotonic clock. The record uses the *room clock*, which counts from the room's
//! creation. Each command carries a reading of it, so that all nodes agree.

mod activity;
mod command;
mod draw;
mod fields;
mod gateways;
mod health;
mod held;
mod invitation;
pub mod limits;
mod network;
mod number_map;
mod pacing;
mod places;
mod presence;
mod quota;
mod ranges;
mod record;
mod refusals;
mod scheduler;
mod settings;
mod shares;
mod shuffle;
mod skip;
mod snapshot;
mod status;
mod table;
mod types;
mod url;

pub use activity::Activity;
pub use command::{
    Header, InvalidRoomCommand, NumberState, RoomCommand, RoomOperation, Update, Voids,
};
pub use draw::{DrawSetting, DrawStatus};
pub use health::HealthStatus;
pub use invitation::Invitation;
pub use limits::RoomLimits;
pub use network::Network;
pub use quota::Quota;
pub use ranges::Ranges;
pub use refusals::{NetworkRefusals, Refusals};
pub use settings::{Change, Closer, Settings, parse_cidr};
pub use shuffle::Shuffle;
pub use skip::NumberSkips;
pub use snapshot::{RoomCapture, commands_in_chunk, format_of_chunk};
pub use status::RoomStatus;
pub use table::RoomTable;
pub use types::{Now, Rejection, RoomOutputs, RoomResult};
pub use url::{parse_url, redact_url};
