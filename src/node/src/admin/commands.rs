//! Validates admin commands, writes them to the audit log, and forwards them to the replica
//! or a shard.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use ticketing_core::address::Address;
use ticketing_core::auth::credentials::Credential;
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::Sender;
use ticketing_core::channels::admin::{AdminCommand, AdminRequest, AdminResult};
use ticketing_core::channels::inspect::{ForceReleaseResult, GrantFilter, RoomEdit};
use ticketing_core::channels::messages::ToReplica;
use ticketing_core::locks::limits::RELEASE_REPLY_MS;
use ticketing_core::metrics::health::Problem;
use ticketing_core::rooms::{Change, RoomResult, Voids};
use ticketing_protocol::extension::RoomReply;
use ticketing_protocol::limits::{LEASE_S_MAX, LEASE_S_MIN};
use ticketing_protocol::validate_key;
use ticketing_raftlog::NodeId;

use super::access::Caller;
use super::audit::{AuditLog, Origin};
use super::rooms::{self, room_name};
use super::shards::Shards;
use crate::config::AdminTokens;
use crate::limits::{ADMIN_COMMAND_TIMEOUT, FORCE_RELEASE_SEARCH_MS, REASON_BYTES};

// A forced release must be able to finish its search, and then reach the lock table's own deadline.
const _: () =
    assert!(FORCE_RELEASE_SEARCH_MS + RELEASE_REPLY_MS < ADMIN_COMMAND_TIMEOUT.as_millis() as u64);

pub(super) const DISABLED: &str = "admin commands are disabled because the node has no admin token; set \
                        admin_token_file and send SIGHUP, or start it with TICKETING_ADMIN_TOKEN";

/// State of the `/commands` route.
#[derive(Debug)]
pub struct CommandHandler {
    /// Sends admin commands to the replica.
    pub to_replica: Sender<ToReplica>,
    pub shards: Shards,
    pub tokens: Shared<AdminTokens>,
    /// Records every command.
    pub audit: AuditLog,
}

/// An admin command in its JSON form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "command")]
pub enum CommandBody {
    /// Add a non-voting member.
    AddLearner {
        /// The learner's node ID, in hex.
        node_id: String,
        peer_addr: String,
    },
    /// Remove a non-voting member.
    RemoveLearner {
        /// The learner's node ID, in hex.
        node_id: String,
    },
    /// Replace a voter with a learner.
    Replace {
        /// The slot of the voter to replace.
        slot: u8,
        /// The learner's node ID, in hex.
        node_id: String,
    },
    Transfer {
        slot: u8,
    },
    /// Give up leadership and decline transfers until restarted.
    Drain,
    /// Give up the entries that this node may have lost with a torn tail.
    AcceptDataLoss {
        /// The longest lease that clients use, 1 to 250.
        longest_lease_s: u8,
    },
    /// Release a lock on behalf of its holder.
    ForceRelease {
        key: String,
        /// The fencing token of the grant to release. No other grant is affected.
        token: u64,
        /// Free text for the audit log.
        reason: String,
    },
    /// Release every lock that meets the given conditions. At least one is required.
    ForceReleaseAll {
        /// The name of the holder's credential, which may have been removed.
        credential: Option<String>,
        /// The start of the key, or of any key of a key set.
        prefix: Option<String>,
        /// Free text for the audit log.
        reason: String,
    },
    /// The settings must include the rate.
    CreateRoom {
        name: String,
        settings: Box<Change>,
    },
    ChangeRoom {
        name: String,
        settings: Box<Change>,
    },
    /// Void all passes of a room.
    EndRoomSessions {
        name: String,
        /// Void the links of its invitations too.
        #[serde(default)]
        invitations: bool,
    },
    InviteToRoom {
        name: String,
        count: u32,
        valid_for_s: u32,
    },
    DeleteRoom {
        name: String,
    },
}

/// The body of a POST to `/commands`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submission {
    #[serde(flatten)]
    pub command: CommandBody,
    /// The operator's name for the audit log. It is not verified.
    #[serde(default)]
    pub by: String,
}

/// A validated command and the component that executes it.
enum Target {
    Replica(AdminCommand),
    Shards(GrantFilter),
    Room(String, Box<RoomEdit>),
    Invite {
        name: String,
        count: u32,
        valid_for_s: u32,
    },
}

impl CommandBody {
    /// Whether the command applies to the node that receives it, and not to the leader.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Drain | Self::AcceptDataLoss { .. })
    }

    fn parse(&self) -> Result<Target, String> {
        let node = |text: &String| node_id(text);
        Ok(Target::Replica(match self {
            Self::ForceRelease { key, token, reason } => {
                validate_key(key.as_bytes())
                    .map_err(|error| format!("invalid key \"{key}\": {error}"))?;
                check_reason(reason)?;
                let (key, token) = (key.as_bytes().into(), *token);
                return Ok(Target::Shards(GrantFilter::One { key, token }));
            }
            Self::ForceReleaseAll {
                credential,
                prefix,
                reason,
            } => {
                // An empty value is probably an unset shell variable, and would release other clients' locks.
                if credential
                    .as_deref()
                    .or(prefix.as_deref())
                    .is_none_or(str::is_empty)
                {
                    return Err(
                        "give the name of a credential, or a prefix that is not empty".to_owned(),
                    );
                }
                if let Some(prefix) = prefix {
                    validate_key(prefix.as_bytes())
                        .map_err(|error| format!("invalid prefix \"{prefix}\": {error}"))?;
                }
                check_reason(reason)?;
                return Ok(Target::Shards(GrantFilter::All {
                    credential: credential.as_deref().map(Credential::id_of),
                    prefix: prefix.as_deref().unwrap_or_default().as_bytes().into(),
                }));
            }
            Self::CreateRoom { name, settings } => {
                return Ok(Target::Room(
                    room_name(name)?,
                    rooms::creation(settings)?.into(),
                ));
            }
            Self::ChangeRoom { name, settings } => {
                return Ok(Target::Room(
                    room_name(name)?,
                    RoomEdit::Change(rooms::seeded(settings)?).into(),
                ));
            }
            Self::EndRoomSessions { name, invitations } => {
                let voids = match invitations {
                    true => Voids::Invitations,
                    false => Voids::AllPasses,
                };
                return Ok(Target::Room(
                    room_name(name)?,
                    RoomEdit::EndSessions(voids).into(),
                ));
            }
            &Self::InviteToRoom {
                ref name,
                count,
                valid_for_s,
            } => {
                rooms::check_invitations(count, valid_for_s)?;
                return Ok(Target::Invite {
                    name: room_name(name)?,
                    count,
                    valid_for_s,
                });
            }
            Self::DeleteRoom { name } => {
                return Ok(Target::Room(room_name(name)?, RoomEdit::Delete.into()));
            }
            Self::AddLearner { node_id, peer_addr } => AdminCommand::AddLearner {
                node: node(node_id)?,
                address: Address::dialable(peer_addr)?,
            },
            Self::RemoveLearner { node_id } => AdminCommand::RemoveLearner(node(node_id)?),
            Self::Replace { slot, node_id } => AdminCommand::Replace {
                slot: *slot,
                new: node(node_id)?,
            },
            Self::Transfer { slot } => AdminCommand::Transfer(Some(*slot)),
            Self::Drain => AdminCommand::Drain,
            &Self::AcceptDataLoss { longest_lease_s } => {
                if !(LEASE_S_MIN..=LEASE_S_MAX).contains(&longest_lease_s) {
                    return Err(format!(
                        "longest_lease_s must be {LEASE_S_MIN} to {LEASE_S_MAX}"
                    ));
                }
                AdminCommand::AcceptDataLoss { longest_lease_s }
            }
        }))
    }
}

fn check_reason(reason: &str) -> Result<(), String> {
    match reason.trim().is_empty() || reason.len() > REASON_BYTES {
        true => Err(format!(
            "a reason of 1 to {REASON_BYTES} bytes is required for the audit log"
        )),
        false => Ok(()),
    }
}

/// Parses a node ID from hex.
///
/// # Errors
/// A message that describes the expected format.
pub fn node_id(text: &str) -> Result<NodeId, String> {
    NodeId::parse(text).ok_or_else(|| {
        format!(
            "invalid node ID \"{}\": expected 32 lower-case hex digits, as shown by \
             `ticketing status`",
            ticketing_protocol::redact::value(text)
        )
    })
}

/// Handles a POST to `/commands`.
pub(super) async fn handle(
    State(command_handler): State<Arc<CommandHandler>>,
    Extension(caller): Extension<Caller>,
    Json(submission): Json<Submission>,
) -> Response {
    match submission.check() {
        Ok(()) => Json(command_handler.run(submission, caller.from.into()).await).into_response(),
        Err(refusal) => refusal.into_response(),
    }
}

impl Submission {
    /// Checks the command's arguments.
    pub(super) fn check(&self) -> Result<(), (StatusCode, String)> {
        self.command
            .parse()
            .map(drop)
            .map_err(|message| (StatusCode::BAD_REQUEST, message))
    }
}

impl CommandHandler {
    /// Runs an authenticated command. A follower only names the leader, and audits nothing.
    pub(super) async fn run(
        self: &Arc<Self>,
        submission: Submission,
        origin: Origin,
    ) -> AdminResult {
        if let Some(state) = self.shards.cluster.as_ref().map(|cluster| cluster.get())
            && !state.is_ready
            && !submission.command.is_local()
        {
            return AdminResult::NotLeader {
                leader_slot: state.leader_slot,
            };
        }
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || this.audit_and_execute(&submission, &origin))
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .unwrap_or_else(|message| AdminResult::Refused { message })
    }

    fn audit_and_execute(
        &self,
        submission: &Submission,
        origin: &Origin,
    ) -> Result<AdminResult, String> {
        if self.tokens.get().admin.is_none() {
            return Err(DISABLED.to_owned());
        }
        let command = submission.command.parse()?;
        let is_hung = match self.audit.write(submission, origin, None) {
            Ok(()) => false,
            Err(error) if error.kind() == ErrorKind::TimedOut => true,
            Err(error) => {
                return Err(format!(
                    "cannot write the audit log ({error}); the command was not run"
                ));
            }
        };
        // Moving leadership is the remedy for a hung disk, and the node's log records the command too.
        let moves_leadership = matches!(
            submission.command,
            CommandBody::Transfer { .. } | CommandBody::Drain
        );
        let done = match is_hung && !moves_leadership {
            true => AdminResult::Later {
                message: format!("cannot write the audit log: {}", Problem::DiskHung),
            },
            false => self.execute(command),
        };
        let without_secrets = match done {
            AdminResult::Invited { .. } => &AdminResult::Accepted,
            _ => &done,
        };
        let result = Some(without_secrets);
        let written = match is_hung {
            true => self.audit.enqueue(submission, origin, result).map(drop),
            false => self.audit.write(submission, origin, result),
        };
        if let Err(error) = written {
            tracing::error!("cannot write the command's result to the audit log: {error}");
        }
        Ok(done)
    }

    fn execute(&self, command: Target) -> AdminResult {
        let done = match command {
            Target::Replica(command) => {
                let (reply, receiver) = sync_channel(1);
                let message = ToReplica::Admin(AdminRequest { command, reply });
                match self.to_replica.try_send(message) {
                    Ok(()) => receiver.recv_timeout(ADMIN_COMMAND_TIMEOUT).ok(),
                    Err(_) => None,
                }
            }
            Target::Shards(wanted) => self.force_release(&wanted),
            Target::Room(name, edit) => {
                let result = self.shards.edit_room(&name, &edit, ADMIN_COMMAND_TIMEOUT);
                result.map(|it| self.room_result(&name, &it))
            }
            Target::Invite {
                name,
                count,
                valid_for_s,
            } => {
                let result =
                    self.shards
                        .edit_room(&name, &RoomEdit::Invite(count), ADMIN_COMMAND_TIMEOUT);
                result.map(|it| match it {
                    Ok(RoomReply::Info(info)) => rooms::invitations(&info, valid_for_s),
                    _ => self.room_result(&name, &it),
                })
            }
        };
        done.unwrap_or_else(|| AdminResult::Later {
            message: "the node did not process the command in time".to_owned(),
        })
    }

    fn room_result(&self, name: &str, result: &RoomResult) -> AdminResult {
        let cluster = self.shards.cluster.as_ref().map(|view| view.get());
        rooms::admin_result(name, result, cluster.as_ref())
    }

    fn force_release(&self, wanted: &GrantFilter) -> Option<AdminResult> {
        let refused = |message: &str| AdminResult::Refused {
            message: message.to_owned(),
        };
        Some(
            match self.shards.force_release(wanted, ADMIN_COMMAND_TIMEOUT)? {
                ForceReleaseResult::Released { count, more }
                    if matches!(wanted, GrantFilter::All { .. }) =>
                {
                    AdminResult::Released { count, more }
                }
                ForceReleaseResult::Released { count: 1.., .. } => AdminResult::Accepted,
                ForceReleaseResult::Released { .. } => {
                    refused("the key is not held with that token; see `ticketing locks --key KEY`")
                }
                ForceReleaseResult::PartOfSet => refused(
                    "the key is part of a key set; name the set's first key (in byte order) among \
                 those that `ticketing locks` shows with this token",
                ),
                ForceReleaseResult::NotLeading => AdminResult::NotLeader {
                    leader_slot: self.shards.leader_slot(),
                },
                ForceReleaseResult::Unknown => AdminResult::Later {
                    message: "the release was proposed but has not committed yet".to_owned(),
                },
            },
        )
    }
}
