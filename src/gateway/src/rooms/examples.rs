//! The notices with which a template is tested before a visitor sees it.

use ticketing_core::rooms::{DrawSetting, DrawStatus};
use ticketing_protocol::extension::{DrawSeed, HealthFailure};
use ticketing_protocol::limits::{ROOM_MESSAGE_MAX_BYTES, ROOM_TITLE_MAX_BYTES};

use super::notice::{Notice, State};
use super::visitor::{Expired, InvalidInvitation};

/// Every state, with and without its optional values, and with the longest texts.
pub(super) fn examples() -> impl Iterator<Item = Notice> {
    use State::{
        Closed, Full, Joining, Limited, NoCookies, PassLimited, Paused, Scheduled, Suspended,
        Unavailable, Waiting,
    };
    let mut notices = [
        Closed,
        Full,
        Limited,
        PassLimited,
        Unavailable,
        NoCookies,
        Joining,
    ]
    .map(|it| Notice::new(it, None))
    .to_vec();
    let states = [Waiting, Scheduled, Paused, Closed, Unavailable].map(|it| (it, None));
    for (state, reason) in states
        .into_iter()
        .chain(HealthFailure::ALL.map(|it| (Suspended, Some(it))))
    {
        for value in [0, u64::from(u32::MAX)] {
            let has_estimate = matches!(state, Waiting | Scheduled)
                || reason == Some(HealthFailure::Timeout) && value > 0;
            notices.push(Notice {
                reason: reason.map(HealthFailure::name),
                number: Some(value + 1),
                position: Some(value as u32),
                progress_percent: Some(value.min(100)),
                estimated_wait_s: has_estimate.then_some(value),
                opens_in_s: (state == Scheduled).then_some(value),
                ..Notice::new(state, None)
            });
        }
    }
    notices.into_iter().flat_map(with_and_without_texts)
}

/// The states of a visitor whose place is not drawn yet.
pub(super) fn examples_without_position() -> impl Iterator<Item = Notice> {
    let states = [
        State::Scheduled,
        State::Paused,
        State::Closed,
        State::Unavailable,
    ];
    let notices = states.map(|state| Notice {
        number: Some(u32::MAX.into()),
        opens_in_s: (state == State::Scheduled).then_some(0),
        draw: Some(draw(false)),
        ..Notice::new(state, None)
    });
    notices.into_iter().flat_map(with_and_without_texts)
}

fn with_and_without_texts(notice: Notice) -> impl Iterator<Item = Notice> {
    let variants = InvalidInvitation::ALL
        .into_iter()
        .zip(Expired::ALL.into_iter().cycle());
    let longest = variants.zip([false, true].into_iter().cycle());
    let longest = Vec::from_iter(longest.map(|((invitation, expired), is_drawn)| Notice {
        expired: Some(expired),
        invitation: Some(invitation.name()),
        draw: Some(draw(
            is_drawn && !(notice.lacks_position() && notice.state == State::Scheduled),
        )),
        title: "\"".repeat(ROOM_TITLE_MAX_BYTES),
        message: "\"".repeat(ROOM_MESSAGE_MAX_BYTES),
        ..notice.clone()
    }));
    longest.into_iter().chain([notice])
}

fn draw(is_drawn: bool) -> Box<DrawStatus> {
    let draw = DrawSetting {
        seed: DrawSeed([0; 32]),
        first: u32::MAX.into(),
        count: is_drawn.then_some(u32::MAX.into()),
    };
    Box::new(draw.public().into())
}
