//! Forwards the waiting rooms' requests, replies and commands to their checkers.

mod draw;
mod health;
mod numbers;
mod presence;
mod rate;
mod shares;

use std::collections::BTreeMap;

use ticketing_core::channels::messages::LeaderState;
use ticketing_core::rooms::{RoomCommand, RoomOperation};
use ticketing_core::shard::Shard;
use ticketing_protocol::extension::{
    ExtRequest, ParsedExt, RoomReply, RoomRequest, parse_ext_request,
};

use super::Checkers;
use crate::host::SocketId;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct Rooms {
    /// By room ID, and including the deleted ones.
    rooms: BTreeMap<u64, Room>,
    ids: BTreeMap<String, u64>,
    requests: BTreeMap<(SocketId, u64), Arrived>,
    /// When each term's commands were proposed, by their payload.
    proposed_us: BTreeMap<(u64, Vec<u8>), Us>,
    /// Whether the log may have commands for rooms that are not in `ids`.
    has_forgotten: bool,
}

impl Rooms {
    /// Stops following the existing rooms, whose models a dropped write has invalidated. Only
    /// [`super::dropped_writes`] still checks them.
    pub fn forget(&mut self) {
        (self.rooms, self.ids, self.has_forgotten) = (BTreeMap::new(), BTreeMap::new(), true);
    }
}

#[derive(Debug)]
struct Room {
    draw: draw::Draw,
    health: health::Health,
    numbers: numbers::Numbers,
    presence: presence::Presence,
    rate: rate::Rate,
    shares: shares::Shares,
}

#[derive(Debug)]
struct Arrived {
    node: usize,
    socket: SocketId,
    at_us: Us,
    room_id: Option<u64>,
    request: RoomRequest,
}

/// The circumstances of a command.
#[derive(Clone, Copy, Debug)]
struct Proposal {
    leader: usize,
    ready_us: Us,
    at_us: Us,
    /// The end of the leader's last stall, before which requests may have waited inside it.
    stalled_until_us: Us,
}

impl Checkers {
    /// Called when a shard reads a frame.
    pub fn room_request_arrived(&mut self, node: usize, socket: SocketId, frame: &[u8]) {
        let ParsedExt::Frame {
            request:
                Ok(ExtRequest::Room {
                    request_id,
                    name,
                    request,
                }),
            ..
        } = parse_ext_request(frame)
        else {
            return;
        };
        let current_id = self.rooms.ids.get(&*String::from_utf8_lossy(name)).copied();
        let room_id = match request {
            RoomRequest::Join { room_id, .. } | RoomRequest::Poll { room_id, .. } => Some(room_id),
            _ => current_id,
        };
        let arrived = Arrived {
            node,
            socket,
            at_us: self.now_us,
            room_id,
            request: request.convert(),
        };
        if let Some(room) = current_id.and_then(|it| self.rooms.rooms.get_mut(&it)) {
            room.presence.arrived(&arrived);
            room.health.arrived(&arrived);
        }
        self.rooms.requests.insert((socket, request_id), arrived);
    }

    /// Returns whether the request was for a room.
    pub fn room_request_refused(&mut self, socket: SocketId, request_id: u64) -> bool {
        self.rooms.requests.remove(&(socket, request_id)).is_some()
    }

    pub fn room_replied(&mut self, socket: SocketId, request_id: u64, reply: &RoomReply) {
        let Some(arrived) = self.rooms.requests.remove(&(socket, request_id)) else {
            return self.check(
                "one reply",
                Err(format!("room request {request_id} got a second reply")),
            );
        };
        if let RoomRequest::Join { room_id, .. } = arrived.request
            && let RoomReply::Waiting { number, .. }
            | RoomReply::Undrawn { number, .. }
            | RoomReply::Called { number, .. } = *reply
        {
            let check = self.dropped_writes.joined(room_id, number);
            self.check("dropped writes", check);
        }
        if let Some(room) = arrived.room_id.and_then(|it| self.rooms.rooms.get_mut(&it)) {
            let (request, now_us) = (&arrived.request, self.now_us);
            for (checker, check) in [
                (
                    "room presence",
                    room.presence.replied(&arrived, reply, now_us),
                ),
                ("room numbers", room.numbers.replied(request, reply, now_us)),
                ("room draw", room.draw.replied(reply)),
                ("room shares", room.shares.replied(request, reply)),
            ] {
                self.check(checker, check);
            }
        }
        match reply {
            RoomReply::Called { delay_ms: 1.., .. } => self.reached("rooms: entries delayed"),
            RoomReply::Expired => self.reached("rooms: sessions ended"),
            RoomReply::Closed => self.reached("rooms: newcomers refused"),
            RoomReply::Limited => self.reached("rooms: networks limited"),
            RoomReply::Info(it) if it.suspension.is_some() => {
                self.reached("rooms: calls suspended")
            }
            RoomReply::Undrawn { .. } => self.reached("rooms: numbers in a draw"),
            RoomReply::Full => self.reached("rooms: filled"),
            _ => {}
        }
    }

    /// Whether a session has yet to be retired, or a room to open.
    pub fn has_room_commands_due(&self) -> bool {
        self.rooms
            .ids
            .values()
            .any(|it| self.rooms.rooms[it].numbers.has_commands_due())
    }

    pub(super) fn observe_room_proposals(&mut self, shard: &Shard) {
        let LeaderState::Ready(term) = shard.leader_state() else {
            return;
        };
        for command in shard.room_commands_in_flight() {
            let mut payload = Vec::new();
            command.encode(&mut payload);
            self.rooms
                .proposed_us
                .entry((term.0, payload))
                .or_insert(self.now_us);
        }
    }

    pub(super) fn room_command_committed(&mut self, term: u64, payload: &[u8]) {
        let Ok(RoomCommand {
            name,
            clock_ms,
            operation,
        }) = RoomCommand::decode(payload)
        else {
            return;
        };
        // A room that a restarted node finds uncommitted in its log may have skipped numbers too.
        let is_new = matches!(operation, RoomOperation::Create(_))
            && self
                .ready
                .get(&term)
                .is_some_and(|(_, ready_us)| *ready_us >= self.last_start_us);
        if self.rooms.has_forgotten && !is_new && !self.rooms.ids.contains_key(&name) {
            return;
        }
        let (leader, ready_us) = self.ready[&term];
        let update = match operation {
            RoomOperation::Create(header) => {
                let room = Room {
                    draw: draw::Draw::new(&header.settings),
                    rate: rate::Rate::new(header.settings.rate_per_min, ready_us),
                    numbers: numbers::Numbers::new(header.settings),
                    presence: presence::Presence::new(self.now_us),
                    shares: shares::Shares::default(),
                    health: health::Health::default(),
                };
                self.rooms.rooms.insert(header.id, room);
                return assert_eq!(
                    self.rooms.ids.insert(name, header.id),
                    None,
                    "a room was created twice"
                );
            }
            RoomOperation::Update(update) => update,
            RoomOperation::Delete => {
                self.rooms.ids.remove(&name);
                // The next room with this name may propose the same bytes in the same term.
                let is_of_room =
                    |payload: &[u8]| RoomCommand::name_in(payload) == Some(name.as_bytes());
                self.rooms
                    .proposed_us
                    .retain(|(_, payload), _| !is_of_room(payload));
                return;
            }
            RoomOperation::Page { .. } => panic!("a snapshot's record is in the log"),
        };
        let proposal = Proposal {
            leader,
            ready_us,
            at_us: self.rooms.proposed_us[&(term, payload.to_vec())],
            stalled_until_us: self.stalled_until_us.get(&leader).copied().unwrap_or(0),
        };
        let room = self
            .rooms
            .rooms
            .get_mut(&self.rooms.ids[&name])
            .expect("the room exists");
        let checks = [
            (
                "room numbers",
                room.numbers.committed(proposal, clock_ms, &update),
            ),
            ("room draw", room.draw.committed(&update)),
            ("room health", room.health.committed(proposal, &update)),
            ("room rate", room.rate.committed(proposal, &update)),
            (
                "room presence",
                room.presence
                    .committed(proposal, &update, &room.draw, self.now_us),
            ),
        ];
        room.shares
            .committed(proposal, &room.numbers.settings, &update);
        if update
            .calls
            .numbers()
            .any(|number| room.draw.place_of(number) != number)
        {
            self.reached("rooms: drawn places called");
        }
        for (checker, check) in checks {
            self.check(checker, check.map_err(|it| format!("{name}: {it}")));
        }
    }
}
