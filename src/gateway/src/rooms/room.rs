//! A gateway's copy of a room, with which it accepts, renews and issues passes without the leader.

use std::cell::RefCell;
use std::rc::Rc;

use ticketing_core::rooms::Invitation;
use ticketing_core::rooms::limits::RENEWED_SESSIONS_MAX;
use ticketing_protocol::extension::{RoomInfo, RoomState};
use tokio::time::Instant;

use super::cookie::Signer;
use super::limits::{HEALTH_PASS_MARGIN_S, LEADER_SILENCE_MAX, RENEWALS_PER_SESSION};
use super::refusals::RecentRefusals;
use super::visitor::{Bearer, InvalidInvitation, Pass, Place};

/// A room as the leader described it in the reply to one heartbeat.
pub(super) struct Room {
    pub info: Box<RoomInfo>,
    pub cookies: Signer,
    pub refusals: Rc<RefCell<RecentRefusals>>,
    received_at: Instant,
}

impl Room {
    pub fn new(name: &str, info: Box<RoomInfo>, refusals: Rc<RefCell<RecentRefusals>>) -> Self {
        Self {
            cookies: Signer::new(name, &info.key),
            info,
            refusals,
            received_at: Instant::now(),
        }
    }

    pub fn clock_s(&self) -> u32 {
        ((self.info.clock_ms + self.age_ms()) / 1_000) as u32
    }

    pub fn opens_in_ms(&self) -> u64 {
        self.info.opens_in_ms.saturating_sub(self.age_ms())
    }

    pub fn is_leader_silent(&self) -> bool {
        self.received_at.elapsed() > LEADER_SILENCE_MAX
    }

    /// Whether the cookie may date from before the number's draw, so that its position of 0 means nothing.
    pub fn may_lack_position(&self, place: Place) -> bool {
        place.position_max == 0
            && self
                .info
                .draw
                .is_some_and(|draw| draw.includes(place.number))
    }

    pub fn accepts_pass(&self, pass: &Pass) -> bool {
        let generation_min = match pass.bearer {
            Bearer::Called { .. } => {
                // The opening starts a new generation. Apply it on time, even if the leader is unreachable.
                let has_opened = self.info.opens_in_ms > 0 && self.opens_in_ms() == 0;
                self.info.generation.saturating_add(has_opened.into())
            }
            Bearer::Invited { .. } => self.info.invited_generation,
            Bearer::HealthCheck => 0,
        };
        pass.generation >= generation_min && self.clock_s() < pass.ends_s
    }

    /// Extends an accepted pass to one session from now. Returns `None` if the pass cannot be renewed, or would
    /// gain too little time to be worth a new cookie.
    pub fn renew(&self, pass: Pass) -> Option<Pass> {
        let is_renewable = match pass.bearer {
            Bearer::Called { .. } => self.info.opens_in_ms == 0,
            Bearer::Invited { .. } => true,
            Bearer::HealthCheck => false,
        };
        if !is_renewable {
            return None;
        }
        let session_s = self.info.session_s;
        let limit_s = pass
            .first_ends_s
            .saturating_add(session_s.saturating_mul(RENEWED_SESSIONS_MAX));
        let wanted_s = self.end_after(session_s);
        let ends_s = wanted_s.min(limit_s);
        (ends_s > pass.ends_s && wanted_s - pass.ends_s >= session_s / RENEWALS_PER_SESSION)
            .then_some(Pass { ends_s, ..pass })
    }

    /// Exchanges an invitation's token for a pass.
    pub fn redeem(&self, token: &str, unix_s: u64) -> Result<Pass, InvalidInvitation> {
        let Invitation {
            serial,
            expires_unix_s,
        } = Invitation::verify(token, &self.info.key).ok_or(InvalidInvitation::Damaged)?;
        // Check only the start of the valid range, because the invitation may have been issued after the last
        // heartbeat.
        if serial < self.info.invitations.start {
            Err(InvalidInvitation::Withdrawn)
        } else if unix_s >= expires_unix_s.into() {
            Err(InvalidInvitation::Expired)
        } else if self.info.state == RoomState::Closed {
            Err(InvalidInvitation::Closed)
        } else {
            Ok(self.new_pass(Bearer::Invited { serial }, self.info.session_s))
        }
    }

    pub fn health_check_pass(&self) -> Pass {
        self.new_pass(
            Bearer::HealthCheck,
            self.info.health_check.timeout_ms / 1_000 + HEALTH_PASS_MARGIN_S,
        )
    }

    fn new_pass(&self, bearer: Bearer, duration_s: u32) -> Pass {
        let ends_s = self.end_after(duration_s);
        Pass {
            bearer,
            issued_s: self.clock_s(),
            ends_s,
            first_ends_s: ends_s,
            generation: self.info.generation,
        }
    }

    /// The room clock `duration_s` from now, rounded up to a second.
    fn end_after(&self, duration_s: u32) -> u32 {
        self.clock_s().saturating_add(duration_s).saturating_add(1)
    }

    fn age_ms(&self) -> u64 {
        self.received_at.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use ticketing_core::rooms::{Network, Settings};
    use ticketing_protocol::extension::SigningKey;
    use tokio::time::sleep;

    use super::*;

    /// An invitation with serial number 5 that expires at Unix time 1,000, computed with Python's `hmac`.
    const TOKEN: &str = "0000000000000005000003e8d07d41f54905b1fd42e604f8179231d2";
    const CALLED: Bearer = Bearer::Called {
        number: 1,
        home: Network(1),
    };

    pub fn room(edit: impl FnOnce(&mut RoomInfo)) -> Room {
        let mut info = RoomInfo {
            id: 1,
            key: SigningKey([1; 32]),
            state: RoomState::Open,
            suspension: None,
            rate_per_min: 60,
            calling_per_mille: 1_000,
            session_s: 1_800,
            opens_in_ms: 0,
            clock_ms: 0,
            generation: 3,
            invited_generation: 3,
            invitations: 5..5,
            pass_limit_per_min: 0,
            former_domain_until_s: 0,
            health_check_id: 0,
            health_check: Settings::new(1).health_check,
            cookie_domain: String::new(),
            title: String::new(),
            message: String::new(),
            draw: None,
        };
        edit(&mut info);
        Room::new("sale", info.into(), Rc::default())
    }

    /// Makes a request every `interval_s` until the pass ends. Returns the time of the last accepted request,
    /// and the count of renewals.
    async fn shop(room: &Room, mut pass: Pass, interval_s: u64) -> (u32, u32) {
        let (mut last_s, mut renewals) = (0, 0);
        while room.accepts_pass(&pass) {
            last_s = room.clock_s();
            if let Some(renewed) = room.renew(pass) {
                (pass, renewals) = (renewed, renewals + 1);
            }
            sleep(Duration::from_secs(interval_s)).await;
        }
        (last_s, renewals)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_renew_a_pass_for_up_to_four_sessions() {
        for (interval_s, expected) in [(10, (7_200, 90)), (1_800, (7_200, 3)), (1_801, (0, 0))] {
            let room = room(|it| it.state = RoomState::Closed);
            assert_eq!(
                shop(&room, room.new_pass(CALLED, 1_800), interval_s).await,
                expected
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_session_never_shortens_a_pass() {
        for (session_s, last_s) in [(60, 1_980), (3_600, 12_600)] {
            let room = room(|it| it.session_s = session_s);
            assert_eq!(
                shop(&room, room.new_pass(CALLED, 1_800), 30).await.0,
                last_s
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_invited_visitors_renew_before_the_opening_and_outlast_it() {
        for (opens_in_ms, last_s) in [(100_000, 90), (5_000_000, 1_800)] {
            let scheduled = || room(|it| it.opens_in_ms = opens_in_ms);
            let room = scheduled();
            assert_eq!(
                shop(&room, room.new_pass(CALLED, 1_800), 10).await,
                (last_s, 0)
            );
            assert!(room.accepts_pass(&Pass {
                generation: 4,
                ..room.new_pass(CALLED, 1)
            }));
            let room = scheduled();
            assert_eq!(
                shop(&room, room.redeem(TOKEN, 0).unwrap(), 10).await.0,
                7_200
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_pass_of_a_health_check_is_brief_and_is_not_voided() {
        let pass = room(|_| {}).health_check_pass();
        let ended = room(|it| (it.generation, it.invited_generation) = (4, 4));
        assert_eq!(shop(&ended, pass, 1).await, (17, 0));
    }

    #[test]
    fn a_damaged_expired_void_or_foreign_link_gives_no_pass() {
        use InvalidInvitation::{Closed, Damaged, Expired, Withdrawn};
        let paused = room(|it| it.state = RoomState::Paused);
        assert_eq!(
            paused.redeem(TOKEN, 999).unwrap().bearer.id(),
            1_000_000_000_000_005
        );
        assert_eq!(paused.redeem(TOKEN, 1_000), Err(Expired));
        for (other, reason) in [
            (room(|it| it.invitations = 6..6), Withdrawn),
            (room(|it| it.key.0[0] = 2), Damaged),
            (room(|it| it.state = RoomState::Closed), Closed),
        ] {
            assert_eq!(other.redeem(TOKEN, 0), Err(reason));
        }
        for bit in 0..8 * TOKEN.len() {
            let mut damaged = TOKEN.as_bytes().to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                paused.redeem(&String::from_utf8_lossy(&damaged), 0),
                Err(Damaged)
            );
            assert_eq!(paused.redeem(&TOKEN[..bit / 8], 0), Err(Damaged));
        }
    }
}
