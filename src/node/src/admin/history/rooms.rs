//! The history behind the dashboard's charts of waiting rooms. Idle rooms add no points, so a finished sale
//! stays visible.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use ticketing_core::rooms::RoomStatus;

use crate::limits::HISTORY_ROOM_POINTS;

/// How many samples the node's history takes for each point of a room.
pub(super) const SAMPLES_PER_POINT: u64 = 2;

/// One point of a room's charts, taken from its [`RoomStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RoomPoint {
    /// The point's time, by the clock of the node that stores it.
    at_ms: u64,
    name: Box<str>,
    is_suspended: bool,
    rate_per_min: u32,
    issued: u64,
    waiting: u32,
    absent: u32,
    called: u64,
    entered: u64,
    wait_s: Option<u32>,
    health_ms: Option<u32>,
}

/// The points of all rooms, oldest first.
#[derive(Debug, Default)]
pub(super) struct RoomHistory(VecDeque<RoomPoint>);

impl RoomPoint {
    /// `None` on a follower, or if the room has no waiting visitor and no recent call or entry.
    pub fn new(room: RoomStatus) -> Option<Self> {
        let activity = room
            .activity
            .filter(|it| it.waiting + it.called_per_min + it.entered_per_min > 0)?;
        Some(Self {
            at_ms: 0,
            name: room.name.into(),
            is_suspended: room.state == "suspended",
            rate_per_min: room.rate_per_min,
            issued: room.issued,
            waiting: activity.waiting as u32,
            absent: activity.absent as u32,
            called: room.called,
            entered: activity.entered,
            wait_s: activity.wait_s.map(|it| it as u32),
            health_ms: room.health.map(|it| it.duration_ms),
        })
    }
}

impl RoomHistory {
    pub fn record(&mut self, at_ms: u64, points: Vec<RoomPoint>) {
        // If the clock was set back, drop the points that now lie in the future.
        self.0
            .truncate(self.0.partition_point(|it| it.at_ms < at_ms));
        self.0
            .extend(points.into_iter().map(|it| RoomPoint { at_ms, ..it }));
        self.0
            .drain(..self.0.len().saturating_sub(HISTORY_ROOM_POINTS));
    }

    pub fn after(&self, after_ms: u64) -> Vec<RoomPoint> {
        self.0
            .range(self.0.partition_point(|it| it.at_ms <= after_ms)..)
            .cloned()
            .collect()
    }
}

#[test]
fn a_sale_outlasts_idle_time_and_is_bounded() {
    let (mut history, limit) = (RoomHistory::default(), HISTORY_ROOM_POINTS as u64);
    for at_ms in 1..3 * limit {
        history.record(
            at_ms,
            vec![RoomPoint::default(); (at_ms <= limit + 10).into()],
        );
    }
    assert!(
        history
            .after(0)
            .iter()
            .map(|it| it.at_ms)
            .eq(11..=limit + 10)
    );
    history.record(20, Vec::new());
    assert_eq!(history.after(15).len(), 4);
}
