//! A scripted server on a real socket, for testing clients.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use ticketing_protocol::extension::{
    ClientId, Dismissal, ExtReply, ExtRequest, ParsedExt, Sequence, Sharing, Target, Topology,
    VERSION, parse_ext_request,
};
use ticketing_protocol::handshake::{
    ACCEPTED, AUTH_LEN, Mode, REFUSED, ServerHello, single_fingerprint, verify_client_auth,
};
use ticketing_protocol::{Reply, Request, RequestKind, SLOT_UNKNOWN};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The identity fingerprint of every fake cluster.
pub const FINGERPRINT: [u8; 32] = [7; 32];
/// The term of every fake server.
const TERM: u64 = 1;

/// A request received by a [`FakeServer`]. Fields that do not apply to its kind are zero.
#[derive(Clone, Debug, PartialEq)]
pub struct Received {
    /// The connection's index, in accept order.
    pub connection: usize,
    pub at: Instant,
    pub id: u64,
    pub kind: RequestKind,
    pub acquire_id: u64,
    pub attempt: u32,
    pub sequence: Option<Sequence>,
    pub wait_ms: u32,
    pub lease_s: u8,
    pub token: u64,
    pub keys: Vec<String>,
    pub sharing: Sharing,
    pub dismissal: Option<Dismissal>,
}

/// A script's reaction to a request.
#[derive(Clone, Debug)]
pub enum Action {
    /// Send these replies.
    Reply(Vec<Reply>),
    /// Send these bytes.
    Bytes(Vec<u8>),
    Close,
    /// Do not reply.
    Ignore,
}

impl Action {
    pub fn reply(reply: Reply) -> Self {
        Self::Reply(vec![reply])
    }
}

/// How a [`FakeServer`] behaves during the handshake.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// The slot in a cluster, or `None` for single mode.
    pub slot: Option<u8>,
    /// The client token to require.
    pub token: Vec<u8>,
    /// Overrides the hello message.
    pub hello: Option<Vec<u8>>,
    /// Overrides the accept/refuse byte.
    pub verdict: Option<u8>,
    /// Accept connections but never send anything.
    pub is_silent: bool,
    /// Close connections immediately after accepting them.
    pub closes: bool,
}

impl Handshake {
    /// A well-behaved single-mode server.
    pub fn single() -> Self {
        Self {
            slot: None,
            token: Vec::new(),
            hello: None,
            verdict: None,
            is_silent: false,
            closes: false,
        }
    }

    /// A well-behaved cluster node.
    pub fn slot(slot: u8) -> Self {
        Self {
            slot: Some(slot),
            ..Self::single()
        }
    }
}

type Script = dyn Fn(&Received) -> Action + Send + Sync;

#[derive(Default)]
struct State {
    accepted: Vec<Instant>,
    open: HashMap<usize, mpsc::UnboundedSender<Option<Vec<u8>>>>,
    received: Vec<Received>,
    hellos: Vec<(ClientId, String)>,
    cancels: Vec<(u64, String)>,
    /// The frame that precedes each reply to Hello.
    topology: Vec<u8>,
    /// Connections with a lower index ignore their input.
    muted_below: usize,
}

impl State {
    /// Records the requests that scripts do not see.
    fn record_control(&mut self, request: &ExtRequest<'_>) {
        match *request {
            ExtRequest::Hello {
                client_id, name, ..
            } => self.hellos.push((client_id, name.to_owned())),
            ExtRequest::Cancel {
                acquire_id, key, ..
            } => self.cancels.push((acquire_id, text(key))),
            _ => {}
        }
    }
}

/// A server that passes each acquire and release to a script, and replies to Hello, Ping and Cancel
/// itself. All connections are closed on drop.
pub struct FakeServer {
    /// The address that clients connect to.
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
    handshake: Arc<Mutex<Handshake>>,
    accepting: JoinHandle<()>,
}

impl FakeServer {
    /// Starts a single-mode server that requires no token.
    pub async fn single(script: impl Fn(&Received) -> Action + Send + Sync + 'static) -> Self {
        Self::start(Handshake::single(), script).await
    }

    /// Starts a server on a free port.
    pub async fn start(
        handshake: Handshake,
        script: impl Fn(&Received) -> Action + Send + Sync + 'static,
    ) -> Self {
        let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = TcpListener::bind(anywhere).await.expect("bind");
        let address = listener.local_addr().expect("local address");
        let state = Arc::new(Mutex::new(State::default()));
        let handshake = Arc::new(Mutex::new(handshake));
        let (shared_state, shared_handshake) = (Arc::clone(&state), Arc::clone(&handshake));
        let script: Arc<Script> = Arc::new(script);
        let accepting = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    continue;
                };
                // Disable Nagle's algorithm, as the real server does.
                stream.set_nodelay(true).expect("set socket option");
                let (sender, outbox) = mpsc::unbounded_channel();
                let index = {
                    let mut state = shared_state.lock().expect("lock mutex");
                    state.accepted.push(Instant::now());
                    let index = state.accepted.len() - 1;
                    state.open.insert(index, sender);
                    index
                };
                let handshake = shared_handshake.lock().expect("lock mutex").clone();
                let (shared_state, script) = (Arc::clone(&shared_state), Arc::clone(&script));
                connections.spawn(async move {
                    serve(stream, index, &handshake, &*script, &shared_state, outbox).await;
                    shared_state.lock().expect("lock mutex").open.remove(&index);
                });
            }
        });
        Self {
            address,
            state,
            handshake,
            accepting,
        }
    }

    /// Changes the handshake for future connections.
    pub fn set_handshake(&self, handshake: Handshake) {
        *self.handshake.lock().expect("lock mutex") = handshake;
    }

    /// All requests received so far.
    pub fn received(&self) -> Vec<Received> {
        self.state.lock().expect("lock mutex").received.clone()
    }

    /// The requests of one kind received so far.
    pub fn received_of(&self, kind: RequestKind) -> Vec<Received> {
        let mut received = self.received();
        received.retain(|received| received.kind == kind);
        received
    }

    /// Waits for at least `count` requests of one kind and returns them.
    pub async fn wait_received(&self, kind: RequestKind, count: usize) -> Vec<Received> {
        crate::eventually("requests arrive", || self.received_of(kind).len() >= count).await;
        self.received_of(kind)
    }

    /// The client id and name of each Hello received so far.
    pub fn hellos(&self) -> Vec<(ClientId, String)> {
        self.state.lock().expect("lock mutex").hellos.clone()
    }

    /// The acquire id and key of each Cancel received so far.
    pub fn cancels(&self) -> Vec<(u64, String)> {
        self.state.lock().expect("lock mutex").cancels.clone()
    }

    /// When each connection was accepted.
    pub fn accepted(&self) -> Vec<Instant> {
        self.state.lock().expect("lock mutex").accepted.clone()
    }

    /// How many connections are open.
    pub fn open(&self) -> usize {
        self.state.lock().expect("lock mutex").open.len()
    }

    pub fn send(&self, connection: usize, bytes: Vec<u8>) {
        self.enqueue(connection, Some(bytes));
    }

    /// Sends `bytes` on every open connection.
    pub fn broadcast(&self, bytes: &[u8]) {
        (0..self.accepted().len()).for_each(|connection| self.send(connection, bytes.to_vec()));
    }

    /// Sends `topology` on current and future connections.
    pub fn set_topology(&self, topology: &Topology) {
        let mut bytes = Vec::new();
        topology.encode(&mut bytes);
        self.state.lock().expect("lock mutex").topology = bytes.clone();
        self.broadcast(&bytes);
    }

    /// Ignores further input on the current connections, like a NAT that has forgotten them.
    pub fn mute(&self) {
        let mut state = self.state.lock().expect("lock mutex");
        state.muted_below = state.accepted.len();
    }

    pub fn send_reply(&self, connection: usize, reply: Reply) {
        self.send(connection, encoded(&[reply]));
    }

    pub fn close(&self, connection: usize) {
        self.enqueue(connection, None);
    }

    fn enqueue(&self, connection: usize, outgoing: Option<Vec<u8>>) {
        let state = self.state.lock().expect("lock mutex");
        if let Some(open) = state.open.get(&connection) {
            let _ = open.send(outgoing);
        }
    }
}

impl Drop for FakeServer {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

/// Encodes `replies` back to back, adding the term to leader notices.
pub fn encoded(replies: &[Reply]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for reply in replies {
        match *reply {
            Reply::Leader { slot } => ExtReply::Leader { term: TERM, slot }.encode(&mut bytes),
            reply => reply.encode(&mut bytes),
        }
    }
    bytes
}

async fn serve(
    mut stream: TcpStream,
    index: usize,
    handshake: &Handshake,
    script: &Script,
    state: &Mutex<State>,
    mut outbox: mpsc::UnboundedReceiver<Option<Vec<u8>>>,
) {
    if handshake.closes {
        return;
    }
    if handshake.is_silent {
        let _ = stream.read(&mut [0; 64]).await;
        return;
    }
    if authenticate(&mut stream, handshake).await.is_none() {
        return;
    }
    let mut buffer = Vec::new();
    loop {
        let mut chunk = [0; 4096];
        tokio::select! {
            outgoing = outbox.recv() => match outgoing {
                Some(Some(bytes)) => {
                    if stream.write_all(&bytes).await.is_err() { return }
                }
                _ => return,
            },
            count = stream.read(&mut chunk) => match count {
                Ok(count) if count > 0 => buffer.extend_from_slice(&chunk[..count]),
                _ => return,
            },
        }
        if index < state.lock().expect("lock mutex").muted_below {
            buffer.clear();
        }
        while let ParsedExt::Frame { request, consumed } = parse_ext_request(&buffer) {
            let request = request.expect("the client should send valid requests");
            state.lock().expect("lock mutex").record_control(&request);
            let action = match to_received(index, request) {
                Ok(received) => {
                    state
                        .lock()
                        .expect("lock mutex")
                        .received
                        .push(received.clone());
                    script(&received)
                }
                Err(reply) => {
                    let mut bytes = match reply {
                        ExtReply::Hello { .. } => {
                            state.lock().expect("lock mutex").topology.clone()
                        }
                        _ => Vec::new(),
                    };
                    reply.encode(&mut bytes);
                    Action::Bytes(bytes)
                }
            };
            buffer.drain(..consumed);
            let bytes = match action {
                Action::Reply(replies) => encoded(&replies),
                Action::Bytes(bytes) => bytes,
                Action::Ignore => continue,
                Action::Close => return,
            };
            if stream.write_all(&bytes).await.is_err() {
                return;
            }
        }
    }
}

async fn authenticate(stream: &mut TcpStream, handshake: &Handshake) -> Option<()> {
    let hello = ServerHello {
        mode: handshake.slot.map_or(Mode::Single, |_| Mode::Cluster),
        slot: handshake.slot.unwrap_or(255),
        nonce: [9; 16],
    };
    let bytes = handshake
        .hello
        .clone()
        .unwrap_or_else(|| hello.encode().to_vec());
    stream.write_all(&bytes).await.ok()?;
    let mut proof = [0; AUTH_LEN];
    stream.read_exact(&mut proof).await.ok()?;
    let fingerprint = handshake
        .slot
        .map_or_else(single_fingerprint, |_| FINGERPRINT);
    let is_valid = verify_client_auth(&handshake.token, &fingerprint, &hello, &proof);
    let verdict = if is_valid { ACCEPTED } else { REFUSED };
    let verdict = handshake.verdict.unwrap_or(verdict);
    stream.write_all(&[verdict]).await.ok()?;
    (verdict == ACCEPTED).then_some(())
}

/// Converts a request for the script, or returns the reply to a request that scripts do not see.
fn to_received(connection: usize, request: ExtRequest<'_>) -> Result<Received, ExtReply> {
    let (kind, wait_ms, lease_s, token, target) = match request {
        ExtRequest::Hello { version, .. } => {
            return Err(ExtReply::Hello {
                version: version.min(VERSION),
                term: TERM,
                slot: SLOT_UNKNOWN,
            });
        }
        ExtRequest::Room { request_id, .. } => return Err(Reply::Busy { request_id }.into()),
        ExtRequest::Ping => return Err(ExtReply::Pong),
        ExtRequest::Cancel { request_id, .. } => return Err(ExtReply::Cancelled { request_id }),
        ExtRequest::Acquire(it) => (it.kind(), it.wait_ms, it.lease_s, 0, it.target),
        ExtRequest::V3(it @ Request::Release { token, key, .. }) => {
            (it.kind(), 0, 0, token, Target::Key(key))
        }
        ExtRequest::V3(it @ Request::ReleaseSet { token, keys, .. }) => {
            (it.kind(), 0, 0, token, Target::Set(keys))
        }
        ExtRequest::Dismiss { token, target, .. } => match target {
            Target::Key(_) => (RequestKind::Release, 0, 0, token, target),
            Target::Set(_) => (RequestKind::ReleaseSet, 0, 0, token, target),
        },
        ExtRequest::V3(other) => panic!("expected an extended acquire, got {other:?}"),
    };
    let (acquire_id, attempt, sequence, sharing) = match request {
        ExtRequest::Acquire(it) => (it.acquire_id, it.attempt, it.sequence, it.sharing),
        _ => (0, 0, None, Sharing::default()),
    };
    Ok(Received {
        connection,
        at: Instant::now(),
        id: request.request_id().expect("request id"),
        kind,
        acquire_id,
        attempt,
        sequence,
        wait_ms,
        lease_s,
        token,
        sharing,
        dismissal: match request {
            ExtRequest::Dismiss { dismissal, .. } => Some(dismissal),
            _ => None,
        },
        keys: match target {
            Target::Key(key) => vec![text(key)],
            Target::Set(keys) => keys.iter().map(text).collect(),
        },
    })
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// A script that grants every acquire immediately, with increasing tokens, and confirms every
/// release.
pub fn grant_all() -> impl Fn(&Received) -> Action + Send + Sync + 'static {
    let next = std::sync::atomic::AtomicU64::new(1);
    move |received| {
        let token = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let request_id = received.id;
        Action::reply(match received.kind {
            RequestKind::Acquire => Reply::Acquired { request_id, token },
            RequestKind::AcquireSet => Reply::SetAcquired { request_id, token },
            RequestKind::Release => Reply::Released { request_id },
            RequestKind::ReleaseSet => Reply::SetReleased { request_id },
        })
    }
}
