//! Errors as RFC 9457 problem documents.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use ticketing_client::{
    AcquireError, ErrorCode, InvalidArgument, LinkError, NotAcquired, ReleaseError,
};
use ticketing_protocol::KeyError;
use utoipa::ToSchema;

const MEDIA_TYPE: &str = "application/problem+json";
pub(super) const OTHER_TERMS: &str = "this id was used with other keys, modes or lease; repeat the request \
    unchanged, and use a new id for each acquire";
const SUPERSEDED: &str = "this id has had a request with the same or a later attempt; if you are not using its \
    grant, repeat the request with a higher attempt";

/// The kind of error. After any of them, the caller must not enter its critical section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Code {
    Held,
    Overloaded,
    TimedOut,
    LeaseTooShort,
    Dismissed,
    Superseded,
    Unavailable,
    Indeterminate,
    Misconfigured,
    Unauthorized,
    Forbidden,
    Invalid,
}

/// An RFC 9457 problem document.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Problem {
    /// `urn:ticketing:problem:` followed by the code.
    r#type: Box<str>,
    title: &'static str,
    status: u16,
    pub(super) code: Code,
    /// The cause and the remedy, for people.
    detail: Box<str>,
    /// With `dismissed`: the key whose holder ended the wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Box<str>>,
    /// With `dismissed`: that holder's text.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Box<str>>,
}

impl Code {
    /// The name, status and title. Proxies and HTTP libraries retry 408, 409, 421, 425, 429 and 5xx,
    /// which would queue a caller again and multiply the load of a spike.
    pub(super) fn describe(self) -> (&'static str, u16, &'static str) {
        match self {
            Self::Held => ("held", 423, "The key is held"),
            Self::Overloaded => ("overloaded", 423, "The service is overloaded"),
            Self::Superseded => ("superseded", 412, "The attempt is not the latest"),
            Self::TimedOut => ("timed_out", 423, "The wait timed out"),
            Self::LeaseTooShort => ("lease_too_short", 423, "The grant arrived too late"),
            Self::Dismissed => ("dismissed", 410, "The holder ended the wait"),
            Self::Unavailable => ("unavailable", 424, "The service is unavailable"),
            Self::Indeterminate => ("indeterminate", 424, "The outcome is unknown"),
            Self::Misconfigured => ("misconfigured", 424, "The cluster refuses the gateway"),
            Self::Unauthorized => ("unauthorized", 401, "The bearer token is missing or wrong"),
            Self::Forbidden => ("forbidden", 403, "The request is not allowed"),
            Self::Invalid => ("invalid", 400, "The request is invalid"),
        }
    }

    pub(super) fn because(self, detail: impl ToString) -> Problem {
        let (name, status, title) = self.describe();
        Problem {
            r#type: format!("urn:ticketing:problem:{name}").into(),
            title,
            status,
            code: self,
            detail: detail.to_string().into(),
            key: None,
            reason: None,
        }
    }
}

impl Problem {
    pub(super) fn with_status(mut self, status: StatusCode) -> Self {
        self.status = status.as_u16();
        self
    }

    /// For a rule that the OpenAPI document cannot state. A request that matches it never gets 400.
    pub(super) fn unprocessable(self) -> Self {
        self.with_status(StatusCode::UNPROCESSABLE_ENTITY)
    }

    /// Names the field in the detail.
    pub(super) fn at(mut self, field: impl std::fmt::Display) -> Self {
        self.detail = format!("{field}: {}", self.detail).into();
        self
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("a standard status");
        let challenge =
            (self.code == Code::Unauthorized).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (status, challenge, json(MEDIA_TYPE, &self)).into_response()
    }
}

impl From<InvalidArgument> for Problem {
    fn from(error: InvalidArgument) -> Self {
        match error {
            InvalidArgument::PermissionDenied => {
                Code::Forbidden.because("a key is outside the prefixes of the gateway's credential")
            }
            InvalidArgument::Refused(cause) => Code::Misconfigured.because(cause),
            InvalidArgument::Key(KeyError::TooLong { .. })
            | InvalidArgument::Reason
            | InvalidArgument::RoomMessage
            | InvalidArgument::NotHeld(_)
            | InvalidArgument::MinWork { .. } => Code::Invalid.because(error).unprocessable(),
            _ => Code::Invalid.because(error),
        }
    }
}

impl From<AcquireError> for Problem {
    fn from(error: AcquireError) -> Self {
        let cause = match error {
            AcquireError::NotAcquired(cause) => cause,
            AcquireError::Indeterminate(cause) => return Code::Indeterminate.because(cause),
            AcquireError::InvalidArgument(InvalidArgument::Rejected(ErrorCode::GroupMismatch)) => {
                return Code::Invalid.because(OTHER_TERMS);
            }
            AcquireError::InvalidArgument(cause) => return cause.into(),
        };
        match &cause {
            NotAcquired::Held => Code::Held.because(cause),
            NotAcquired::Overloaded => Code::Overloaded.because(cause),
            NotAcquired::Superseded => Code::Superseded.because(SUPERSEDED),
            NotAcquired::TimedOut => Code::TimedOut.because(cause),
            NotAcquired::LeaseTooShort { left, .. } if left.is_zero() => {
                Code::LeaseTooShort.because("the lease had ended when the gateway read the grant")
            }
            NotAcquired::LeaseTooShort { .. } => Code::LeaseTooShort.because(cause),
            // Some nodes are connected, so the client's wording would mislead.
            NotAcquired::NotConnected {
                last:
                    last
                    @ (LinkError::LeaderUnreachable { .. } | LinkError::LeaderAddressUnknown { .. }),
            } => Code::Unavailable.because(last),
            NotAcquired::Dismissed { key, reason } => Self {
                key: Some(key.as_str().into()),
                reason: Some(reason.clone()),
                ..Code::Dismissed.because(&cause)
            },
            _ => Code::Unavailable.because(cause),
        }
    }
}

impl From<ReleaseError> for Problem {
    fn from(error: ReleaseError) -> Self {
        match error {
            ReleaseError::Unconfirmed(_) => Code::Indeterminate.because(error),
            ReleaseError::Superseded => Code::Superseded.because(SUPERSEDED),
            ReleaseError::InvalidArgument(cause) => cause.into(),
            ReleaseError::Rejected(ErrorCode::PermissionDenied) => {
                InvalidArgument::PermissionDenied.into()
            }
            ReleaseError::Rejected(_) => Code::Invalid
                .because(format_args!(
                    "{error}; send exactly the keys that were acquired with this token"
                ))
                .unprocessable(),
        }
    }
}

/// A response with one line of JSON. The line feed keeps `curl`'s output off the shell's prompt.
pub(super) fn json(media_type: &'static str, body: &impl Serialize) -> Response {
    let line = serde_json::to_string(body).expect("the body has only string keys") + "\n";
    ([(header::CONTENT_TYPE, media_type)], line).into_response()
}
