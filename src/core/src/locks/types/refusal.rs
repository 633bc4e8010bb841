//! The reasons for which a node refuses a request or a connection.

macro_rules! refusals {
    ($($(#[$doc:meta])* $variant:ident = $label:literal, $warning:expr;)*) => {
        /// Why a request or a connection was refused. Clients are not told; operators are.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Refusal {
            $($(#[$doc])* $variant,)*
        }

        impl Refusal {
            /// Every reason, indexed by `reason as usize`.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The `reason` label in metrics and logs.
            pub const fn label(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)*
                }
            }

            /// The limit that was reached, and the remedy. `None` for a refusal that is part of
            /// normal operation.
            pub const fn warning(self) -> Option<&'static str> {
                match self {
                    $(Self::$variant => $warning,)*
                }
            }
        }
    };
}

refusals! {
    /// The acquire does not wait, and its key is taken.
    KeyHeld = "key_held", None;
    /// The acquire does not wait, and its reply deadline passed before it could be served.
    Deadline = "deadline", None;
    /// The lock table is full.
    LocksPerShard = "locks_per_shard", Some(
        "limits.locks_per_shard is reached, so acquires of free keys get Busy; find the client that \
         holds the locks with `ticketing locks`, or raise the limit, whose default follows the \
         members' memory"
    );
    /// The key's wait queue is full.
    WaitersPerKey = "waiters_per_key", Some(
        "limits.waiters_per_key is reached, so acquires of that key get Busy; raise it, or find \
         the key with `ticketing locks`"
    );
    /// The shard has too many waiters, or too many pending key sets.
    WaitersPerShard = "waiters_per_shard", Some(
        "limits.waiters_per_shard is reached, so acquires that must wait get Busy; raise it, or \
         shorten the clients' waits"
    );
    /// The connection has too many requests in flight.
    RequestsInFlight = "requests_in_flight", Some(
        "a connection has too many requests in flight, so its acquires get Busy; use more \
         connections"
    );
    /// Load shedding.
    Shed = "shed", Some(
        "requests queue for longer than limits.queue_delay_ms, so the heaviest connections get \
         Busy; reduce the load or add capacity"
    );
    /// The log has stopped taking the shard's proposals.
    ProposalBacklog = "proposal_backlog", Some(
        "the log has taken no proposals for a second, so acquires get Busy; check the disks and the \
         network between the nodes"
    );
    /// This node or a majority cannot allocate a log segment.
    DiskFull = "disk_full", Some(
        "the leader or a majority has no space in data_dir, so acquires get Busy; free some space"
    );
    /// No majority agrees on the lock state.
    Diverged = "diverged", Some(
        "the voters' lock states have diverged, so acquires get Busy; keep the data directories \
         and report this bug"
    );
    /// Too many requests wait for a new leader or for the end of its grace period.
    LeaderChangeBacklog = "leader_change_backlog", Some(
        "the buffer for requests that wait out a leader change is full, so further requests must be \
         retried; it grows with limits.waiters_per_shard"
    );
    /// Too many duplicate releases wait for the first one to commit.
    DuplicateReleases = "duplicate_releases", Some(
        "the fixed buffer for duplicate releases is full, so further ones get Indeterminate; find \
         the client that repeats its releases"
    );
    /// The node has too many client connections.
    Connections = "connections", Some(
        "limits.connections is reached, so new connections are closed; find the client that leaks \
         connections, or raise the limit, whose default follows LimitNOFILE and the memory"
    );
    /// Too many connections are in their handshake.
    UnauthenticatedConnections = "unauthenticated_connections", Some(
        "too many connections are in their handshake, so those of the heaviest source are \
         evicted; block that source"
    );
    /// The credential has too many connections.
    CredentialConnections = "credential_connections", Some(
        "a credential reached its `connections`, so its new connections are closed; \
         ticketing_credential_limited_total names it"
    );
    /// The credential has too many outstanding acquires.
    CredentialAcquires = "credential_acquires", Some(
        "a credential reached its `acquires`, so further ones get Busy; \
         ticketing_credential_limited_total names it"
    );
    /// The credential holds too many locks.
    CredentialLocks = "credential_locks", Some(
        "a credential reached its `locks`, so its acquires get Busy; \
         ticketing_credential_limited_total names it"
    );
    /// A key is outside the credential's prefixes.
    CredentialPrefixes = "credential_prefixes", Some(
        "a client used a key outside its credential's `prefixes`; \
         ticketing_credential_denied_total names the credential"
    );
    /// The connection waited to be accepted until its client had probably given up.
    ListenBacklog = "listen_backlog", Some(
        "connections wait too long to be accepted, and are closed; spread out the clients' \
         reconnects or add shards"
    );
    /// The connection's unread replies were too old, or took too much memory.
    StalledConnection = "stalled_connection", Some(
        "closed connections that did not read their replies; fix the client"
    );
    /// A newcomer found a waiting room full.
    RoomNumbers = "room_numbers", Some(
        "the limit on waiting room numbers is reached, so newcomers get none; delete unused rooms, \
         or give the members more memory"
    );
    /// A waiting room's request cannot wait for a commit.
    RoomBacklog = "room_backlog", Some(
        "the log cannot keep up with new visitors, so they must ask again; check the disks and the \
         network between the nodes"
    );
    /// A single node waits out the leases of a dropped write, and the acquire cannot wait.
    DroppedWrite = "dropped_write", Some(
        "the node is waiting out the leases of a write that a crash lost, so acquires that cannot \
         wait get Busy; `ticketing status` shows the time left"
    );
    /// The node is shutting down, or may have been replaced.
    NotServing = "not_serving", None;
}
