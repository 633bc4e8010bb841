//! The room operations of `/v1`. The doc comments of their types are the text of the OpenAPI document.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ticketing_client::{Client, InvalidArgument, RoomError};
use ticketing_core::auth::credentials::GATEWAY_CREDENTIAL_REMEDY;
use ticketing_protocol::extension::{RoomReply, RoomRequest, RoomState, is_valid_room_name};
use utoipa::ToSchema;

use crate::problem::{Code, Problem};

pub(super) const INVALID_NAME: &str = "a room's name has 1 to 128 letters, digits and -_.: characters, \
    with single slashes between its parts, of which none is . or ..";

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"room": "sale", "message": "Sold out"})))]
pub(crate) struct CloseRequest {
    room: RoomName,
    /// The text for visitors: at most 500 bytes without control characters.
    #[schema(pattern = r"^[^\x00-\x1f\x7f-\x9f]{0,500}$")]
    message: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"room": "sale"})))]
pub(crate) struct ReopenRequest {
    room: RoomName,
}

/// As given to `ticketing room create`.
#[derive(Deserialize, ToSchema)]
#[schema(pattern = r"^[A-Za-z0-9_.:/-]{1,128}$")]
struct RoomName(String);

#[derive(Serialize, ToSchema)]
pub(crate) struct RoomStatus {
    /// The state after the change.
    #[schema(pattern = "^(open|scheduled|paused|closed)$")]
    state: &'static str,
}

/// Close a waiting room
///
/// The room shows the message, and neither issues nor calls numbers. Running sessions continue. A room that
/// an operator has closed keeps its message. It is safe to repeat, and takes at most 5 s.
#[utoipa::path(post, path = "/v1/rooms/close", tag = "rooms", request_body = CloseRequest, responses(
    (status = 200, description = "The room is closed", body = RoomStatus),
    (status = 422, body = Problem, content_type = "application/problem+json",
        description = "`invalid`: the message exceeds 500 bytes of UTF-8, or a part of the name between \
            slashes is empty, `.` or `..`"),
    (status = "4XX", body = Problem, content_type = "application/problem+json",
        description = "424: `indeterminate`, `misconfigured`. 401: `unauthorized`. 403: `forbidden`. \
            Others: `invalid`, with 404 for an unknown room"),
))]
pub(crate) async fn close_room(
    client: &Client,
    request: CloseRequest,
) -> Result<RoomStatus, Problem> {
    let message = request.message.unwrap_or_default();
    change(client, &request.room.0, RoomRequest::Close { message }).await
}

/// Reopen a waiting room
///
/// Undoes the shop's close, but not an operator's close or pause. Visitors keep their order. It is safe to
/// repeat, and takes at most 5 s.
#[utoipa::path(post, path = "/v1/rooms/reopen", tag = "rooms", request_body = ReopenRequest, responses(
    (status = 200, description = "The shop's close is undone; see `state`", body = RoomStatus),
    (status = "4XX", body = Problem, content_type = "application/problem+json",
        description = "As for /v1/rooms/close"),
))]
pub(crate) async fn reopen_room(
    client: &Client,
    request: ReopenRequest,
) -> Result<RoomStatus, Problem> {
    change(client, &request.room.0, RoomRequest::Reopen).await
}

pub(super) fn unknown_room(name: &str) -> String {
    format!(
        "there is no room named {name}; correct the name, or run `ticketing room create {name} --rate RATE`"
    )
}

pub(super) fn forbidden_room(name: &str) -> String {
    format!(
        "the room {name} is outside the prefixes of the gateway's credential; use a name that starts with one of them"
    )
}

pub(super) fn application_token() -> String {
    format!(
        "the gateway uses an application's token, which may not serve rooms; {GATEWAY_CREDENTIAL_REMEDY}"
    )
}

async fn change(client: &Client, name: &str, request: RoomRequest) -> Result<RoomStatus, Problem> {
    if !is_valid_room_name(name) {
        return Err(Code::Invalid
            .because(INVALID_NAME)
            .unprocessable()
            .at("room"));
    }
    let reply = client
        .room(name, request)
        .await
        .map_err(|error| match error {
            RoomError::Unavailable => {
                Code::Indeterminate.because(format_args!("{error}; repeat the request"))
            }
            RoomError::InvalidArgument(InvalidArgument::PermissionDenied) => {
                Code::Forbidden.because(forbidden_room(name))
            }
            RoomError::InvalidArgument(cause) => cause.into(),
        })?;
    let RoomReply::Info(info) = reply else {
        return Err(Code::Invalid
            .because(unknown_room(name))
            .with_status(StatusCode::NOT_FOUND));
    };
    let state = match info.state {
        RoomState::Open if info.opens_in_ms > 0 => "scheduled",
        RoomState::Open => "open",
        RoomState::Paused => "paused",
        RoomState::Closed => "closed",
    };
    Ok(RoomStatus { state })
}
