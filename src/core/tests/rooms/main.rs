//! Tests the room table in virtual time, with the real timeouts.

mod cheaters;
mod closing;
mod crowds;
mod draw;
mod encoding;
mod health;
mod invitations;
mod limits;
mod model;
mod rules;
mod shuffle;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ticketing_core::rooms::{
    Activity, Change, Header, Now, RoomCommand, RoomLimits, RoomOutputs, RoomResult, RoomStatus,
    RoomTable, Settings, Voids, commands_in_chunk,
};
use ticketing_protocol::extension::{RoomInfo, RoomReply, RoomRequest, SigningKey};
use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;
use ticketing_raftlog::CommandFormat;

const ROOM: &str = "shop/tour";
const ROOM_ID: u64 = 7;
const JOIN: RoomRequest<&str> = join_from(ipv4(1));

/// A leader, a follower and a gateway.
struct Cluster {
    now: Now,
    limits: RoomLimits,
    leader: RoomTable<()>,
    follower: RoomTable<()>,
    out: RoomOutputs<()>,
    connection: u64,
    log_has_space: bool,
    entries: usize,
    /// The newest format of any command in the log.
    format: CommandFormat,
    addresses_used: u32,
}

impl Cluster {
    fn new(settings: Settings) -> Self {
        Self::with_limits(settings, RoomLimits::DEFAULT)
    }

    fn with_limits(settings: Settings, limits: RoomLimits) -> Self {
        let mut cluster = Self {
            now: Now { ms: 0, unix_ms: 0 },
            limits,
            leader: RoomTable::new(limits, Arc::default()),
            follower: RoomTable::new(limits, Arc::default()),
            out: RoomOutputs::default(),
            connection: 1,
            log_has_space: true,
            entries: 0,
            format: CommandFormat::V1,
            addresses_used: 0,
        };
        cluster.leader.set_usable_format(CommandFormat::NEWEST);
        cluster.leader.lead(0);
        cluster.create(ROOM, settings).unwrap();
        cluster
    }

    /// Commits until the leader has nothing more to propose, and returns its replies.
    fn commit(&mut self) -> Vec<RoomResult> {
        loop {
            while self.out.commands.is_empty() && self.is_due() {
                self.leader
                    .advance(self.now, self.log_has_space, &mut self.out);
            }
            if self.out.commands.is_empty() {
                return self.out.replies.drain(..).map(|it| it.1).collect();
            }
            for command in std::mem::take(&mut self.out.commands) {
                let command = RoomCommand::decode(&encode(&command)).unwrap();
                self.leader.apply(self.now, &command, &mut self.out);
                self.follower.apply(self.now, &command, &mut self.out);
                self.entries += 1;
                self.format = self.format.max(command.format());
            }
        }
    }

    fn is_due(&self) -> bool {
        self.leader
            .next_deadline_ms()
            .is_some_and(|at_ms| at_ms <= self.now.ms)
    }

    fn only_reply(&mut self) -> RoomResult {
        let [reply] = self.commit().try_into().unwrap();
        reply
    }

    fn send(&mut self, request: RoomRequest<&str>) {
        self.leader.request(
            self.now,
            ROOM.as_bytes(),
            self.connection,
            request,
            (),
            &mut self.out,
        );
    }

    fn call(&mut self, request: RoomRequest<&str>) -> RoomReply {
        self.send(request);
        self.only_reply().unwrap()
    }

    fn info(&mut self) -> RoomInfo {
        info_of(self.call(RoomRequest::Heartbeat))
    }

    /// Each visitor has a new address.
    fn join(&mut self, visitors: usize) -> Vec<RoomResult> {
        for _ in 0..visitors {
            self.addresses_used += 1;
            self.send(join_from(ipv4(!self.addresses_used)));
        }
        self.commit()
    }

    fn poll(&mut self, number: u64) -> RoomReply {
        self.call(poll(number))
    }

    fn create(&mut self, name: &str, settings: Settings) -> RoomResult {
        self.leader
            .create(name, header(settings), (), &mut self.out);
        self.only_reply()
    }

    fn change(&mut self, change: Change) {
        self.try_change(change).unwrap();
    }

    fn try_change(&mut self, change: Change) -> RoomResult {
        self.leader.change(ROOM, change, (), &mut self.out);
        self.only_reply()
    }

    fn set_paused(&mut self, is_paused: bool) {
        self.change(Change {
            is_paused: Some(is_paused),
            ..Change::default()
        });
    }

    /// Advances the time while no gateway is connected.
    fn skip(&mut self, ms: u64) {
        (self.now.ms, self.now.unix_ms) = (self.now.ms + ms, self.now.unix_ms + ms);
    }

    /// Advances the time while a gateway sends heartbeats.
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / ROOM_HEARTBEAT_MS {
            self.skip(ROOM_HEARTBEAT_MS);
            self.call(RoomRequest::Heartbeat);
        }
    }

    /// Like [`Self::run`], but runs the leader's timers on time. Returns the replies other than the heartbeats'.
    fn run_timers(&mut self, ms: u64) -> Vec<RoomReply> {
        let mut replies = Vec::new();
        for _ in 0..ms {
            self.skip(1);
            if self.now.ms.is_multiple_of(ROOM_HEARTBEAT_MS) {
                self.send(RoomRequest::Heartbeat);
            }
            replies.extend(self.commit().into_iter().map(Result::unwrap));
        }
        replies.retain(|reply| !matches!(reply, RoomReply::Info(_)));
        replies
    }

    fn fail_over(&mut self) {
        assert_eq!(self.leader.state_sum(), self.follower.state_sum());
        self.leader.step_down(&mut self.out);
        std::mem::swap(&mut self.leader, &mut self.follower);
        self.leader.set_usable_format(CommandFormat::NEWEST);
        self.leader.lead(self.now.ms);
    }

    fn restart_follower_from_snapshot(&mut self) {
        let mut capture = self.follower.capture();
        self.follower = RoomTable::new(self.limits, Arc::default());
        while let Some((_, chunk)) = capture.next_chunk() {
            for command in commands_in_chunk(&chunk).unwrap() {
                self.follower
                    .apply(self.now, &command.unwrap(), &mut self.out);
            }
        }
    }

    fn status(&self) -> RoomStatus {
        self.leader
            .status(self.now)
            .into_iter()
            .find(|it| it.name == ROOM)
            .unwrap()
    }

    fn activity(&self) -> Activity {
        self.status().activity.unwrap()
    }
}

fn paused(rate_per_min: u32) -> Settings {
    Settings {
        is_paused: true,
        ..Settings::new(rate_per_min)
    }
}

fn header(settings: Settings) -> Header {
    Header::new(ROOM_ID, SigningKey([9; 32]), settings)
}

const fn ipv4(bits: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from_bits(bits))
}

const fn join_from(address: IpAddr) -> RoomRequest<&'static str> {
    RoomRequest::Join {
        room_id: ROOM_ID,
        address,
    }
}

fn poll(number: u64) -> RoomRequest<&'static str> {
    RoomRequest::Poll {
        room_id: ROOM_ID,
        number,
        issued_s: 0,
    }
}

fn waiting(number: u64, ahead: u32) -> RoomReply {
    RoomReply::Waiting { number, ahead }
}

fn info_of(reply: RoomReply) -> RoomInfo {
    match reply {
        RoomReply::Info(info) => *info,
        other => panic!("{other:?}"),
    }
}

fn is_called(reply: &RoomReply) -> bool {
    matches!(reply, RoomReply::Called { .. })
}

fn encode(command: &RoomCommand) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    assert!(payload.len() <= ticketing_raftlog::limits::MAX_PAYLOAD_BYTES);
    payload
}
