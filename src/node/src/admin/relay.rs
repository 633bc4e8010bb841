//! Relays requests to other nodes' admin servers over the peer connections. Admin addresses are
//! usually on loopback, so this is how a command on one host reaches the leader on another.
//! It also carries the leader's samples for the dashboard.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::{Deserialize, Serialize};
use ticketing_core::channels::admin::RelayChannel;
use ticketing_raftlog::NodeId;
use tokio::sync::oneshot;

use super::access::{AdminAuth, Caller, Role};
use super::audit::Origin;
use super::history::{History, Sample};
use super::{
    CommandHandler, LISTING_TIMEOUT, LocksQuery, NodeView, SHARDS_TIMED_OUT, Submission,
    TOO_MANY_REQUESTS, node_id,
};
use crate::limits::{ADMIN_RELAY_MESSAGES, ADMIN_RELAY_PART_BYTES, ADMIN_RELAY_TIMEOUT};
use crate::runtime;

/// The body of a peer frame of kind Admin.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Request {
        id: u64,
        /// The request counts against the limits of this role.
        role: Role,
        request: Request,
    },
    /// One of the `parts` pieces of a JSON reply.
    Reply {
        id: u64,
        parts: usize,
        text: String,
    },
    Error {
        id: u64,
        reason: String,
    },
    /// The leader's latest activity. It gets no reply.
    Sample(Sample),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    Status,
    Locks(LocksQuery),
    Rooms,
    Command {
        submission: Submission,
        from: SocketAddr,
    },
}

/// A JSON document, or the reason for a failure.
type Reply = Result<String, String>;

/// A request that waits for its reply.
struct Call {
    parts: Vec<String>,
    done: oneshot::Sender<Reply>,
}

pub(super) struct Relay {
    channel: RelayChannel,
    view: Arc<NodeView>,
    handler: Arc<CommandHandler>,
    history: Arc<History>,
    access: Arc<AdminAuth>,
    calls: Mutex<BTreeMap<u64, Call>>,
}

impl Relay {
    pub(super) fn new(
        channel: RelayChannel,
        view: &Arc<NodeView>,
        handler: &Arc<CommandHandler>,
        history: &Arc<History>,
        access: &Arc<AdminAuth>,
    ) -> Arc<Self> {
        Arc::new(Self {
            channel,
            view: Arc::clone(view),
            handler: Arc::clone(handler),
            history: Arc::clone(history),
            access: Arc::clone(access),
            calls: Mutex::default(),
        })
    }

    pub(super) fn routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/peers/{node}/status", get(status))
            .route("/peers/{node}/locks", get(locks))
            .route("/peers/{node}/rooms", get(rooms))
            .route("/peers/{node}/commands", post(command))
            .with_state(Arc::clone(self))
    }

    /// Handles messages from peers forever.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let (peer, bytes) = self.channel.recv().await;
            match serde_json::from_slice(&bytes) {
                Ok(Message::Request { id, role, request }) => {
                    let path = match request {
                        Request::Status => "/status",
                        Request::Locks(_) => "/locks",
                        Request::Rooms => "/rooms",
                        Request::Command { .. } => "/commands",
                    };
                    let (this, permit) = (Arc::clone(&self), self.access.admit(role, path));
                    tokio::spawn(async move {
                        match permit {
                            Some(_permit) => {
                                this.reply(peer, id, this.execute(peer, role, request).await)
                            }
                            None => this.reply(peer, id, Err(TOO_MANY_REQUESTS.1.to_owned())),
                        }
                    });
                }
                Ok(Message::Reply { id, parts, text }) => self.add_part(id, parts, text),
                Ok(Message::Error { id, reason }) => {
                    if let Some(call) = self.calls().remove(&id) {
                        let _ = call.done.send(Err(reason));
                    }
                }
                Ok(Message::Sample(sample)) => self.history.record(runtime::unix_ms(), sample),
                Err(error) => tracing::warn!(%peer, "ignoring an invalid admin message: {error}"),
            }
            tokio::task::yield_now().await;
        }
    }

    pub(super) fn send_sample(&self, peer: &str, sample: &Sample) {
        let peer = node_id(peer).expect("members have valid node IDs");
        self.send(peer, &Message::Sample(sample.clone()));
    }

    async fn execute(&self, peer: NodeId, role: Role, request: Request) -> Reply {
        let json = match request {
            Request::Status => serde_json::to_string(&self.view.report()),
            Request::Locks(query) => {
                let locks = query
                    .run(self.handler.shards.clone(), &self.access, role)
                    .await;
                serde_json::to_string(&locks.ok_or(SHARDS_TIMED_OUT.1)?)
            }
            Request::Rooms => {
                let shards = self.handler.shards.clone();
                let rooms = self
                    .access
                    .query(role, move || shards.rooms(LISTING_TIMEOUT));
                serde_json::to_string(&rooms.await.ok_or(SHARDS_TIMED_OUT.1)?)
            }
            // The peer has checked the admin token, and is itself authenticated by the peer token.
            Request::Command { submission, from } => {
                let origin = Origin {
                    from,
                    via: Some(peer.to_string()),
                };
                serde_json::to_string(&self.handler.run(submission, origin).await)
            }
        };
        json.map_err(|error| error.to_string())
    }

    fn reply(&self, peer: NodeId, id: u64, reply: Reply) {
        let text = match reply {
            Ok(text) => text,
            Err(reason) => return self.send(peer, &Message::Error { id, reason }),
        };
        let parts = text.len().div_ceil(ADMIN_RELAY_PART_BYTES);
        let start = |part| text.floor_char_boundary(part * ADMIN_RELAY_PART_BYTES);
        for part in 0..parts {
            let text = text[start(part)..start(part + 1)].to_owned();
            self.send(peer, &Message::Reply { id, parts, text });
        }
    }

    fn add_part(&self, id: u64, parts: usize, text: String) {
        let mut calls = self.calls();
        let Some(mut call) = calls.remove(&id).filter(|_| parts <= ADMIN_RELAY_MESSAGES) else {
            return;
        };
        call.parts.push(text);
        if call.parts.len() < parts {
            calls.insert(id, call);
        } else {
            let _ = call.done.send(Ok(call.parts.concat()));
        }
    }

    async fn forward(&self, node: &str, role: Role, request: Request) -> Response {
        match self.call(node, role, request).await {
            Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
            Err(reason) => (StatusCode::BAD_GATEWAY, reason).into_response(),
        }
    }

    async fn call(&self, node: &str, role: Role, request: Request) -> Reply {
        let peer = node_id(node)?;
        let (status, name) = (self.view.status(), peer.to_string());
        if !status.connected_peers().any(|it| it.node_id == name) {
            return Err(format!(
                "node {name} is not a connected peer; /status lists the members"
            ));
        }
        // The ID is random, so that a late reply cannot match a request made after a restart.
        let id = getrandom::u64().map_err(|error| error.to_string())?;
        let (done, reply) = oneshot::channel();
        self.calls().retain(|_, call| !call.done.is_closed());
        self.calls().insert(
            id,
            Call {
                parts: Vec::new(),
                done,
            },
        );
        self.send(peer, &Message::Request { id, role, request });
        match tokio::time::timeout(ADMIN_RELAY_TIMEOUT, reply).await {
            Ok(Ok(reply)) => reply,
            _ => Err(
                "the peer did not reply; it is disconnected or stalled, or has no admin address"
                    .into(),
            ),
        }
    }

    fn send(&self, peer: NodeId, message: &Message) {
        self.channel.send(
            peer,
            serde_json::to_vec(message).expect("messages are serializable"),
        );
    }

    fn calls(&self) -> MutexGuard<'_, BTreeMap<u64, Call>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn status(
    State(relay): State<Arc<Relay>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
) -> Response {
    relay.forward(&node, caller.role, Request::Status).await
}

async fn locks(
    State(relay): State<Arc<Relay>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
    Query(query): Query<LocksQuery>,
) -> Response {
    relay
        .forward(&node, caller.role, Request::Locks(query))
        .await
}

async fn rooms(
    State(relay): State<Arc<Relay>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
) -> Response {
    relay.forward(&node, caller.role, Request::Rooms).await
}

async fn command(
    State(relay): State<Arc<Relay>>,
    Extension(caller): Extension<Caller>,
    Path(node): Path<String>,
    Json(submission): Json<Submission>,
) -> Response {
    let from = caller.from;
    match submission.check() {
        Ok(()) => {
            relay
                .forward(&node, caller.role, Request::Command { submission, from })
                .await
        }
        Err(refusal) => refusal.into_response(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_messages_of_every_release_are_read_and_written() {
        crate::released_json::check::<super::Message>("relay");
    }
}
