//! Error types.

use std::sync::Arc;
use std::time::Duration;

use ticketing_protocol::handshake::HelloError;
use ticketing_protocol::{ErrorCode, KeyError, KeySetError, Malformed};

/// A failed acquire. Each variant needs different handling.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AcquireError {
    /// The caller does not hold the lock. Trying again is safe.
    #[error("not acquired: {0}")]
    NotAcquired(NotAcquired),
    /// The request was sent and its outcome is unknown. The client cancels it in the background.
    /// Do not enter the critical section.
    #[error("outcome unknown; do not enter the critical section: {0}")]
    Indeterminate(Unknown),
    /// An argument or the configuration is invalid. Nothing was acquired, and retrying will not
    /// help.
    #[error("invalid argument or configuration: {0}")]
    InvalidArgument(InvalidArgument),
}

impl AcquireError {
    /// Whether the lock may have been granted despite the error.
    pub fn is_indeterminate(&self) -> bool {
        matches!(self, Self::Indeterminate(_))
    }

    /// The name that all client libraries give this result, such as `timed_out`.
    pub fn outcome(&self) -> &'static str {
        match self {
            Self::NotAcquired(NotAcquired::Held) => "held",
            Self::NotAcquired(NotAcquired::Overloaded) => "overloaded",
            Self::NotAcquired(NotAcquired::Superseded) => "superseded",
            Self::NotAcquired(NotAcquired::TimedOut) => "timed_out",
            Self::NotAcquired(NotAcquired::Dismissed { .. }) => "dismissed",
            Self::NotAcquired(NotAcquired::LeaseTooShort { .. }) => "lease_too_short",
            Self::NotAcquired(NotAcquired::Closed) => "closed",
            Self::NotAcquired(_) => "unavailable",
            Self::Indeterminate(_) => "indeterminate",
            Self::InvalidArgument(InvalidArgument::PermissionDenied) => "permission_denied",
            Self::InvalidArgument(_) => "invalid_argument",
        }
    }
}

/// The work of a [`scope`](crate::Ticket::scope) succeeded, but may have overlapped with another holder.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lock on {keys:?} was lost before the work ended; check which writes succeeded")]
pub struct LockLost {
    /// In ascending order.
    pub keys: Vec<crate::Key>,
}

impl From<InvalidArgument> for AcquireError {
    fn from(invalid: InvalidArgument) -> Self {
        Self::InvalidArgument(invalid)
    }
}

/// Why the lock was definitely not acquired.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotAcquired {
    /// The wait timed out.
    #[error("the wait timed out")]
    TimedOut,
    /// The wait was 0, and a key is held or has waiters. Wait, or choose another key.
    #[error("the key is held")]
    Held,
    /// The server is overloaded or at a limit; the key may be free. Try again after a pause.
    #[error("the server is overloaded or at a limit; try again later")]
    Overloaded,
    #[doc(hidden)]
    #[error("the same or a later attempt was made already")]
    Superseded,
    /// The holder of a key ended the wait of this dismissible acquire. The client never retries it.
    #[error("dismissed by the holder of {key:?}: {reason:?}")]
    Dismissed {
        /// The key that the acquire was waiting for.
        key: crate::Key,
        /// The holder's text, such as "sold out".
        reason: Box<str>,
    },
    /// No connection became available during the wait.
    #[error("no connection to a server before the wait timed out (last error: {last})")]
    NotConnected {
        /// The last connection error.
        last: LinkError,
    },
    /// No leader accepted the request during the wait.
    #[error("no leader was available within the wait")]
    NoLeader,
    /// This client has too many acquires in flight.
    #[error("too many acquires in flight; raise max_pending or lower the concurrency")]
    ClientFull,
    /// The grant had less than `min_work` of its lease left, so the client released it.
    #[error(
        "granted with {left:?} of the lease left, but {needed:?} is needed; use a longer lease"
    )]
    LeaseTooShort {
        /// A lower bound on the remaining lease.
        left: Duration,
        /// The caller's `min_work`.
        needed: Duration,
    },
    /// The client was closed before the request was sent, or before the caller took its grant.
    #[error("the client is closed")]
    Closed,
}

/// Why the outcome of a sent request is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unknown {
    /// The server proposed the grant but did not learn in time whether it committed.
    #[error("the server does not know whether the grant committed")]
    Server,
    /// The connection was lost after the request was sent.
    #[error("the connection was lost before the reply ({0})")]
    ConnectionLost(LinkError),
    /// An attempt got no definite reply, and the leader was unreachable when the wait ended.
    #[error("the request got no definite reply and could not be resumed ({0})")]
    NotResumed(LinkError),
    /// Another node became the leader before the reply.
    #[error("the leader changed before the reply")]
    LeaderChanged,
    /// No reply arrived in time.
    #[error("timed out waiting for the server's reply")]
    NoReply,
    /// The client was closed before the reply.
    #[error("the client was closed before the reply")]
    Closed,
}

/// An invalid argument or configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidArgument {
    /// An invalid key.
    #[error(transparent)]
    Key(KeyError),
    /// An invalid key set.
    #[error(transparent)]
    KeySet(KeySetError),
    /// A wait beyond 255 s.
    #[error("wait of {0:?}: must be at most 255 s")]
    Wait(Duration),
    /// A lease under 1 s, or beyond 250 s.
    #[error("lease of {0:?}: must be 1 to 250 s")]
    Lease(Duration),
    /// No permits, or too many.
    #[error("{0} permits: must be 1 to 65,535; for no limit, use a shared lock")]
    Permits(u32),
    /// An invalid reason for a dismissal.
    #[error("the reason must be 1 to 64 bytes without control characters")]
    Reason,
    /// An invalid message for a waiting room.
    #[doc(hidden)]
    #[error("the message must be at most 500 bytes without control characters")]
    RoomMessage,
    /// A dismissal that lasts longer than 60 s.
    #[error("a dismissal of {0:?}: must last at most 60 s")]
    DismissalDuration(Duration),
    /// A dismissal names no key, and its set has no exclusive one.
    #[error("the set has no exclusive key; name the keys to dismiss or reopen")]
    NoDismissedKey,
    /// A dismissal names a key that is not being released.
    #[error("cannot dismiss or reopen {0:?}: it is not one of the released keys")]
    NotHeld(crate::Key),
    /// A release of token 0.
    #[error("token 0 is never issued")]
    ZeroToken,
    /// The client is restricted to version 3 of the protocol.
    #[error("shared locks, permits and dismissal need the protocol extension, which is turned off")]
    NeedsExtension,
    /// `min_work` exceeds the lease.
    #[error("min_work of {min_work:?} exceeds the lease of {lease:?}")]
    MinWork {
        /// The requested minimum working time.
        min_work: Duration,
        /// The lease, rounded up to whole seconds.
        lease: Duration,
    },
    /// Every address rejected the client's credentials or is not the expected server.
    #[error("every address refused this client: {0}")]
    Refused(LinkError),
    /// A key is outside the prefixes of this client's credential.
    #[error("permission denied: a key is outside the prefixes of this client's credential")]
    PermissionDenied,
    /// The server rejected the request as invalid.
    #[error("the server refused the request: error {code} ({0:?})", code = .0.to_byte())]
    Rejected(ErrorCode),
}

/// A release that may not have taken effect. The lease expires regardless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    /// No definite reply arrived within 5 s.
    #[error("release not acknowledged within {within:?}; the lease will expire instead ({0})", within = crate::limits::RELEASE_TIMEOUT)]
    Unconfirmed(Unconfirmed),
    /// The call was not sent. A ticket that it consumed is released as if it had been dropped.
    #[error("invalid argument: {0}")]
    InvalidArgument(#[from] InvalidArgument),
    #[doc(hidden)]
    #[error("the same or a later attempt was made already")]
    Superseded,
    /// The server rejected the release as invalid, or with [`ErrorCode::PermissionDenied`].
    #[error("the server refused the release: error {code} ({0:?})", code = .0.to_byte())]
    Rejected(ErrorCode),
}

/// Why a release was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unconfirmed {
    /// No connection.
    #[error("no connection: {0}")]
    NotConnected(LinkError),
    /// No leader accepted the release.
    #[error("no leader was available")]
    NoLeader,
    /// The release was sent, but got no reply or an Indeterminate one.
    #[error("the release was sent, but no definite reply arrived, so its outcome is unknown")]
    NoReply,
    /// Too many releases are in flight.
    #[error("{} releases are already in flight", crate::limits::RELEASES_MAX)]
    QueueFull,
    /// The client is closed.
    #[error("the client is closed")]
    Closed,
}

/// A connection error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LinkError {
    /// Not connected yet.
    #[error("{address}: not connected yet")]
    Connecting {
        /// The server's address.
        address: Arc<str>,
    },
    /// The socket failed.
    #[error("{address}: {error}")]
    Io {
        /// The server's address.
        address: Arc<str>,
        /// The OS error.
        error: String,
    },
    /// The certificate was rejected, or the server does not use TLS.
    #[error(
        "{address}: TLS: {error}: check `tls_ca`, the server name and that the server has TLS on"
    )]
    Tls {
        /// The server's address.
        address: Arc<str>,
        /// The TLS error.
        error: String,
    },
    /// The server uses TLS, and the client does not.
    #[error("{address}: the server requires TLS: set `tls_ca`")]
    TlsRequired {
        /// The server's address.
        address: Arc<str>,
    },
    /// The address is a node's admin port, or belongs to another HTTP server.
    #[error(
        "{address}: this is an admin port or another HTTP port: set `connect` to a client port"
    )]
    NotClientPort {
        /// The server's address.
        address: Arc<str>,
    },
    /// The server closed the connection.
    #[error("{address}: closed by the server")]
    ClosedByServer {
        /// The server's address.
        address: Arc<str>,
    },
    /// The handshake timed out.
    #[error(
        "{address}: no handshake within {:?}",
        crate::limits::HANDSHAKE_TIMEOUT
    )]
    HandshakeTimeout {
        /// The server's address.
        address: Arc<str>,
    },
    /// The server did not send a valid Ticketing hello.
    #[error("{address}: {error} (the `connect` setting)")]
    Hello {
        /// The server's address.
        address: Arc<str>,
        /// Why the hello is invalid.
        error: HelloError,
    },
    /// Other nodes are connected, but the leader is not.
    #[error("the leader, slot {slot}, is unreachable at {last}")]
    LeaderUnreachable {
        /// The leader's slot.
        slot: u8,
        /// The last error, which names the address tried.
        last: Box<LinkError>,
    },
    /// No configured or advertised address is known to lead to the leader.
    #[error(
        "no known address leads to the leader, slot {slot}: check its `advertise`, or configure it here"
    )]
    LeaderAddressUnknown {
        /// The leader's slot.
        slot: u8,
    },
    /// Nodes are connected, but none of them knows a leader.
    #[error("no connected node knows a leader: check that a majority is running and reachable")]
    NoLeader,
    /// The server's mode differs from the configuration.
    #[error(
        "{address}: expected {expected}, found {found}: a cluster needs `identity` (or --identity), and a single server must have none"
    )]
    OtherServer {
        /// The server's address.
        address: Arc<str>,
        /// The configured mode.
        expected: String,
        /// The server's mode.
        found: String,
    },
    /// Authentication failed.
    #[error(
        "{address}: refused: check the client token and, in a cluster, the identity fingerprint"
    )]
    Refused {
        /// The server's address.
        address: Arc<str>,
    },
    /// The server violated the protocol.
    #[error("{address}: protocol violation by the server: {fault}")]
    Protocol {
        /// The server's address.
        address: Arc<str>,
        /// The violation.
        fault: Fault,
    },
    /// The connection is up, but did not take the request in time.
    #[error("{address}: the connection is congested")]
    Stalled {
        /// The server's address.
        address: Arc<str>,
    },
    /// The server did not reply to heartbeats, so the connection is presumed dead.
    #[error("{address}: the server is silent; the connection is presumed dead")]
    Silent {
        /// The server's address.
        address: Arc<str>,
    },
    /// The client was closed, or its runtime ended.
    #[error("{address}: this client was closed")]
    Closed {
        /// The server's address.
        address: Arc<str>,
    },
}

impl LinkError {
    /// Whether the error suggests a misconfigured client: a wrong port, token, cluster fingerprint,
    /// mode (single or cluster) or TLS setting.
    pub fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Hello { .. }
                | Self::NotClientPort { .. }
                | Self::OtherServer { .. }
                | Self::Refused { .. }
                | Self::Tls { .. }
                | Self::TlsRequired { .. }
        )
    }
}

/// A protocol violation by the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// A malformed frame.
    #[error(transparent)]
    Frame(#[from] Malformed),
    /// A reply to a request that is not in flight.
    #[error("a reply to request {0}, which is not in flight")]
    UnknownRequest(u64),
    /// A reply whose type does not match its request, such as Released for an acquire.
    #[error("the wrong kind of reply to request {0}")]
    WrongKind(u64),
    /// The server named an invalid leader: the slot is out of range, or the server is standalone.
    #[error("an invalid leader slot")]
    Slot,
    /// The reply to Hello was repeated or named an unsupported extension version.
    #[error("an invalid reply to Hello")]
    Hello,
    /// The handshake result was neither acceptance nor refusal.
    #[error("invalid handshake result {0}")]
    Verdict(u8),
}
