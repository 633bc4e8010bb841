//! The peer handshake: both sides prove that they know the peer token, then check each other's
//! identity against the peers file.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ticketing_protocol::limits::SLOT_UNKNOWN;
use ticketing_protocol::peer::EntryId;
use ticketing_protocol::peer::hello::{
    self, DIALER_REPLY_LEN, HELLO_LEN, Hello, NONCE_LEN, PROOF_LEN, Refusal as WireRefusal,
    VERDICT_LEN, Verdict,
};
use ticketing_raftlog::limits::PEERS_SAVE_MS;
use ticketing_raftlog::peers::{self, Claim, Incarnation, PeerHistory, ProcessId, Reason};
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{ClusterId, LogIndex, NodeId, PeersFile, Reserve, Term};

use crate::limits::PEER_IDENTITY_CHECKS_MAX;
use crate::runtime;
use crate::runtime::disk::{exit_on_disk_error, is_full, restore_reserve, with_reserve};
use crate::security::tls::ClientStream;
use crate::security::token::Token;

use super::connection::Connection;
use super::unauthenticated::PendingConnection;
use super::{Event, Inner};

#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The connection failed, perhaps because the peer exited. Retried quickly.
    Io(io::Error),
    /// One side rejected the other.
    Rejected(String),
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "connection failed: {error}"),
            Self::Rejected(cause) => f.write_str(cause),
        }
    }
}

impl From<String> for HandshakeError {
    fn from(cause: String) -> Self {
        Self::Rejected(cause)
    }
}

impl From<&str> for HandshakeError {
    fn from(cause: &str) -> Self {
        Self::Rejected(cause.to_owned())
    }
}

/// The node ID of each identity check in progress.
#[derive(Debug, Default)]
pub(super) struct IdentityChecks(Vec<NodeId>);

impl IdentityChecks {
    /// Counts an identity check of peer `node` as running until [`IdentityChecks::end`]. Returns
    /// `false` if too many are already running for that peer.
    fn begin(&mut self, node: NodeId) -> bool {
        let is_free =
            self.0.iter().filter(|other| **other == node).count() < PEER_IDENTITY_CHECKS_MAX;
        if is_free {
            self.0.push(node);
        }
        is_free
    }

    fn end(&mut self, node: NodeId) {
        if let Some(at) = self.0.iter().position(|other| *other == node) {
            self.0.swap_remove(at);
        }
    }
}

/// Runs the accepting side: sends a hello, verifies the peer's hello and proof, and sends a
/// verdict.
pub(super) async fn accepted(
    inner: &Rc<RefCell<Inner>>,
    stream: ClientStream,
    pending: &Rc<PendingConnection>,
) -> Result<Rc<Connection>, HandshakeError> {
    let own = own_hello(inner)?;
    stream
        .write_all(&own.encode())
        .await
        .map_err(HandshakeError::Io)?;
    let mut reply = [0; DIALER_REPLY_LEN];
    stream
        .read_exact(&mut reply)
        .await
        .map_err(HandshakeError::Io)?;
    let (remote, proof) = split(&reply);
    let remote =
        Hello::parse(&remote).map_err(|error| HandshakeError::Rejected(error.to_string()))?;
    let tokens = inner.borrow().setup.tokens.get();
    let proves = |token: &&Token| hello::verify_dialer(token.bytes(), &own, &remote, &proof);
    let Some(token) = tokens.iter().find(proves).cloned() else {
        return Err("the peer has the wrong peer token".into());
    };
    inner.borrow_mut().unauthenticated.unregister(pending);
    let checks = check_identity(inner, remote).await?;
    let verdict = match &checks {
        Ok(()) => Verdict::Accepted,
        Err(refusal) => Verdict::Refused(wire_refusal(refusal.reason())),
    };
    let bytes = hello::encode_verdict(token.bytes(), &own, &remote, verdict);
    stream.write_all(&bytes).await.map_err(HandshakeError::Io)?;
    checks.map_err(|refusal| {
        stream.finish();
        HandshakeError::Rejected(refusal.to_string())
    })?;
    let mut inner = inner.borrow_mut();
    let (node, process) = (NodeId(remote.node_id), ProcessId(remote.process));
    Ok(Connection::new(&mut inner, node, process, false, stream))
}

/// Runs the dialing side: reads the peer's hello, sends a hello and proof, and reads the verdict.
pub(super) async fn dialed(
    inner: &Rc<RefCell<Inner>>,
    stream: ClientStream,
    token: Token,
) -> Result<Rc<Connection>, HandshakeError> {
    let mut bytes = [0; HELLO_LEN];
    stream
        .read_exact(&mut bytes)
        .await
        .map_err(HandshakeError::Io)?;
    let remote =
        Hello::parse(&bytes).map_err(|error| HandshakeError::Rejected(error.to_string()))?;
    let own = own_hello(inner)?;
    let mut reply = own.encode().to_vec();
    reply.extend_from_slice(&hello::dialer_proof(token.bytes(), &remote, &own));
    stream.write_all(&reply).await.map_err(HandshakeError::Io)?;
    let mut bytes = [0; VERDICT_LEN];
    stream.read_exact(&mut bytes).await.map_err(|_| {
        HandshakeError::from(
            "the peer closed the connection without a reply; it has a different peer token or is \
             busy",
        )
    })?;
    let verdict = hello::parse_verdict(token.bytes(), &remote, &own, &bytes)
        .ok_or("the peer has the wrong peer token")?;
    let node = NodeId(remote.node_id);
    if node == own_id(inner) {
        return Err("this node dialed itself; correct peers.addresses".into());
    }
    match verdict {
        Verdict::Refused(refusal) => {
            let reason = reason(refusal);
            if remote.cluster_id == inner.borrow().setup.cluster_id.0 {
                inner.borrow_mut().push(Event::Rejected(node, reason));
            }
            return Err(format!("the peer rejected this node: {reason}").into());
        }
        Verdict::Accepted => inner.borrow_mut().push(Event::Accepted(node)),
    }
    check_identity(inner, remote)
        .await?
        .map_err(|refusal| HandshakeError::Rejected(refusal.to_string()))?;
    let mut inner = inner.borrow_mut();
    Ok(Connection::new(
        &mut inner,
        node,
        ProcessId(remote.process),
        true,
        stream,
    ))
}

/// Checks the peer's identity and, if the peer is accepted, records it on disk. The inner error is
/// a refusal; the outer error means that the record cannot be written right now.
///
/// The check runs in a separate task, so that a handshake timeout cannot cancel it while it owns
/// the peers file.
async fn check_identity(
    inner: &Rc<RefCell<Inner>>,
    remote: Hello,
) -> Result<Result<(), peers::Refusal>, HandshakeError> {
    let version = remote.versions.agree(hello::SUPPORTED_VERSIONS);
    let node = NodeId(remote.node_id);
    tracing::debug!(%node, version, "peer authenticated");
    if !inner.borrow_mut().checks.begin(node) {
        return Err(
            "earlier handshakes with this peer are still waiting for the disk to save the peer's \
         identity"
                .into(),
        );
    }
    let inner = Rc::clone(inner);
    runtime::spawn_local(async move {
        let checks = check_and_record(Rc::clone(&inner), remote).await;
        inner.borrow_mut().checks.end(node);
        checks
    })
    .await
    .unwrap_or_else(|| Err("this node is shutting down".into()))
}

async fn check_and_record(
    inner: Rc<RefCell<Inner>>,
    remote: Hello,
) -> Result<Result<(), peers::Refusal>, HandshakeError> {
    let claim = Claim {
        cluster_id: ClusterId(remote.cluster_id),
        node_id: NodeId(remote.node_id),
        incarnation: Incarnation(remote.incarnation),
        starts: remote.start_counter,
        process: ProcessId(remote.process),
        term: Term(remote.term),
        last_index: LogIndex(remote.last.index),
    };
    let file = take_file(&inner).await;
    let known = inner.borrow().known;
    let live = inner.borrow().live(claim.node_id, claim.process);
    let checks = peers::Admission {
        cluster_id: inner.borrow().setup.cluster_id,
        config: &known.config,
        leads: known.is_leader,
        registry: file.registry(),
    }
    .check(live.as_ref(), &claim);
    match checks {
        Ok(memory) => {
            let reserve = inner.borrow().reserve.clone();
            let (file, result) =
                record_admission(file, known.config, claim.node_id, memory, reserve).await;
            return_file(&inner, file);
            match result {
                Err(error) if is_full(&error) => Err(format!(
                    "cannot record the peer's identity ({error}); free some space in the \
                         data directory's file system"
                )
                .into()),
                result => {
                    exit_on_disk_error(result, "recording a peer's identity");
                    Ok(Ok(()))
                }
            }
        }
        Err(refusal) => {
            return_file(&inner, file);
            Ok(Err(refusal))
        }
    }
}

async fn record_admission(
    mut file: PeersFile,
    config: Config,
    node: NodeId,
    memory: PeerHistory,
    reserve: Reserve,
) -> (PeersFile, io::Result<()>) {
    if file.registry().of(node) == Some(&memory) {
        return (file, Ok(()));
    }
    runtime::blocking(move || {
        // If the disk is full, free the reserved space to record this peer: the cluster may need
        // the peer for a quorum.
        let was_held = reserve.is_held();
        let result = with_reserve(&reserve, || file.record_admission(&config, node, memory));
        if was_held {
            restore_reserve(&reserve);
        }
        (file, result)
    })
    .await
}

/// Persists the log indexes that peers have acknowledged.
pub(super) async fn save(inner: Rc<RefCell<Inner>>) {
    persist(&inner, "saving peer acknowledgments", PeersFile::save).await;
    inner.borrow_mut().save_running = false;
}

/// Records the members that a committed configuration removed.
pub(super) async fn committed(inner: Rc<RefCell<Inner>>, before: Config, now: Config) {
    let committed = move |file: &mut PeersFile| file.committed(&before, &now);
    persist(&inner, "recording removed members", committed).await;
}

/// Applies a change to the peers file and syncs it, retrying while the disk is full. Until the sync
/// succeeds, the change takes effect in memory but would be lost in a crash.
async fn persist(
    inner: &Rc<RefCell<Inner>>,
    operation: &str,
    change: impl FnOnce(&mut PeersFile) -> io::Result<()> + Send + 'static,
) {
    let mut file = take_file(inner).await;
    let (mut file, mut result) = runtime::blocking(move || {
        let result = change(&mut file);
        (file, result)
    })
    .await;
    while let Err(error) = result {
        if !is_full(&error) {
            return exit_on_disk_error(Err(error), operation);
        }
        tracing::debug!("{operation} failed: {error}; retrying");
        return_file(inner, file);
        runtime::sleep(Duration::from_millis(PEERS_SAVE_MS)).await;
        file = take_file(inner).await;
        (file, result) = runtime::blocking(move || {
            let result = file.save();
            (file, result)
        })
        .await;
    }
    return_file(inner, file);
}

/// Waits for exclusive use of the peers file.
async fn take_file(inner: &Rc<RefCell<Inner>>) -> PeersFile {
    loop {
        if let Some(file) = inner.borrow_mut().file.take() {
            return file;
        }
        runtime::sleep(Duration::from_millis(1)).await;
    }
}

fn return_file(inner: &Rc<RefCell<Inner>>, mut file: PeersFile) {
    let mut inner = inner.borrow_mut();
    for one in std::mem::take(&mut inner.acknowledged) {
        file.acknowledged(one.node, one.term, one.up_to, one.commit, one.now_ms);
    }
    inner.file = Some(file);
}

fn own_hello(inner: &Rc<RefCell<Inner>>) -> Result<Hello, String> {
    let inner = inner.borrow();
    let mut nonce = [0; NONCE_LEN];
    getrandom::fill(&mut nonce).map_err(|error| error.to_string())?;
    let setup = &inner.setup;
    Ok(Hello {
        versions: hello::SUPPORTED_VERSIONS,
        slot: setup.slot.unwrap_or(SLOT_UNKNOWN),
        cluster_id: setup.cluster_id.0,
        node_id: setup.node_id.0,
        incarnation: setup.incarnation.0,
        start_counter: setup.starts,
        process: setup.process.0,
        term: inner.known.term.0,
        last: EntryId {
            term: inner.known.last.term.0,
            index: inner.known.last.index.0,
        },
        nonce,
    })
}

fn own_id(inner: &Rc<RefCell<Inner>>) -> NodeId {
    inner.borrow().setup.node_id
}

fn split(reply: &[u8; DIALER_REPLY_LEN]) -> ([u8; HELLO_LEN], [u8; PROOF_LEN]) {
    let (mut remote, mut proof) = ([0; HELLO_LEN], [0; PROOF_LEN]);
    remote.copy_from_slice(&reply[..HELLO_LEN]);
    proof.copy_from_slice(&reply[HELLO_LEN..]);
    (remote, proof)
}

fn wire_refusal(reason: Reason) -> WireRefusal {
    match reason {
        Reason::OtherCluster => WireRefusal::OtherCluster,
        Reason::NotAMember => WireRefusal::NotAMember,
        Reason::DuplicateProcess => WireRefusal::DuplicateProcess,
        Reason::Replaced => WireRefusal::Replaced,
        Reason::IncarnationMismatch => WireRefusal::IncarnationMismatch,
        Reason::StaleStartCounter => WireRefusal::StaleStartCounter,
        Reason::LogLost => WireRefusal::LogLost,
    }
}

fn reason(refusal: WireRefusal) -> Reason {
    match refusal {
        WireRefusal::OtherCluster => Reason::OtherCluster,
        WireRefusal::NotAMember => Reason::NotAMember,
        WireRefusal::DuplicateProcess => Reason::DuplicateProcess,
        WireRefusal::Replaced => Reason::Replaced,
        WireRefusal::IncarnationMismatch => Reason::IncarnationMismatch,
        WireRefusal::StaleStartCounter => Reason::StaleStartCounter,
        WireRefusal::LogLost => Reason::LogLost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_concurrent_checks_per_node() {
        let (one, other) = (NodeId([1; 16]), NodeId([2; 16]));
        let mut checks = IdentityChecks::default();
        assert!((0..PEER_IDENTITY_CHECKS_MAX).all(|_| checks.begin(one)));
        assert!(!checks.begin(one));
        assert!(
            checks.begin(other),
            "one node reaching its limit should not block identity checks for another node"
        );
        checks.end(one);
        assert!(checks.begin(one) && !checks.begin(one));
    }
}
