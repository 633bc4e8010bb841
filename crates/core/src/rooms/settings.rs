//! A room's settings, and the changes that operators and shops make to them.

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::{RoomState, is_valid_room_message};
use ticketing_protocol::limits::ROOM_MESSAGE_MAX_BYTES;

use super::limits::{RATE_PER_MIN, SESSION_S, SESSION_S_DEFAULT};
use crate::fencing::PLAUSIBLE_UNIX_MS;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub rate_per_min: u32,
    /// Applies to later calls only.
    pub session_s: u32,
    /// Compared with the leader's wall clock; 0 for none.
    pub opens_at_unix_ms: u64,
    /// Separate from `is_closed`, so that a shop cannot end a pause by closing and reopening.
    pub is_paused: bool,
    pub is_closed: bool,
    pub message: String,
}

/// New values for some of the [`Settings`]. Applying a change twice has no further effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_per_min: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opens_at_unix_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_paused: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_closed: Option<bool>,
    /// Without one, a change of state clears the message, which described the old state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl Settings {
    /// An open room with the default session.
    pub fn new(rate_per_min: u32) -> Self {
        Self {
            rate_per_min,
            session_s: SESSION_S_DEFAULT,
            opens_at_unix_ms: 0,
            is_paused: false,
            is_closed: false,
            message: String::new(),
        }
    }

    pub fn state(&self) -> RoomState {
        match (self.is_closed, self.is_paused) {
            (true, _) => RoomState::Closed,
            (_, true) => RoomState::Paused,
            _ => RoomState::Open,
        }
    }

    /// `open`, `scheduled`, `paused` or `closed`.
    pub fn state_name(&self, unix_ms: u64) -> &'static str {
        match self.state() {
            RoomState::Open if self.allows_calls(unix_ms) => "open",
            RoomState::Open => "scheduled",
            RoomState::Paused => "paused",
            RoomState::Closed => "closed",
        }
    }

    pub fn allows_calls(&self, unix_ms: u64) -> bool {
        self.state() == RoomState::Open && unix_ms >= self.opens_at_unix_ms
    }

    #[must_use]
    pub fn with(&self, change: &Change) -> Self {
        let mut new = Self {
            rate_per_min: change.rate_per_min.unwrap_or(self.rate_per_min),
            session_s: change.session_s.unwrap_or(self.session_s),
            opens_at_unix_ms: change.opens_at_unix_ms.unwrap_or(self.opens_at_unix_ms),
            is_paused: change.is_paused.unwrap_or(self.is_paused),
            is_closed: change.is_closed.unwrap_or(self.is_closed),
            message: change.message.clone().unwrap_or_default(),
        };
        if change.message.is_none() && new.state() == self.state() {
            new.message.clone_from(&self.message);
        }
        new
    }

    /// # Errors
    /// Names the first value that is out of range, and its range.
    pub fn check(&self) -> Result<(), String> {
        for (name, value, range) in [
            ("rate_per_min", self.rate_per_min, RATE_PER_MIN),
            ("session_s", self.session_s, SESSION_S),
        ] {
            if !range.contains(&value) {
                return Err(format!(
                    "{name} = {value}: must be {} to {}",
                    range.start(),
                    range.end()
                ));
            }
        }
        if self.opens_at_unix_ms >= PLAUSIBLE_UNIX_MS.end {
            return Err("the opening time must be before the year 2100".to_owned());
        }
        if !is_valid_room_message(&self.message) {
            return Err(format!(
                "the message must be one line of at most {ROOM_MESSAGE_MAX_BYTES} bytes, without control characters"
            ));
        }
        Ok(())
    }
}

impl Change {
    /// # Errors
    /// As for [`Settings::check`].
    pub fn check(&self) -> Result<(), String> {
        Settings::new(*RATE_PER_MIN.start()).with(self).check()
    }
}
