//! The information for a visitor who may not enter yet. It is sent as JSON, or rendered into the waiting page.

use serde::{Serialize, Serializer};
use ticketing_core::rooms::DrawStatus;
use ticketing_protocol::extension::{HealthFailure, RoomState};

use super::limits::{DRAWN_POLLS_PER_S, OPENING_LAG_MS, POLL_MAX_MS, POLL_MIN_MS, SETTLED_AGE_S};
use super::room::Room;
use super::visitor::{Expired, Place, Visitor};

/// How long a visitor should wait before retrying a failed poll or a refused join.
const RETRY_MS: u64 = 6_000;
/// Estimates assume that calls run for at least this part of the time. Otherwise they would be huge after a
/// long suspension.
const CALLING_PER_MILLE_MIN: u16 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Waiting,
    Suspended,
    Scheduled,
    Paused,
    Closed,
    Full,
    Limited,
    PassLimited,
    Unavailable,
    NoCookies,
    Joining,
}

#[derive(Clone, Serialize)]
pub(super) struct Notice {
    pub state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired: Option<Expired>,
    /// Why the link that the visitor has just opened gave no pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_percent: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub estimated_wait_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opens_in_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draw: Option<Box<DrawStatus>>,
    pub retry_after_ms: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub title: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl State {
    /// In the order of the declaration.
    pub const ALL: [Self; 11] = [
        Self::Waiting,
        Self::Suspended,
        Self::Scheduled,
        Self::Paused,
        Self::Closed,
        Self::Full,
        Self::Limited,
        Self::PassLimited,
        Self::Unavailable,
        Self::NoCookies,
        Self::Joining,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Suspended => "suspended",
            Self::Scheduled => "scheduled",
            Self::Paused => "paused",
            Self::Closed => "closed",
            Self::Full => "full",
            Self::Limited => "limited",
            Self::PassLimited => "pass_limited",
            Self::Unavailable => "unavailable",
            Self::NoCookies => "no_cookies",
            Self::Joining => "joining",
        }
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl Notice {
    /// The notice for a visitor without a number.
    pub fn new(state: State, room: Option<&Room>) -> Self {
        Self {
            state,
            reason: None,
            expired: None,
            invitation: None,
            number: None,
            position: None,
            progress_percent: None,
            estimated_wait_s: None,
            opens_in_s: None,
            draw: room.and_then(draw_of),
            retry_after_ms: poll_interval_ms(match state {
                State::Closed => *POLL_MAX_MS,
                State::Joining => *POLL_MIN_MS,
                _ => RETRY_MS,
            }),
            title: room.map(|it| it.info.title.clone()).unwrap_or_default(),
            message: room.map(|it| it.info.message.clone()).unwrap_or_default(),
        }
    }

    /// The notice for a waiting visitor. The estimated wait is computed from the shown position, so that the
    /// two agree.
    pub fn queued(room: &Room, place: Place) -> Self {
        let opens_in_ms = room.opens_in_ms();
        let queue_ms = u64::from(place.position) * 60_000 / u64::from(room.info.rate_per_min);
        let state = match room.info.state {
            RoomState::Open if opens_in_ms > 0 => State::Scheduled,
            RoomState::Open if room.info.suspension.is_some() => State::Suspended,
            RoomState::Open => State::Waiting,
            RoomState::Paused => State::Paused,
            RoomState::Closed => State::Closed,
        };
        let (reason, calling_per_mille) = (
            room.info.suspension.filter(|_| state == State::Suspended),
            room.info.calling_per_mille,
        );
        // A timeout means an overloaded shop, whose suspensions are short enough for an estimate. After any
        // other failure, it is unknown when calls will resume.
        let has_estimate = room.info.state == RoomState::Open
            && reason.is_none_or(|it| it == HealthFailure::Timeout && calling_per_mille > 0);
        let wait_ms = opens_in_ms
            + queue_ms * 1_000 / u64::from(calling_per_mille.max(CALLING_PER_MILLE_MIN));
        let advanced = place.position_max.saturating_sub(place.position);
        Self {
            state,
            reason: reason.map(HealthFailure::name),
            expired: place.expired,
            invitation: None,
            number: Some(place.number),
            position: Some(place.position),
            progress_percent: Some(
                (100 * u64::from(advanced))
                    .checked_div(place.position_max.into())
                    .unwrap_or(100),
            ),
            estimated_wait_s: has_estimate.then(|| wait_ms.div_ceil(1_000)),
            opens_in_s: (state == State::Scheduled).then(|| opens_in_ms.div_ceil(1_000)),
            draw: draw_of(room),
            // Ignore suspensions when timing the next poll, because the shop may recover at any moment.
            retry_after_ms: next_poll_ms(
                opens_in_ms + queue_ms,
                room.clock_s().saturating_sub(place.issued_s),
            ),
            title: room.info.title.clone(),
            message: room.info.message.clone(),
        }
    }

    /// The notice for a number that has no place until the draw. `others` are the other present numbers.
    pub fn undrawn(room: &Room, place: Place, others: u32) -> Self {
        let opens_in_ms = room.opens_in_ms();
        let state = match room.info.state {
            RoomState::Open => State::Scheduled,
            RoomState::Paused => State::Paused,
            RoomState::Closed => State::Closed,
        };
        Self {
            expired: place.expired,
            number: Some(place.number),
            opens_in_s: (state == State::Scheduled).then(|| opens_in_ms.div_ceil(1_000)),
            retry_after_ms: next_undrawn_poll_ms(opens_in_ms, others),
            ..Self::new(state, Some(room))
        }
    }

    /// Whether the visitor has a number, but has not been told its place in the draw.
    pub fn lacks_position(&self) -> bool {
        self.number.is_some() && self.position.is_none()
    }

    /// The notice during an outage or an overload. A waiting visitor sees the last known position. The next
    /// poll comes soon, so that it can reach a working gateway before the number becomes absent.
    pub fn unavailable(room: &Room, visitor: Option<Visitor>) -> Self {
        match visitor {
            Some(Visitor::Waiting(place)) if room.may_lack_position(place) => Self {
                number: Some(place.number),
                ..Self::new(State::Unavailable, Some(room))
            },
            Some(Visitor::Waiting(place)) => Self {
                state: State::Unavailable,
                reason: None,
                estimated_wait_s: None,
                opens_in_s: None,
                retry_after_ms: poll_interval_ms(RETRY_MS),
                ..Self::queued(room, place)
            },
            Some(Visitor::Admitted(_)) | None => Self::new(State::Unavailable, Some(room)),
        }
    }
}

fn draw_of(room: &Room) -> Option<Box<DrawStatus>> {
    Some(Box::new(room.info.draw?.into()))
}

/// The time until the next poll, which is about a quarter of the expected wait.
///
/// A new number also polls at [`SETTLED_AGE_S`]. Until then its position includes clients that joined and left
/// at once, so its estimate may be far too long.
fn next_poll_ms(wait_ms: u64, age_s: u32) -> u64 {
    let interval_ms = poll_interval_ms(wait_ms / 4);
    match u64::from(SETTLED_AGE_S.saturating_sub(age_s)) * 1_000 {
        left_ms if left_ms >= *POLL_MIN_MS => interval_ms.min(left_ms),
        _ => interval_ms,
    }
}

/// The time until the next poll before a draw. Any number may be drawn first, so every visitor polls as soon after
/// the opening as the size of the crowd allows. Otherwise scripts, which poll faster, would enter before the fans
/// that were drawn ahead of them.
fn next_undrawn_poll_ms(opens_in_ms: u64, others: u32) -> u64 {
    let spread_ms = (u64::from(others) * 1_000 / DRAWN_POLLS_PER_S)
        .max(*POLL_MIN_MS)
        .min(*POLL_MAX_MS);
    let after_opening_ms = opens_in_ms + OPENING_LAG_MS + fastrand::u64(..=spread_ms);
    after_opening_ms
        .min(poll_interval_ms(*POLL_MAX_MS))
        .max(*POLL_MIN_MS)
}

/// Varies the time by up to 20% either way, so that a crowd does not poll in step. It clamps before varying
/// too, or all long waits would get exactly the maximum.
fn poll_interval_ms(wanted_ms: u64) -> u64 {
    let clamp = |ms: u64| ms.max(*POLL_MIN_MS).min(*POLL_MAX_MS);
    let middle_ms = clamp(wanted_ms);
    fastrand::u64(clamp(middle_ms * 4 / 5)..=clamp(middle_ms * 6 / 5))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rooms::room::tests::room;

    #[test]
    fn the_estimate_follows_the_real_rate() {
        use HealthFailure::{TextMissing, Timeout};
        let place = Place::new(1, Default::default(), 0, 400).moved_to(100);
        for (health, wait_s) in [
            ((None, 1_000), Some(100)),
            ((None, 250), Some(400)),
            ((None, 0), Some(1_000)),
            ((Some(Timeout), 250), Some(400)),
            ((Some(Timeout), 0), None),
            ((Some(TextMissing), 900), None),
        ] {
            let notice = Notice::queued(
                &room(|it| (it.suspension, it.calling_per_mille) = health),
                place,
            );
            assert_eq!(
                (notice.estimated_wait_s, notice.progress_percent),
                (wait_s, Some(75))
            );
        }
    }

    #[test]
    fn a_new_number_polls_once_the_one_shot_clients_ahead_are_absent() {
        assert_eq!(next_poll_ms(500_000, 2), 11_000);
        assert!(next_poll_ms(500_000, 13) >= 24_000 && next_poll_ms(0, 2) <= 2_400);
    }

    #[test]
    fn every_visitor_polls_soon_after_a_draw_and_a_large_crowd_is_spread_out() {
        for (others, spread_ms) in [(5_000, 2_000), (50_000, 10_000), (1_000_000, 30_000)] {
            let lateness_ms = (0..1_000).map(|visitor| {
                let mut opens_in_ms: i64 = 100_000 + 37 * visitor;
                while opens_in_ms > 0 {
                    opens_in_ms -= next_undrawn_poll_ms(opens_in_ms as u64, others) as i64;
                }
                -opens_in_ms as u64
            });
            let latest_ms = lateness_ms.max().unwrap();
            assert!(
                (spread_ms / 2..=spread_ms + OPENING_LAG_MS).contains(&latest_ms),
                "{others}: {latest_ms}"
            );
        }
    }

    #[test]
    fn intervals_are_bounded_and_spread() {
        for (wanted_ms, range) in [
            (0, 2_000..=2_400),
            (10_000, 8_000..=12_000),
            (u64::MAX, 24_000..=30_000),
        ] {
            let all = [wanted_ms; 100].map(poll_interval_ms);
            assert!(all.iter().all(|it| range.contains(it)) && all != [all[0]; 100]);
        }
    }
}
