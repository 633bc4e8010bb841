//! A draw includes exactly the numbers from its command until the opening, and its seed never changes. Gateways
//! learn the seed only after the opening. [`super::presence`] checks the calls against the resulting places.

use ticketing_core::rooms::{DrawSetting, Settings, Shuffle, Update};
use ticketing_protocol::extension::RoomReply;

use crate::checkers::Check;

#[derive(Debug, Default)]
pub struct Draw {
    issued: u64,
    expected: Option<DrawSetting>,
    shuffle: Option<Shuffle>,
}

impl Draw {
    pub fn new(settings: &Settings) -> Self {
        Self {
            expected: settings.draw,
            ..Self::default()
        }
    }

    pub fn is_drawn(&self) -> bool {
        self.shuffle.is_some()
    }

    pub fn place_of(&self, number: u64) -> u64 {
        self.shuffle
            .as_ref()
            .map_or(number, |shuffle| shuffle.place_of(number))
    }

    pub fn committed(&mut self, update: &Update) -> Check {
        let next = self.issued + 1;
        self.issued += u64::from(update.joins);
        let Some(settings) = &update.settings else {
            return Ok(());
        };
        self.expected = self.expected.or(settings.draw.map(|draw| DrawSetting {
            first: next,
            count: None,
            ..draw
        }));
        if let Some(draw) = &mut self.expected
            && draw.count.is_none()
            && !settings.is_scheduled
        {
            let count = *draw.count.insert(next - draw.first);
            self.shuffle = Some(Shuffle::new(&draw.seed, draw.first, count));
        }
        match settings.draw == self.expected {
            true => Ok(()),
            false => Err(format!(
                "the draw is {:?}, which differs from {:?} or has another seed",
                settings.draw, self.expected
            )),
        }
    }

    pub fn replied(&self, reply: &RoomReply) -> Check {
        let expected = self.expected.map(|draw| draw.public());
        let is_valid = match reply {
            // A reply may be older than the log, but never newer.
            RoomReply::Info(info) => info.draw.is_none_or(|draw| {
                Some(draw.seed_sha256) == expected.map(|expected| expected.seed_sha256)
                    && (draw.drawn.is_none() || self.is_drawn() && Some(draw) == expected)
            }),
            RoomReply::Undrawn { number, .. } => {
                expected.is_some_and(|draw| draw.includes(*number))
            }
            RoomReply::Waiting { number, .. } => {
                self.is_drawn() || self.expected.is_none_or(|draw| *number < draw.first)
            }
            _ => true,
        };
        match is_valid {
            true => Ok(()),
            false => Err(format!(
                "{reply:?} contradicts the draw {:?}",
                self.expected
            )),
        }
    }
}
