//! The kinds of visitor that a verified cookie can describe. [`super::cookie`] has the encoding.
//!
//! All times are on the room clock.

use ticketing_core::rooms::{Invitation, Network};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visitor {
    /// Has a number that had not been called at the last poll.
    Waiting(Place),
    /// Was given a pass. The pass may since have ended or been voided, which `Room::accepts_pass` checks.
    Admitted(Pass),
}

/// A number in the queue, and the progress that the waiting page last showed for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub number: u64,
    /// The network from which the visitor took the number.
    pub home: Network,
    pub issued_s: u32,
    /// How many visitors were shown as being ahead.
    pub position: u32,
    /// The highest `position` so far, at which the progress bar is empty.
    pub position_max: u32,
    /// Set if the visitor had to queue again, so that the page can say why.
    pub expired: Option<Expired>,
}

/// The permission to enter the shop until `ends_s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    pub bearer: Bearer,
    /// When a called visitor took its number. For the other bearers, when the pass was created.
    pub issued_s: u32,
    pub ends_s: u32,
    /// The original `ends_s`, from which the limit on renewals is counted.
    pub first_ends_s: u32,
    /// The room's generation when the pass was created. A room voids its passes by raising its generation.
    pub generation: u32,
}

/// The kinds of visitor that can have a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bearer {
    /// Took `number` from the network `home`, and waited until it was called.
    Called { number: u64, home: Network },
    /// Opened the link of the invitation with this serial number.
    Invited { serial: u64 },
    /// A gateway that fetches the room's health URL through the proxy.
    HealthCheck,
}

/// Why a visitor's previous cookie is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expired {
    /// The pass has ended, or was voided.
    Session = 1,
    /// The number was retired while its visitor was away: it was absent too long, was evicted, or its session
    /// ended unused.
    Number,
    /// An invited visitor's pass has ended, or was voided.
    InvitedSession,
}

/// Why an invitation's link gave no pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InvalidInvitation {
    /// The token is cut off or altered, or belongs to another room.
    Damaged,
    Expired,
    /// `room end-sessions --invitations` has voided it.
    Withdrawn,
    /// The link is valid, but the room is closed.
    Closed,
    /// The link is valid, but its pass is over the pass limit.
    Overused,
}

impl Visitor {
    /// The number to poll for this visitor, or `None` if the visitor never took one.
    ///
    /// The number of an ended pass is polled too, because the leader may still accept it. The room clock stops
    /// while the cluster is down, but the gateway's copy of that clock runs on.
    pub(super) fn place(self) -> Option<Place> {
        match self {
            Self::Waiting(place) => Some(place),
            Self::Admitted(pass) => match pass.bearer {
                Bearer::Called { number, home } => Some(Place::new(number, home, pass.issued_s, 0)),
                Bearer::Invited { .. } | Bearer::HealthCheck => None,
            },
        }
    }

    /// The reason that the page gives if this visitor has to take a new number.
    pub(super) fn expiry_reason(self) -> Expired {
        match self {
            Self::Waiting(_) => Expired::Number,
            Self::Admitted(pass) => match pass.bearer {
                Bearer::Invited { .. } => Expired::InvitedSession,
                Bearer::Called { .. } | Bearer::HealthCheck => Expired::Session,
            },
        }
    }
}

impl Place {
    pub(super) fn new(number: u64, home: Network, issued_s: u32, position: u32) -> Self {
        Self {
            number,
            home,
            issued_s,
            position,
            position_max: position,
            expired: None,
        }
    }

    /// Updates the position after a poll has found `ahead` present numbers before this one.
    ///
    /// The count rises whenever an absent visitor returns. Small rises are hidden, so that the queue does not
    /// seem to run backward: up to 10% or 2 positions, whichever is more.
    pub(super) fn moved_to(self, ahead: u32) -> Self {
        let position = match ahead.checked_sub(self.position) {
            Some(rise) if rise <= (self.position / 10).max(2) => self.position,
            _ => ahead,
        };
        Self {
            position,
            position_max: self.position_max.max(position),
            ..self
        }
    }

    /// Sets the first position of a number that had none before its draw.
    pub(super) fn starting_at(self, ahead: u32) -> Self {
        Self {
            position: ahead,
            position_max: ahead,
            ..self
        }
    }

    pub(super) fn into_pass(self, ends_s: u32, generation: u32) -> Pass {
        let Self {
            number,
            home,
            issued_s,
            ..
        } = self;
        Pass {
            bearer: Bearer::Called { number, home },
            issued_s,
            ends_s,
            first_ends_s: ends_s,
            generation,
        }
    }
}

impl Bearer {
    /// Identifies the bearer within its room. The shop receives it in `Ticketing-Visitor`.
    pub(super) fn id(self) -> u64 {
        match self {
            Self::Called { number, .. } => number,
            Self::Invited { serial } => Invitation::visitor_id(serial),
            Self::HealthCheck => Invitation::VISITOR_BASE,
        }
    }
}

impl Expired {
    pub(super) const ALL: [Self; 3] = [Self::Session, Self::Number, Self::InvitedSession];
}

impl InvalidInvitation {
    pub const ALL: [Self; 5] = [
        Self::Damaged,
        Self::Expired,
        Self::Withdrawn,
        Self::Closed,
        Self::Overused,
    ];

    /// The name in JSON, in templates and in the cookie that remembers it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Expired => "expired",
            Self::Withdrawn => "withdrawn",
            Self::Closed => "closed",
            Self::Overused => "overused",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_rise_is_hidden() {
        let shown = |before, ahead| {
            Place::new(1, Network(1), 0, before)
                .moved_to(ahead)
                .position
        };
        assert_eq!([2, 3].map(|it| shown(0, it)), [0, 3]);
        assert_eq!([499, 550, 551].map(|it| shown(500, it)), [499, 500, 551]);
    }

    #[test]
    fn only_visitors_from_the_queue_are_polled() {
        let place = Place::new(7, Network(1), 10, 0);
        let pass = place.into_pass(100, 2);
        let admitted = |bearer| Visitor::Admitted(Pass { bearer, ..pass });
        for (visitor, polled, reason) in [
            (Visitor::Waiting(place), Some(place), Expired::Number),
            (Visitor::Admitted(pass), Some(place), Expired::Session),
            (
                admitted(Bearer::Invited { serial: 7 }),
                None,
                Expired::InvitedSession,
            ),
            (admitted(Bearer::HealthCheck), None, Expired::Session),
        ] {
            assert_eq!((visitor.place(), visitor.expiry_reason()), (polled, reason));
        }
    }
}
