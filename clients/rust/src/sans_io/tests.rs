//! Scripted scenarios without sockets or clocks.

mod acquire;
mod discovery;
mod links;
mod release;
mod room;

use ticketing_harness::{millis, secs};
use ticketing_protocol::extension::{
    ExtAcquire, ExtReply, ExtRequest, ParsedExt, VERSION, parse_ext_request,
};
use ticketing_protocol::{Reply, Request, SLOT_UNKNOWN};

use super::*;

struct Script {
    core: Core,
    now: Time,
}

impl Script {
    /// Three connected nodes; slot 0 leads term 1.
    fn cluster(recovery: Recovery) -> Self {
        Self::new(recovery, Mode::Cluster, 3, 0)
    }

    fn single() -> Self {
        Self::new(Recovery::Resume, Mode::Single, 2, SLOT_UNKNOWN)
    }

    fn new(recovery: Recovery, mode: Mode, links: usize, leader: u8) -> Self {
        let core = Core::new(Config {
            client_id: ClientId([7; 16]),
            name: "test".into(),
            mode,
            addresses: vec!["node:1".into(); links],
            recovery,
            silence_timeout: secs(3),
            seed: 1,
        });
        let mut script = Self {
            core,
            now: Time::ZERO,
        };
        (0..links).for_each(|link| script.connect(link, 1, leader));
        script.events();
        script
    }

    fn connect(&mut self, link: usize, term: u64, slot: u8) {
        self.core.connected(self.now, link, link as u8);
        assert!(matches!(self.sent(link)[..], [ExtRequest::Hello { .. }]));
        self.reply(
            link,
            ExtReply::Hello {
                version: VERSION,
                term,
                slot,
            },
        );
    }

    fn disconnect(&mut self, link: usize) {
        let address = "node:1".into();
        self.core
            .disconnected(self.now, link, LinkError::ClosedByServer { address });
    }

    /// Starts an acquire with a 2 s lease.
    fn acquire(&mut self, wait: Duration) -> CallId {
        let options = AcquireOptions::lease(secs(2)).wait(wait);
        self.core.acquire(self.now, key(), options).unwrap()
    }

    fn sent(&mut self, link: usize) -> Vec<ExtRequest<'static>> {
        let mut bytes = Vec::new();
        while self.core.wants_transmit(link) {
            self.core.transmit(self.now, link, &mut bytes);
        }
        let (mut rest, mut frames) = (&*bytes.leak(), Vec::new());
        while let ParsedExt::Frame { request, consumed } = parse_ext_request(rest) {
            frames.push(request.unwrap());
            rest = &rest[consumed..];
        }
        assert_eq!(rest, [0_u8; 0]);
        frames
    }

    #[track_caller]
    fn expect_attempt(&mut self, link: usize) -> ExtAcquire<'static> {
        match self.sent(link)[..] {
            [ExtRequest::Acquire(attempt)] => attempt,
            ref other => panic!("expected one acquire, got {other:?}"),
        }
    }

    /// Returns the request id.
    #[track_caller]
    fn expect_cancel(&mut self, link: usize, id: CallId) -> u64 {
        match self.sent(link)[..] {
            [
                ExtRequest::Cancel {
                    named: None,
                    request_id,
                    acquire_id,
                    key: b"k",
                },
            ] if acquire_id == id => request_id,
            ref other => panic!("expected one Cancel, got {other:?}"),
        }
    }

    /// Returns the request id.
    #[track_caller]
    fn expect_release(&mut self, link: usize, expected: u64) -> u64 {
        match self.sent(link)[..] {
            [
                ExtRequest::V3(Request::Release {
                    request_id, token, ..
                }),
            ] if token == expected => request_id,
            ref other => panic!("expected one release, got {other:?}"),
        }
    }

    fn reply(&mut self, link: usize, reply: impl Into<ExtReply>) {
        let mut bytes = Vec::new();
        reply.into().encode(&mut bytes);
        self.core.received(self.now, link, &bytes);
    }

    fn grant(&mut self, link: usize, request_id: u64, token: u64) {
        self.reply(
            link,
            ExtReply::Acquired {
                request_id,
                token,
                queued_ms: 0,
            },
        );
    }

    fn elect(&mut self, slot: u8, term: u64) {
        self.reply(slot.into(), ExtReply::Leader { term, slot });
    }

    fn advance(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(at) = self.core.next_timeout().filter(|&at| at <= until) {
            self.now = self.now.max(at);
            self.core.handle_timeout(self.now);
        }
        self.now = until;
    }

    /// Lets whole seconds pass in which `link` carries nothing but heartbeats.
    fn idle(&mut self, link: usize, seconds: u32) {
        for _ in 0..2 * seconds {
            self.advance(millis(500));
            assert_eq!(self.sent(link), [ExtRequest::Ping]);
            self.reply(link, ExtReply::Pong);
        }
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.core.poll_event()).collect()
    }

    /// Takes all events and returns the tokens or errors of the acquires that ended.
    fn results(&mut self) -> Vec<Result<u64, AcquireError>> {
        let result = |event| match event {
            Event::Acquired(_, result) => Some(result.map(|grant| grant.token)),
            _ => None,
        };
        self.events().into_iter().filter_map(result).collect()
    }
}

fn key() -> Keys {
    Keys::one("k".into()).unwrap()
}

fn moved(request_id: u64, slot: u8) -> Reply {
    Reply::Moved { request_id, slot }
}
