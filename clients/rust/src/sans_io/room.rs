//! Requests for waiting rooms. They are safe to repeat, so they are retried like releases. Pending releases are
//! sent first.

use std::time::Duration;

use ticketing_protocol::extension::{RoomReply, RoomRequest, is_valid_room_message};
use ticketing_protocol::limits::ROOM_JOIN_HOLD_MS;

use super::call::{Call, Kind};
use super::link::Sent;
use super::{CallId, Core, Event, Keys, Time};
use crate::limits::{ROOM_CALLS_MAX, TRY_TIMEOUT};
use crate::{Fault, InvalidArgument, RoomError};

impl Core {
    /// Starts a request that ends with [`Event::Room`].
    #[doc(hidden)]
    pub fn room(
        &mut self,
        now: Time,
        name: Keys,
        request: RoomRequest,
    ) -> Result<CallId, RoomError> {
        if matches!(&request, RoomRequest::Close { message } if !is_valid_room_message(message)) {
            return Err(InvalidArgument::RoomMessage.into());
        }
        if !self.is_extended() {
            return Err(InvalidArgument::NeedsExtension.into());
        }
        if self.is_refused() {
            return Err(InvalidArgument::Refused(self.problem()).into());
        }
        if self.is_closed() || self.room_calls >= ROOM_CALLS_MAX {
            return Err(RoomError::Unavailable);
        }
        self.room_calls += 1;
        let deadline = match request {
            RoomRequest::Join { .. } => {
                now + TRY_TIMEOUT + Duration::from_millis(ROOM_JOIN_HOLD_MS)
            }
            _ => now + TRY_TIMEOUT,
        };
        Ok(self.start(Call::new(name, Kind::Room(request), deadline, deadline)))
    }

    pub(super) fn on_room_reply(
        &mut self,
        index: usize,
        request_id: u64,
        reply: RoomReply,
    ) -> Result<(), Fault> {
        let request = self.take_request(index, request_id, |it| matches!(it, Sent::Room))?;
        // Ignore the reply to an earlier attempt. It comes from a former leader, whose settings may be out of
        // date.
        if self
            .calls
            .get(&request.call)
            .is_some_and(|it| it.attempt == request.attempt)
        {
            self.finish_room(request.call, Ok(reply));
        }
        Ok(())
    }

    pub(super) fn finish_room(&mut self, id: CallId, result: Result<RoomReply, RoomError>) {
        self.finish(id);
        self.events.push_back(Event::Room(id, result));
    }
}
