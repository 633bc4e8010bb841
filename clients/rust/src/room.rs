//! The gateway's requests for waiting rooms. They are not part of the library's interface.

use ticketing_protocol::extension::{RoomReply, RoomRequest};

use crate::driver::State;
use crate::sans_io::{Event, Keys};
use crate::{Client, InvalidArgument};

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoomError {
    /// The request may have taken effect.
    #[error("the leader is overloaded, or did not reply in time")]
    Unavailable,
    #[error(transparent)]
    InvalidArgument(#[from] InvalidArgument),
}

impl Client {
    /// Sends a request to the leader, and repeats it across leader changes for up to 5 s. A join has
    /// longer, because the leader may hold it.
    #[doc(hidden)]
    pub async fn room(&self, name: &str, request: RoomRequest) -> Result<RoomReply, RoomError> {
        let (shared, name) = (&self.handle.shared, Keys::one(name.into())?);
        let start =
            |state: &mut State| state.core.room(shared.now(), name.clone(), request.clone());
        match shared.call(&name, None, start).await? {
            Event::Room(_, result) => result,
            other => unreachable!("a room request ended with {other:?}"),
        }
    }
}
