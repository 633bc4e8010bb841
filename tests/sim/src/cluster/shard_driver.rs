//! Drives the production shards and their client connections, in place of glommio.

use ticketing_core::channels::messages::{Committed, FromReplica, IndexedCommands};
use ticketing_core::fatal::FatalError;
use ticketing_core::locks::Command;
use ticketing_core::shard::{Action, ConnectionId, Event, Message, Shard};
use ticketing_protocol::extension::{ParsedExtReply, parse_ext_reply};

use super::faults::STALE_TOKEN;
use super::sim::{self, Sim};
use super::transport::{Endpoint, Packet};
use crate::host::{SHARD_UNIX_MS, SocketId, shard_unix_ms};
use crate::messages::{Request, Verdict, unique_id};

/// A host and one of its shards.
type At = (usize, usize);

impl Sim {
    pub fn run_shard(&mut self, host: usize, shard: usize) -> Result<(), FatalError> {
        let at = (host, shard);
        SHARD_UNIX_MS.set(shard_unix_ms(host, self.now_us()));
        for socket in self.process(host).executors[shard].sockets.clone() {
            self.poll_client_socket(at, socket)?;
        }
        while let Some(message) = self.shard(at).next_message() {
            self.handle_message(at, message)?;
            drop(self.shard(at).take_old_table());
            if self.rng.chance(30) {
                // The core is preempted in mid-turn, so other cores' messages arrive during it.
                self.wake(host, shard, self.now_us());
                return Ok(());
            }
        }
        let now_us = self.hosts[host].clock.local_us(self.now_us());
        self.shard(at).tick(now_us);
        if let Some(process) = &self.hosts[host].process {
            self.checkers
                .after_tick(host, process, shard, now_us / 1_000);
        }
        while let Some(action) = self.shard(at).poll_action() {
            match action {
                Action::Listen => self.process(host).executors[shard].is_listening = true,
                Action::Stopped => self.process(host).executors[shard].has_stopped = true,
                Action::ResumeReading(_) => self.wake(host, shard, self.now_us()),
                Action::Write(id) | Action::Close(id) => match self.socket_of(at, id) {
                    Some(socket) if action == Action::Write(id) => {
                        self.write_replies(at, id, socket)?
                    }
                    Some(socket) => self.close_client_socket(at, id, socket)?,
                    None => {}
                },
            }
        }
        Ok(())
    }

    fn shard(&mut self, (host, shard): At) -> &mut Shard {
        &mut self.process(host).shards[shard]
    }

    fn socket_of(&self, (host, shard): At, id: ConnectionId) -> Option<SocketId> {
        let mut sockets = self.hosts[host].process.as_ref()?.executors[shard]
            .sockets
            .iter()
            .copied();
        sockets.find(|socket| self.sockets[*socket].endpoint == Endpoint::Shard(shard, id))
    }

    /// Passes a message to the shard. An injected Expire is presented as another node's proposal,
    /// because the lock table knows which commands it has proposed itself.
    fn handle_message(&mut self, at: At, message: Message) -> Result<(), FatalError> {
        let is_injected = |payload: &[u8]| {
            matches!(
                Command::decode(payload),
                Ok(Command::Expire {
                    token: STALE_TOKEN,
                    ..
                })
            )
        };
        match message {
            Message::Replica(FromReplica::Dropped { commands, .. })
                if commands.iter().any(|command| is_injected(command)) =>
            {
                Ok(())
            }
            Message::Replica(FromReplica::Committed(all)) if all.own => {
                let entries = Vec::from_iter(all.commands.iter());
                let mut runs = entries.chunk_by(|a, b| is_injected(a.1) == is_injected(b.1));
                runs.try_for_each(|run| {
                    let (own, mut commands) = (!is_injected(run[0].1), IndexedCommands::default());
                    run.iter()
                        .for_each(|&(index, payload)| commands.push(index, payload));
                    let committed = FromReplica::Committed(Committed {
                        own,
                        commands,
                        ..all
                    });
                    self.handle_event(at, Event::Message(Message::Replica(committed)))
                })
            }
            message => self.handle_event(at, Event::Message(message)),
        }
    }

    fn handle_event(&mut self, (host, shard): At, event: Event<'_>) -> Result<(), FatalError> {
        if let Event::Message(message) = &event {
            self.trace(|| match message {
                Message::Replica(FromReplica::Committed(c)) => {
                    let indexes = Vec::from_iter(c.commands.iter().map(|(index, _)| index.0));
                    format!("node {host} shard {shard} applies {indexes:?}")
                }
                _ => format!("node {host} shard {shard}: {message:?}"),
            });
        }
        let now_us = self.hosts[host].clock.local_us(self.now_us());
        let process = self.hosts[host]
            .process
            .as_mut()
            .expect("a running process");
        if self.wrong_dirs.kind_of(host).is_some() {
            return process.shards[shard].handle(now_us, event);
        }
        let waiters = self
            .checkers
            .before_shard_event(host, process, shard, &event);
        process.shards[shard].handle(now_us, event)?;
        self.checkers
            .after_shard_event(host, process, shard, waiters);
        Ok(())
    }

    fn poll_client_socket(&mut self, at: At, socket: SocketId) -> Result<(), FatalError> {
        let Endpoint::Shard(_, id) = self.sockets[socket].endpoint else {
            self.accept_client(at, socket);
            return Ok(());
        };
        let state = &self.sockets[socket];
        if state.sent_bytes < state.observed_bytes {
            self.write_replies(at, id, socket)?;
        }
        while self.shard(at).may_read(id)
            && let Some(packet) = self.sockets[socket].inbox.pop_front()
        {
            let Packet::Data(bytes) = packet else {
                return self.close_client_socket(at, id, socket);
            };
            let process = self.hosts[at.0]
                .process
                .as_ref()
                .expect("a running process");
            if let Some((Some(request), _)) = Request::parse(self.sockets[socket].client, &bytes) {
                self.checkers.arrived(
                    at.0,
                    process,
                    id.origin(at.1 as u16, request.wire_id()),
                    socket,
                    &request,
                );
            }
            self.checkers.room_request_arrived(at.0, socket, &bytes);
            for part in bytes.chunks(self.rng.short_count(bytes.len())) {
                self.handle_event(at, Event::Bytes(id, part))?;
            }
        }
        Ok(())
    }

    fn accept_client(&mut self, at: At, socket: SocketId) {
        if !self.shard(at).admit_connection() {
            self.close(socket, true);
        } else if !self.sockets[socket].inbox.is_empty() {
            self.shard(at).handshake_failed();
            self.close(socket, true);
        } else {
            let now_us = self.hosts[at.0].clock.local_us(self.now_us());
            self.sockets[socket].endpoint = Endpoint::Shard(
                at.1,
                self.shard(at).connect(now_us, None, Default::default()),
            );
            self.send(socket, Packet::Accepted);
        }
    }

    fn write_replies(
        &mut self,
        at: At,
        id: ConnectionId,
        socket: SocketId,
    ) -> Result<(), FatalError> {
        let (now_us, (host, shard)) = (self.now_us(), at);
        let process = self.hosts[host]
            .process
            .as_ref()
            .expect("a running process");
        let (output, state) = (process.shards[shard].output(id), &mut self.sockets[socket]);
        while let Some(unseen @ [_, ..]) = output.get(state.observed_bytes - state.sent_bytes..) {
            let (reply, consumed) = match parse_ext_reply(unseen) {
                ParsedExtReply::Frame { reply, consumed } => (Some(reply), consumed),
                ParsedExtReply::Topology { consumed, .. } => (None, consumed),
                ParsedExtReply::Room {
                    request_id,
                    reply,
                    consumed,
                } => {
                    self.checkers.room_replied(socket, request_id, &reply);
                    (None, consumed)
                }
                _ => panic!("node {host} sent a malformed reply"),
            };
            state.observed_bytes += consumed;
            if let Some((request, verdict)) = reply.and_then(Verdict::of)
                && !self.checkers.room_request_refused(socket, request)
            {
                let request = unique_id(state.client, request);
                self.event_log.trace(now_us, || {
                    format!("node {host} replies to request {request}: {verdict:?}")
                });
                self.checkers.replied(host, process, request, verdict);
                if let Verdict::Acquired { token, .. } = verdict {
                    state.unsent_grants.push_back((state.observed_bytes, token));
                }
            }
        }
        let count = if now_us < state.full_until_us {
            0
        } else {
            self.rng.short_count(output.len())
        };
        if 0 < count && count < output.len() {
            self.events.after(100, sim::Event::Writable(socket));
        }
        state.sent_bytes += count;
        while let Some((_, token)) = state
            .unsent_grants
            .pop_front_if(|(end, _)| *end <= state.sent_bytes)
        {
            self.checkers.grant_written(token);
        }
        if count > 0 {
            self.send(socket, Packet::Data(output[..count].to_vec()));
        }
        self.handle_event(at, Event::Written(id, count))
    }

    fn close_client_socket(
        &mut self,
        at: At,
        id: ConnectionId,
        socket: SocketId,
    ) -> Result<(), FatalError> {
        self.trace(|| format!("node {} closes socket {}", at.0, socket ^ 1));
        self.checkers.disconnected(socket);
        self.close(socket, true);
        self.handle_event(at, Event::Closed(id))
    }
}
