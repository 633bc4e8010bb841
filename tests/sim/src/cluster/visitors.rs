//! The visitors and the operator of waiting rooms. The clients play their gateways.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::sync_channel;

use ticketing_client::sans_io::{CallId, Keys};
use ticketing_core::channels::inspect::{RoomEdit, ShardQuery};
use ticketing_core::channels::messages::ToShard;
use ticketing_core::locks::{key_hash, shard_of};
use ticketing_core::rooms::{Change, Header, Settings, Voids};
use ticketing_protocol::extension::{DrawSeed, HealthFailure, RoomReply, RoomRequest, SigningKey};
use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;

use super::sim::{Event, LAST_REQUEST_US, Sim};
use crate::clients::GATEWAYS;
use crate::host::shard_unix_ms;
use crate::plan::{EXEMPT_ADDRESS, MS, SECOND};
use crate::world::events::Us;

const ROOMS: [&str; 2] = ["hall", "shop/arena"];
const RATES_PER_MIN: [u32; 4] = [30, 120, 240, 1_200];

#[derive(Debug)]
pub enum RoomEvent {
    Heartbeat,
    Operator,
    Arrival,
    Visit(Visitor),
}

#[derive(Clone, Copy, Debug)]
pub struct Visitor {
    room: &'static str,
    address: IpAddr,
    /// The room's ID and the number.
    cookie: Option<(u64, u64)>,
    interval_us: Us,
    /// A visitor goes on after its call, as one that replays its cookie would.
    visits_left: u64,
}

#[derive(Debug, Default)]
pub struct Visitors {
    /// From the latest heartbeats.
    room_ids: BTreeMap<&'static str, u64>,
    calls: BTreeMap<(usize, CallId), Call>,
    gateways_down_until_us: Us,
    shop_down_until_us: Us,
}

#[derive(Debug)]
enum Call {
    Heartbeat(&'static str),
    Report,
    Visit { visitor: Visitor, room_id: u64 },
}

impl Sim {
    pub(super) fn room_event(&mut self, event: RoomEvent) {
        if self.now_us() >= self.plan.heal_at_us + LAST_REQUEST_US {
            return;
        }
        let gateways_are_up = self.now_us() >= self.visitors.gateways_down_until_us;
        let delay_us = match event {
            RoomEvent::Heartbeat => {
                for room in ROOMS.into_iter().filter(|_| gateways_are_up) {
                    for gateway in 0..GATEWAYS {
                        self.call_room(
                            gateway,
                            room,
                            RoomRequest::Heartbeat,
                            Call::Heartbeat(room),
                        );
                    }
                }
                ROOM_HEARTBEAT_MS * MS
            }
            RoomEvent::Operator => {
                self.operate_room();
                if gateways_are_up && self.rng.chance(250) {
                    self.close_or_reopen_as_shop();
                }
                self.rng.below(SECOND)
            }
            RoomEvent::Arrival => {
                self.arrive();
                self.rng.below(200 * MS)
            }
            RoomEvent::Visit(visitor) => match self.visitors.room_ids.get(visitor.room) {
                Some(&room_id) if gateways_are_up => return self.visit(visitor, room_id),
                _ => visitor.interval_us,
            },
        };
        self.events.after(delay_us, Event::Room(event));
    }

    pub(super) fn room_replied(&mut self, gateway: usize, call: CallId, reply: Option<RoomReply>) {
        match (
            self.visitors
                .calls
                .remove(&(gateway, call))
                .expect("one result per call"),
            reply,
        ) {
            (Call::Heartbeat(room), Some(RoomReply::Info(info))) => {
                self.visitors.room_ids.insert(room, info.id);
                if !info.health_check.url.is_empty() {
                    self.check_health(gateway, room, info.health_check_id);
                }
            }
            (Call::Heartbeat(_) | Call::Report, _) => {}
            (
                Call::Visit {
                    mut visitor,
                    room_id,
                },
                reply,
            ) => {
                visitor.cookie = match reply {
                    Some(
                        RoomReply::Waiting { number, .. }
                        | RoomReply::Undrawn { number, .. }
                        | RoomReply::Called { number, .. },
                    ) => Some((room_id, number)),
                    Some(RoomReply::Expired | RoomReply::NotFound) => None,
                    _ => visitor.cookie,
                };
                visitor.visits_left -= 1;
                if visitor.visits_left > 0 {
                    self.events
                        .after(visitor.interval_us, Event::Room(RoomEvent::Visit(visitor)));
                }
            }
        }
    }

    fn check_health(&mut self, gateway: usize, room: &str, check_id: u64) {
        if self.rng.chance(30) && !self.faults_stopped() {
            self.visitors.shop_down_until_us = self.now_us() + self.rng.below(4 * SECOND);
        }
        let is_down = self.now_us() < self.visitors.shop_down_until_us || self.rng.chance(30);
        let failure = is_down.then(|| *self.rng.pick(&HealthFailure::ALL));
        let request = RoomRequest::Checked {
            check_id,
            failure,
            duration_ms: 1,
            detail: String::new(),
        };
        self.call_room(gateway, room, request, Call::Report);
    }

    /// Mostly one visitor. Sometimes a script that varies its address within a /56, or an exempt campus.
    fn arrive(&mut self) {
        let (room, kind) = (ROOMS[self.rng.index(ROOMS.len())], self.rng.below(80));
        for _ in 0..if kind < 2 { 30 } else { 1 } {
            let random = self.rng.draw() as u32;
            let visitor = Visitor {
                room,
                address: match kind {
                    0 => [0x2001, 0xdb8, 0, random as u16 % 256, 0, 0, 0, 1].into(),
                    1 => EXEMPT_ADDRESS,
                    _ => IpAddr::V4(random.into()),
                },
                cookie: None,
                interval_us: *self.rng.pick(&[300, 1_000, 1_500, 4_000]) * MS,
                visits_left: *self.rng.pick(&[1, 3, 15]),
            };
            self.room_event(RoomEvent::Visit(visitor));
        }
    }

    fn visit(&mut self, visitor: Visitor, current_id: u64) {
        let gateway = self.rng.index(GATEWAYS);
        let (room_id, request) = match visitor.cookie {
            Some((room_id, number)) => (
                room_id,
                RoomRequest::Poll {
                    room_id,
                    number,
                    issued_s: 0,
                },
            ),
            None => (
                current_id,
                RoomRequest::Join {
                    room_id: current_id,
                    address: visitor.address,
                },
            ),
        };
        if gateway == 0 {
            self.strand_on_deposed_leader(gateway);
        }
        self.call_room(
            gateway,
            visitor.room,
            request,
            Call::Visit { visitor, room_id },
        );
    }

    fn call_room(&mut self, gateway: usize, room: &str, request: RoomRequest, call: Call) {
        let (now, name) = (
            self.clients[gateway].now(self.now_us()),
            Keys::one(room.into()).expect("a valid name"),
        );
        let id = self.clients[gateway]
            .core
            .room(now, name, request)
            .expect("few calls are pending");
        self.visitors.calls.insert((gateway, id), call);
        self.flush_client(gateway);
    }

    fn close_or_reopen_as_shop(&mut self) {
        let request = match self.rng.chance(250) {
            true => RoomRequest::Close {
                message: "Sold out".to_owned(),
            },
            false => RoomRequest::Reopen,
        };
        let (gateway, room) = (self.rng.index(GATEWAYS), *self.rng.pick(&ROOMS));
        self.call_room(gateway, room, request, Call::Report);
    }

    fn operate_room(&mut self) {
        if self.rng.chance(20) && !self.faults_stopped() {
            self.visitors.gateways_down_until_us = self.now_us() + self.rng.range(1, 5) * SECOND;
        }
        let Some(host) = self.leader() else { return };
        let (unix_ms, rng) = (shard_unix_ms(host, self.now_us()), &mut self.rng);
        let (name, rate_per_min) = (*rng.pick(&ROOMS), *rng.pick(&RATES_PER_MIN));
        let draw = rng.chance(200);
        let change = Change {
            // A new title shows the checkers that an operator has changed the settings.
            title: Some(rng.draw().to_string()),
            draw,
            draw_seed: draw.then(|| DrawSeed(rng.bytes())),
            rate_per_min: rng.chance(500).then_some(rate_per_min),
            session_s: Some(rng.range(1, 5) as u32),
            is_paused: Some(rng.chance(150)),
            is_closed: Some(rng.chance(100)),
            opens_at_unix_ms: (draw || rng.chance(100)).then(|| unix_ms + rng.below(3_000)),
            network_share_per_mille: Some(*rng.pick(&[0, 10, 10, 100])),
            exempt_networks: Some(vec![EXEMPT_ADDRESS.into()]),
            health_url: (name == ROOMS[0]).then(|| "http://shop".to_owned()),
            ..Change::default()
        };
        let edit = Box::new(match rng.below(40) {
            0 => RoomEdit::Delete,
            1..3 => RoomEdit::EndSessions(*rng.pick(&[Voids::AllPasses, Voids::Invitations])),
            3..18 => RoomEdit::Change(change),
            18 => RoomEdit::Invite(3),
            _ => RoomEdit::Create(Header::new(
                rng.draw(),
                SigningKey(rng.bytes()),
                Settings::new(rate_per_min).with(&change, unix_ms, 0),
            )),
        });
        let process = self.process(host);
        let shard = shard_of(
            key_hash(process.key_seed, name.as_bytes()),
            process.shards.len(),
        );
        let query = ShardQuery::EditRoom {
            name: name.to_owned(),
            edit,
            reply: sync_channel(1).0,
        };
        let _ = process.to_shards[usize::from(shard)].try_send(ToShard::ShardQuery(query));
        self.schedule(host);
    }
}
