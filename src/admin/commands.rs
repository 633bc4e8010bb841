//! Operators' orders: taken in with a token of their own, written down, and handed to whoever carries them out.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use axum::Json;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use ticketing_protocol::validate_key;
use ticketing_raftlog::NodeId;

use crate::channels::Sender;
use crate::channels::admin::{Done, Order, Slip};
use crate::channels::inspect::TakenBack;
use crate::channels::messages::ToConsensus;
use crate::limits::{ORDER_WITHIN, REASON_BYTES};
use crate::security::shared::Shared;
use crate::security::token::Token;

use super::audit::Record;
use super::shards::Shards;

/// A release is answered within 1.5 s.
const TAKEN_BACK_WITHIN: Duration = Duration::from_secs(2);

/// Where orders are taken in.
#[derive(Debug)]
pub struct Desk {
    /// To the consensus role.
    pub to_consensus: Sender<ToConsensus>,
    /// To the shards.
    pub shards: Shards,
    /// What an operator must know.
    pub token: Shared<Token>,
    /// Where orders are written down.
    pub record: Record,
}

/// An order as it comes over HTTP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "order")]
pub enum OrderBody {
    /// A node joins, without a vote.
    AddLearner {
        /// Its identity.
        node_id: String,
        /// Where it listens for the other nodes.
        peer_addr: SocketAddr,
    },
    /// A node without a vote leaves.
    RemoveLearner {
        /// Its identity.
        node_id: String,
    },
    /// A learner takes a voter's place.
    Replace {
        /// The place.
        slot: u8,
        /// The learner.
        node_id: String,
    },
    /// Leadership goes to that slot's node.
    Transfer {
        /// The place.
        slot: u8,
    },
    /// The node hands leadership over and takes none.
    Drain,
    /// A lock is taken back from its holder.
    ForceRelease {
        /// Its name.
        key: String,
        /// The grant that is to end; no other is touched.
        token: u64,
        /// Why.
        reason: String,
    },
}

/// An order, and who says that it is his.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedOrder {
    /// What is asked.
    #[serde(flatten)]
    pub order: OrderBody,
    /// A name, for the record: nobody checks it.
    #[serde(default)]
    pub by: String,
}

/// Whom an order is for.
enum For {
    Consensus(Order),
    Shards { key: Box<[u8]>, token: u64 },
}

impl OrderBody {
    fn parse(&self) -> Result<For, String> {
        let node = |text: &String| node_id(text);
        Ok(For::Consensus(match self {
            Self::ForceRelease { key, token, reason } => {
                validate_key(key.as_bytes())
                    .map_err(|error| format!("\"{key}\" is no key: {error}"))?;
                if reason.trim().is_empty() || reason.len() > REASON_BYTES {
                    return Err(format!(
                        "a reason is needed, for the record: up to {REASON_BYTES} bytes"
                    ));
                }
                let key = key.as_bytes().into();
                return Ok(For::Shards { key, token: *token });
            }
            Self::AddLearner { node_id, peer_addr } => Order::AddLearner {
                node: node(node_id)?,
                address: *peer_addr,
            },
            Self::RemoveLearner { node_id } => Order::RemoveLearner(node(node_id)?),
            Self::Replace { slot, node_id } => Order::Replace {
                slot: *slot,
                new: node(node_id)?,
            },
            Self::Transfer { slot } => Order::Transfer(Some(*slot)),
            Self::Drain => Order::Drain,
        }))
    }
}

/// Reads a node's identity as an operator writes it.
///
/// # Errors
/// What it looks like.
pub fn node_id(text: &str) -> Result<NodeId, String> {
    NodeId::parse(text).ok_or_else(|| {
        format!(
            "\"{text}\" is no node id: 32 lower-case hex digits, as `ticketing status` shows them"
        )
    })
}

/// Takes an order in, and says what came of it.
pub(super) async fn take(
    State(desk): State<Arc<Desk>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    Json(signed): Json<SignedOrder>,
) -> Response {
    if desk.token.get().is_none() {
        let why = "this node has no admin token, so it takes no orders: name an admin_token_file in its \
                   configuration file and send it SIGHUP, or start it with TICKETING_ADMIN_TOKEN";
        return (StatusCode::UNAUTHORIZED, why).into_response();
    }
    if !shows(&headers, &desk.token) {
        let why = "orders need the admin token: --config FILE names it, or TICKETING_ADMIN_TOKEN";
        return (StatusCode::UNAUTHORIZED, why).into_response();
    }
    let order = match signed.order.parse() {
        Ok(order) => order,
        Err(why) => return (StatusCode::BAD_REQUEST, why).into_response(),
    };
    let done = tokio::task::spawn_blocking(move || {
        // Nothing is done that is not written down.
        if let Err(error) = desk.record.write(&signed, from, None) {
            let why = format!("the record of orders cannot be written ({error}): nothing was done");
            return Done::Refused { why };
        }
        let done = desk.carry_out(order);
        if let Err(error) = desk.record.write(&signed, from, Some(&done)) {
            tracing::error!("what became of an operator's order is not written down: {error}");
        }
        done
    });
    match done.await {
        Ok(done) => Json(done).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Whether a request shows the admin token.
pub(super) fn shows(headers: &HeaderMap, token: &Shared<Token>) -> bool {
    headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "))
        .is_some_and(|shown| token.get().is(shown))
}

impl Desk {
    fn carry_out(&self, order: For) -> Done {
        let done = match order {
            For::Consensus(order) => {
                let (answer, answered) = sync_channel(1);
                let slip = ToConsensus::Operator(Slip { order, answer });
                match self.to_consensus.try_send(slip) {
                    Ok(()) => answered.recv_timeout(ORDER_WITHIN).ok(),
                    Err(_) => None,
                }
            }
            For::Shards { key, token } => self.take_back(key, token),
        };
        done.unwrap_or_else(|| Done::Later {
            why: "the node did not get to it in time".to_owned(),
        })
    }

    fn take_back(&self, key: Box<[u8]>, token: u64) -> Option<Done> {
        let refused = |why: &str| Done::Refused {
            why: why.to_owned(),
        };
        Some(match self.shards.take_back(key, token, TAKEN_BACK_WITHIN)? {
            TakenBack::Released => Done::Accepted,
            TakenBack::NotCurrent => refused(
                "nobody holds that key under that token (any more): `ticketing locks --key KEY` shows who does",
            ),
            TakenBack::PartOfSet => refused(
                "that key is held as one of a set: name the set's first key, the first in the order of bytes of \
                 those that `ticketing locks` shows with that token",
            ),
            TakenBack::NotLeading => Done::NotLeader {
                leader_slot: self.shards.leader_slot(),
            },
            TakenBack::Unknown => Done::Later {
                why: "the release is in the log, and nobody knows yet whether it will be committed".to_owned(),
            },
        })
    }
}
