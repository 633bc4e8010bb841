//! Accepts and dials peer connections.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use ticketing_raftlog::NodeId;

use crate::fatal::Fatal;
use crate::limits::{
    PEER_CONNECT_TIMEOUT, PEER_HANDSHAKE_TIMEOUT, PEER_REDIAL_MAX_MS, PEER_REDIAL_MIN_MS,
};
use crate::runtime::{self, Socket, ThreadedListener, spawn_local};
use crate::security::tls::ClientStream;

use super::connection::{pause, run};
use super::handshake::HandshakeError;
use super::{Event, Inner, handshake};

/// Accepts peer connections until shutdown.
pub(super) async fn accept(inner: Rc<RefCell<Inner>>, listener: ThreadedListener) {
    loop {
        let socket = listener.accept().await;
        if inner.borrow().ended {
            return;
        }
        let Ok(socket) = socket else {
            // `accept` failed, usually because file descriptors ran out. Wait before retrying.
            pause(&inner, PEER_REDIAL_MAX_MS).await;
            continue;
        };
        let pending = inner.borrow_mut().unauthenticated.register();
        let inner = Rc::clone(&inner);
        spawn_local(async move {
            let tls = inner.borrow().setup.tls.clone();
            let stream = match tls {
                None => Ok(ClientStream::Plain(socket)),
                Some(tls) => tls.get().accept(socket),
            };
            let stream = stream.unwrap_or_else(|error| {
                Fatal::Panic.exit(format_args!("cannot create a TLS session: {error}"))
            });
            let handshake = handshake::accepted(&inner, stream, &pending);
            let handshake = pending.unless_evicted(handshake);
            let result = runtime::timeout(PEER_HANDSHAKE_TIMEOUT, handshake).await;
            inner.borrow_mut().unauthenticated.unregister(&pending);
            match result {
                Ok(None) => tracing::debug!("evicted an unauthenticated peer connection"),
                Ok(Some(Ok(connection))) => run(&inner, connection).await,
                Ok(Some(Err(reason))) => {
                    tracing::info!("inbound peer handshake failed: {reason}")
                }
                Err(_) => tracing::debug!("inbound peer handshake timed out"),
            }
        });
    }
}

/// Keeps a connection to `address` for as long as it is configured or belongs to a member.
pub(super) async fn dial(inner: Rc<RefCell<Inner>>, address: SocketAddr) {
    let mut pause_ms = 0;
    let mut last_seen: Option<NodeId> = None;
    let mut last_error = String::new();
    let mut tries = 0_u32;
    while pause_ms == 0 || pause(&inner, pause_ms).await {
        if inner.borrow().ended {
            return;
        }
        let wanted = inner.borrow().setup.dial.contains(&address)
            || inner.borrow().wanted().contains(&address);
        if !wanted {
            inner.borrow_mut().dialed.remove(&address);
            return;
        }
        let from = inner.borrow().setup.listen.ip();
        let connected =
            runtime::timeout(PEER_CONNECT_TIMEOUT, Socket::connect(from, address)).await;
        let socket = match connected {
            Ok(Ok(socket)) => socket,
            Ok(Err(error)) | Err(error) => {
                if error.kind() == io::ErrorKind::ConnectionRefused
                    && let Some(node) = last_seen
                    && !is_connected(&inner, node)
                {
                    inner.borrow_mut().push(Event::Refused(node));
                }
                pause_ms = next_pause(pause_ms);
                continue;
            }
        };
        let tls = inner.borrow().setup.tls.clone();
        let stream = match tls {
            None => Ok(ClientStream::Plain(socket)),
            Some(tls) => tls.get().connect(socket, address.ip()),
        };
        let stream = stream.unwrap_or_else(|error| {
            Fatal::Panic.exit(format_args!("cannot create a TLS session: {error}"))
        });
        // During secret rotation the peer may know only the previous token, so alternate between
        // the two.
        let tokens = inner.borrow().setup.tokens.get();
        let token = match &tokens.previous {
            Some(previous) if tries % 2 == 1 => previous.clone(),
            _ => tokens.current.clone(),
        };
        tries += 1;
        let result = runtime::timeout(
            PEER_HANDSHAKE_TIMEOUT,
            handshake::dialed(&inner, stream, token),
        )
        .await;
        match result {
            Ok(Ok(connection)) => {
                last_seen = Some(connection.node);
                tries = 0;
                last_error.clear();
                run(&inner, connection).await;
                // Redial immediately: if the connection is refused, Raft learns early that the peer
                // has died.
                pause_ms = 0;
            }
            Ok(Err(HandshakeError::Rejected(reason))) => {
                if reason != last_error {
                    tracing::warn!(%address, "outbound peer handshake failed: {reason}");
                    last_error = reason;
                }
                pause_ms = PEER_REDIAL_MAX_MS;
            }
            Ok(Err(HandshakeError::Io(_))) | Err(_) => pause_ms = next_pause(pause_ms),
        }
    }
}

fn next_pause(pause_ms: u64) -> u64 {
    (pause_ms * 2).clamp(PEER_REDIAL_MIN_MS, PEER_REDIAL_MAX_MS)
}

fn is_connected(inner: &Rc<RefCell<Inner>>, node: NodeId) -> bool {
    let inner = inner.borrow();
    inner.nodes.get(&node).is_some_and(|n| n.sending.is_some())
}
