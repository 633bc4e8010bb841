//! Connects the room table to the gateways' connections, the admin server and the log.
//!
//! Between shards, room requests use the same flow control as lock requests. They do not count toward load
//! shedding or a credential's limits, so a crowd cannot get a lock refused.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;

use ticketing_protocol::extension::{RoomReply, RoomRequest};
use ticketing_protocol::{ErrorCode, Reply};

use super::connection::{InFlight, ReplyFormat};
use super::{ConnectionId, Shard};
use crate::auth::credentials::{
    Credential, Credentials, GATEWAY_CREDENTIAL_REMEDY, Login, UNNAMED,
};
use crate::channels::inspect::RoomEdit;
use crate::channels::messages::RoomMessage;
use crate::locks::{LockReply, Refusal, shard_of};
use crate::rooms::limits::GATEWAY_SILENCE_MS;
use crate::rooms::{Now, Rejection, RoomCommand, RoomResult, RoomStatus};

/// The cursor of a Discover request is `shard * CURSORS_PER_SHARD + index`, where `index` selects a room on
/// that shard.
const CURSORS_PER_SHARD: u32 = 1 << 16;

/// The sender of a room request, to which the reply is routed.
#[derive(Debug)]
pub(super) enum Sender {
    Gateway {
        shard: u16,
        connection: ConnectionId,
        request_id: u64,
    },
    Operator(SyncSender<RoomResult>),
}

impl Shard {
    /// See [`crate::rooms::RoomTable::in_flight`].
    pub fn room_commands_in_flight(&self) -> impl Iterator<Item = &RoomCommand> {
        self.rooms.in_flight()
    }

    /// Routes a request from one of this shard's connections to the shard that owns the room.
    pub(super) fn on_room_request(
        &mut self,
        connection: ConnectionId,
        request_id: u64,
        name: &[u8],
        request: RoomRequest<&str>,
    ) {
        let Some(login) = self.connections.get(connection).map(|open| &open.login) else {
            return;
        };
        if let RoomRequest::Discover { .. } = request {
            // Every rooms listener sends this each second, even before its first visitor.
            let until_ms = self.now_ms() + GATEWAY_SILENCE_MS;
            let usage = login.usage();
            usage.serves_rooms_until_ms.fetch_max(until_ms, Relaxed);
        }
        // This counts as no refusal, because a gateway that is used only for locks may have a rooms listener too.
        if request.needs_gateway_credential() && !login.may_serve_rooms() {
            let code = ErrorCode::PermissionDenied;
            return self.reply(connection, Reply::Error { request_id, code });
        }
        let shard = if let RoomRequest::Discover { cursor } = request {
            // The cursor may come from a former leader with more shards.
            (cursor / CURSORS_PER_SHARD).min(self.to_shards.len() as u32 - 1) as u16
        } else if let Some(code) = self.denial(connection, |it| it.allows(name)) {
            return self.reply(connection, Reply::Error { request_id, code });
        } else {
            shard_of(self.hash(name), self.to_shards.len())
        };
        let in_flight = InFlight {
            request_id,
            shard,
            format: ReplyFormat::Room,
            arrived_us: self.now_us as u32,
            is_queued: false,
        };
        self.connections.begin_request(connection, in_flight);
        self.use_window(shard, 1);
        if shard == self.setup.id {
            return self.execute_in_room(shard, connection, request_id, name, request);
        }
        let (name, request) = (name.into(), request.convert());
        self.to_shards[usize::from(shard)].room_message(RoomMessage::Request {
            connection,
            request_id,
            name,
            request,
        });
    }

    pub(super) fn on_room_message(&mut self, from: u16, message: RoomMessage) {
        let owed = &mut self.to_shards[usize::from(from)].owed;
        match message {
            RoomMessage::Request {
                connection,
                request_id,
                name,
                request,
            } => {
                owed.keys += 1;
                self.execute_in_room(from, connection, request_id, &name, request.convert());
            }
            RoomMessage::Reply {
                connection,
                request_id,
                reply,
            } => {
                owed.messages += 1;
                self.deliver_from_room(connection, request_id, reply);
            }
        }
    }

    pub(super) fn edit_room(&mut self, name: &str, edit: RoomEdit, reply: SyncSender<RoomResult>) {
        self.rooms
            .set_usable_format(self.setup.flags.usable_format());
        let (sender, out) = (Sender::Operator(reply), &mut self.room_outputs);
        match edit {
            RoomEdit::Create(header) => self.rooms.create(name, header, sender, out),
            RoomEdit::Change(change) => self.rooms.change(name, change, sender, out),
            RoomEdit::EndSessions(voids) => self.rooms.end_sessions(name, voids, sender, out),
            RoomEdit::Invite(count) => self.rooms.invite(name, count, sender, out),
            RoomEdit::Delete => self.rooms.delete(name, sender, out),
        }
    }

    pub(super) fn apply_to_room(&mut self, command: &RoomCommand) {
        self.rooms
            .apply(self.room_time(), command, &mut self.room_outputs);
    }

    /// Lets the room table propose its commands, and routes its replies. Runs once in each turn of the shard.
    pub(super) fn advance_rooms(&mut self) {
        if self.setup.flags.shutdown_requested() {
            // The gateways repeat their requests at the next leader.
            self.rooms.step_down(&mut self.room_outputs);
        } else if self
            .rooms
            .next_deadline_ms()
            .is_some_and(|it| it <= self.now_ms())
        {
            self.rooms
                .set_usable_format(self.setup.flags.usable_format());
            let has_space = self.setup.flags.log_refusal().is_none();
            self.rooms
                .advance(self.room_time(), has_space, &mut self.room_outputs);
        }
        if self.room_outputs.commands.is_empty() && self.room_outputs.replies.is_empty() {
            return;
        }
        let outputs = std::mem::take(&mut self.room_outputs);
        for command in outputs.commands {
            self.outputs
                .proposals
                .push_encoded(command.is_edit(), |out| command.encode(out));
        }
        for (sender, result) in outputs.replies {
            self.route_from_room(sender, result);
        }
    }

    pub(super) fn room_status(&self) -> Vec<RoomStatus> {
        let mut rooms = self.rooms.status(self.room_time());
        for room in &mut rooms {
            if room.activity.is_some_and(|it| it.gateways == 0) {
                room.unserved =
                    why_unserved(self.now_ms(), &self.inspection.credentials, &room.name);
            }
        }
        rooms
    }

    pub(super) fn room_time(&self) -> Now {
        Now {
            ms: self.now_ms(),
            unix_ms: (self.setup.unix_ms)(),
        }
    }

    fn execute_in_room(
        &mut self,
        shard: u16,
        connection: ConnectionId,
        request_id: u64,
        name: &[u8],
        request: RoomRequest<&str>,
    ) {
        let sender = Sender::Gateway {
            shard,
            connection,
            request_id,
        };
        if let RoomRequest::Discover { cursor } = request {
            return self
                .room_outputs
                .replies
                .push((sender, self.discover_room(cursor)));
        }
        let unique = u64::from(shard) << 32 | u64::from(connection.generation);
        self.rooms.request(
            self.room_time(),
            name,
            unique,
            request,
            sender,
            &mut self.room_outputs,
        );
    }

    fn discover_room(&self, cursor: u32) -> RoomResult {
        let index = (cursor % CURSORS_PER_SHARD) as usize;
        let next_shard = (u32::from(self.setup.id) + 1) % self.to_shards.len() as u32;
        let (name, cursor) = match self.rooms.discover(self.now_ms(), index)? {
            Some(name) => (name.into(), cursor + 1),
            None => (Box::default(), next_shard * CURSORS_PER_SHARD),
        };
        Ok(RoomReply::Discovered { name, cursor })
    }

    fn route_from_room(&mut self, sender: Sender, result: RoomResult) {
        let (shard, connection, request_id) = match sender {
            Sender::Gateway {
                shard,
                connection,
                request_id,
            } => (shard, connection, request_id),
            // The admin server may have stopped waiting.
            Sender::Operator(reply) => return drop(reply.try_send(result)),
        };
        if result == Ok(RoomReply::Full) {
            self.setup.counters.refusals(Refusal::RoomNumbers).add(1);
        }
        let origin = connection.origin(shard, request_id);
        match result {
            Ok(reply) if shard == self.setup.id => {
                self.deliver_from_room(connection, request_id, reply)
            }
            Ok(reply) => self.to_shards[usize::from(shard)].room_message(RoomMessage::Reply {
                connection,
                request_id,
                reply,
            }),
            Err(Rejection::Busy) => self
                .outputs
                .replies
                .push((origin, LockReply::Busy(Refusal::RoomBacklog))),
            // A gateway's requests are safe to repeat, also if their outcome is unknown.
            Err(_) => self.outputs.replies.push((origin, LockReply::NotActive)),
        }
    }

    fn deliver_from_room(
        &mut self,
        connection: ConnectionId,
        request_id: u64,
        mut reply: RoomReply,
    ) {
        if let Some(open) = self.connections.get(connection) {
            withhold_secrets(&mut reply, &open.login);
            reply.limit_to_version(open.version);
        }
        self.connections.end_request(connection, request_id);
        self.connections
            .reply(connection, |out| reply.encode(request_id, out));
    }
}

/// Removes the parts of a reply that the client with this `login` may not know.
fn withhold_secrets(reply: &mut RoomReply, login: &Login) {
    match (reply, login.named()) {
        (RoomReply::Info(info), _) if !login.may_serve_rooms() => info.redact(),
        (RoomReply::Discovered { name, .. }, Some(credential))
            if !credential.allows(name.as_bytes()) =>
        {
            *name = Box::default();
        }
        _ => {}
    }
}

/// Returns `None` if some gateway would serve the room as soon as a visitor arrives.
fn why_unserved(now_ms: u64, credentials: &Credentials, room: &str) -> Option<String> {
    let all = credentials.0.iter().map(|credential| &**credential);
    let in_use = all.filter(|own| now_ms < own.usage.serves_rooms_until_ms.load(Relaxed));
    let (of_gateways, others): (Vec<&Credential>, Vec<&Credential>) =
        in_use.partition(|credential| credential.may_serve_rooms());
    let allows_room = |credential: &&Credential| credential.allows(room.as_bytes());
    if of_gateways.iter().any(allows_room) {
        return None;
    }
    if let Some(credential) = others.into_iter().find(allows_room) {
        let used = match credential.id {
            UNNAMED => "the plain client token".to_owned(),
            _ => format!("the credential {}", credential.name),
        };
        return Some(format!(
            "a gateway uses {used}, which may not serve rooms; {GATEWAY_CREDENTIAL_REMEDY}"
        ));
    }
    Some(match of_gateways.first() {
        Some(credential) => format!(
            "no gateway's credential allows this name; add it to the prefixes in credentials.toml, or use an \
             allowed name here and in the proxy. The credential {} allows {}",
            credential.name,
            credential.prefixes.join(", ")
        ),
        None => "no gateway with --rooms-listen is connected, or none may use this name; start one, or see its \
                 log. After a move to a cluster or a change of tokens, it needs the new client.toml"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::token::{AuthToken, AuthTokens};

    #[test]
    fn a_room_needs_a_recent_gateway_whose_credential_allows_it() {
        let credentials = [
            ("gateway-bank", "bank/", 30),
            ("shop", "shop/", 20),
            ("gateway-shop", "shop/", 10),
        ];
        let credentials = credentials.map(|(name, prefix, until_ms)| {
            let mut credential = Credential::new(name, AuthTokens::one(AuthToken::none()));
            credential.prefixes = vec![prefix.to_owned()];
            let usage = &credential.usage;
            usage.serves_rooms_until_ms.store(until_ms, Relaxed);
            credential.into()
        });
        let credentials = Credentials(credentials.into());
        let at = |now_ms| why_unserved(now_ms, &credentials, "shop/sale");
        assert_eq!(at(9), None);
        assert!(at(10).unwrap().contains("uses the credential shop,"));
        assert!(at(20).unwrap().ends_with("gateway-bank allows bank/"));
        assert!(at(30).unwrap().contains("--rooms-listen"));
    }
}
