//! Receives and handles messages from the replica and the other shards.

use std::cell::LazyCell;
use std::fmt::Display;

use ticketing_raftlog::LogIndex;

use crate::channels::messages::{Committed, FromReplica, Restored, Routed, ToReplica, ToShard};
use crate::fatal::{Fatal, FatalError};
use crate::locks::{Applied, Command, LockTable, Origin, Proposer, SetMessage, held_locks};
use crate::metrics::counters::between_us;
use crate::rooms::{RoomCommand, commands_in_chunk};

use super::leadership::ReadIndex;
use super::{Lifecycle, Message, Setup, Shard};

/// Counts the messages taken from each channel in this turn.
///
/// A full outgoing channel never stops the intake, because two shards could then deadlock.
#[derive(Default)]
pub(super) struct Inbox {
    from_replica: usize,
    applied_bytes: usize,
    from_shards: usize,
}

impl Inbox {
    pub fn next(&mut self, setup: &Setup) -> Option<Message> {
        let limit = setup.limits.messages_per_turn;
        if self.from_replica < limit
            && self.applied_bytes < setup.limits.applied_bytes_per_turn
            && let Some(message) = setup.from_replica.try_recv()
        {
            self.from_replica += 1;
            self.applied_bytes += match &message {
                FromReplica::Committed(committed) => committed.commands.byte_len(),
                FromReplica::Restore(restored) => restored.locks.len(),
                _ => 0,
            };
            return Some(Message::Replica(message));
        }
        if self.from_shards < limit
            && let Some(message) = setup.from_shards.try_recv()
        {
            self.from_shards += 1;
            return Some(Message::Shard(message));
        }
        None
    }

    /// Returns whether messages remain for the next turn.
    pub fn end_turn(&mut self, setup: &Setup) -> bool {
        *self = Self::default();
        setup.from_replica.depth() > 0 || setup.from_shards.depth() > 0
    }
}

impl Shard {
    /// The lock table that a snapshot has replaced. Call this after each message, and drop the result on
    /// another thread: freeing a million locks takes tens of milliseconds.
    pub fn take_old_table(&mut self) -> Option<Box<LockTable>> {
        self.old_table.take()
    }

    pub(super) fn on_replica_message(&mut self, message: FromReplica) -> Result<(), FatalError> {
        let now_ms = self.now_ms();
        match message {
            FromReplica::Committed(committed) => self.apply(&committed)?,
            FromReplica::Restore(restored) => self.restore(&restored)?,
            FromReplica::Snapshot { index } => {
                self.capture.begin(index, self.rooms.capture());
                self.table.begin_snapshot(now_ms);
            }
            FromReplica::Reset => {
                self.capture.abort();
                self.rooms.reset(&mut self.room_outputs);
                self.old_table = Some(Box::new(self.table.reset(now_ms, &mut self.outputs)));
            }
            FromReplica::Barrier { index } => {
                self.to_replica.push(ToReplica::BarrierReached { index })
            }
            FromReplica::StateSum { index } => {
                let sum = self.table.state_sum().wrapping_add(self.rooms.state_sum());
                self.to_replica.push(ToReplica::StateSum { index, sum });
            }
            FromReplica::CommitTimes(times) => self.table.backdate_leases(times),
            FromReplica::Topology(topology) => self.connections.set_topology(*topology),
            FromReplica::Transferred => self.leadership.transferred(),
            FromReplica::LeaderState(state) => self.on_leader_state(state),
            FromReplica::LeaderReady { term, slot } => self.on_leader_ready(term, slot),
            FromReplica::Dropped { commands, outcome } => {
                for command in &commands {
                    self.dropped(command, outcome);
                }
            }
            FromReplica::ReadIndexResult { request, is_leader } => {
                self.on_read_index(request, is_leader)
            }
            // A former leader uses the token as its request number.
            FromReplica::PeerRelease {
                peer, key, token, ..
            } => {
                let origin = Origin::Peer {
                    number: self.orphans.peer_number(peer),
                    token,
                    arrived_ms: now_ms,
                };
                let mut release = self.internal_release(origin, &key, token);
                self.execute(&mut release, ReadIndex::NotDone);
            }
            FromReplica::OrphanDone { token } => self.orphans.done(token),
            FromReplica::SteppedDown => self.shutdown.stepped_down(),
            FromReplica::TransferFailed => {
                self.shutdown.transfer_failed();
                self.retry_parked();
            }
            FromReplica::RetryTransfer => self.shutdown.retry_transfer(),
            FromReplica::ReportIdle => self.shutdown.request_report(),
            FromReplica::End => self.lifecycle = Lifecycle::Stopping,
        }
        Ok(())
    }

    pub(super) fn on_shard_message(&mut self, message: ToShard) {
        match message {
            ToShard::ShardQuery(query) => return self.handle_query(query),
            ToShard::Credit(shard, credit) => {
                self.to_shards[usize::from(shard)].used -= credit;
                return self.check_windows();
            }
            ToShard::Forwarded(shard, forwarded) => forwarded.for_each(|routed| {
                // The other items each end a waiter or a grant, whose limits bound them.
                if let Routed::Request(request) = &routed {
                    self.to_shards[usize::from(shard)].owed.keys += request.key_count();
                }
                self.route(self.setup.id, routed);
            }),
            ToShard::Replies { shard, replies } => {
                self.to_shards[usize::from(shard)].owed.messages += replies.len();
                for (id, request_id, reply) in replies {
                    self.deliver(shard, id, request_id, reply);
                }
            }
            ToShard::Rooms(shard, messages) => {
                for message in messages {
                    self.on_room_message(shard, message);
                }
            }
            ToShard::SetMessages(shard, messages) => {
                self.to_shards[usize::from(shard)].owed.messages += messages.len();
                self.poll_grace();
                for message in messages {
                    if let SetMessage::Withdraw { reservation, .. } = &message {
                        self.unsent_reservations.remove(reservation);
                    }
                    self.table
                        .handle_set_message(self.now_ms(), message, &mut self.outputs);
                }
            }
        }
        self.shutdown.had_work();
    }

    fn apply(&mut self, committed: &Committed) -> Result<(), FatalError> {
        let now_ms = self.now_ms();
        let proposer = match committed.own {
            true => Proposer::Own,
            false => Proposer::Foreign,
        };
        if committed.own {
            self.shutdown.had_work();
            let elapsed_us = between_us(committed.since_us, self.now_us as u32);
            self.setup.counters.apply_us.record(elapsed_us);
        }
        // One timestamp serves the whole batch, which can hold thousands of expiries.
        let unix_ms = LazyCell::new(self.setup.unix_ms);
        for (LogIndex(index), payload) in committed.commands.iter() {
            self.applied_index = index;
            if RoomCommand::name_in(payload).is_some() {
                self.apply_to_room(
                    &RoomCommand::decode(payload).map_err(|it| undecodable(index, it))?,
                );
                continue;
            }
            let command = Command::decode(payload).map_err(|it| undecodable(index, it))?;
            let (hash, out) = (self.hash(command.key()), &mut self.outputs);
            let token = index + committed.token_offset;
            let applied = self
                .table
                .apply(now_ms, token, hash, command, proposer, out);
            if let Some(attempt) = command.attempt() {
                self.continue_cancels(attempt.owner, hash);
            }
            // Expiries replayed at startup are not recent, so the dashboard omits them.
            if applied == (Applied::Expired { existed: true }) && self.may_listen() {
                self.inspection.record_expiry(*unix_ms, command);
            }
        }
        Ok(())
    }

    fn restore(&mut self, restored: &Restored) -> Result<(), FatalError> {
        let now_ms = self.now_ms();
        let is_valid = match commands_in_chunk(&restored.locks) {
            Some(mut commands) => commands.all(|it| it.map(|it| self.apply_to_room(&it)).is_ok()),
            None => held_locks(&restored.locks).all(|lock| {
                lock.is_ok_and(|it| self.table.restore_lock(now_ms, self.hash(it.key), &it))
            }),
        };
        if !is_valid {
            return Err(Fatal::Corrupt.error(format_args!(
                "the snapshot at index {} has a duplicate or invalid lock or room; it is damaged \
                 or from another version; do not restart on this data directory",
                restored.index
            )));
        }
        self.applied_index = restored.index.0;
        self.table.restored_up_to(restored.token);
        Ok(())
    }
}

fn undecodable(index: u64, error: impl Display) -> FatalError {
    Fatal::Corrupt.error(format_args!(
        "cannot decode committed entry {index} ({error}); the log is damaged or from another \
         version; do not restart on this data directory"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::messages::IndexedCommands;
    use crate::channels::{Doorbell, channel};
    use crate::limits::SNAPSHOT_LOCKS_PER_CHUNK;
    use crate::locks::{HeldLock, Shape};
    use crate::shard::Event;
    use crate::shard::fixture::{Fixture, encode, grant};

    const LOCKS_PER_MESSAGE: u64 = SNAPSHOT_LOCKS_PER_CHUNK as u64;
    const MESSAGES: u64 = 8;

    fn key(token: u64) -> String {
        format!("{token:064}")
    }

    /// Queues a message for each range of tokens. Returns the most locks that one turn adds to the table.
    fn most_locks_per_turn(message: impl Fn(std::ops::Range<u64>) -> FromReplica) -> u64 {
        let mut f = Fixture::with(|_| {});
        let (to_shard, from_replica) = channel(MESSAGES as usize, &Doorbell::new());
        f.shard.setup.from_replica = from_replica;
        for first in (1..=MESSAGES).map(|number| number * LOCKS_PER_MESSAGE) {
            assert!(
                to_shard
                    .try_send(message(first..first + LOCKS_PER_MESSAGE))
                    .is_ok()
            );
        }
        let added = (0..MESSAGES).map(|_| {
            let before = f.shard.table().stats().held;
            while let Some(message) = f.shard.next_message() {
                f.handle(Event::Message(message));
            }
            f.tick();
            f.shard.table().stats().held - before
        });
        let added = Vec::from_iter(added);
        assert_eq!(added.iter().sum::<u64>(), MESSAGES * LOCKS_PER_MESSAGE);
        added.into_iter().max().unwrap()
    }

    #[test]
    fn a_snapshot_is_restored_over_many_turns() {
        let most = most_locks_per_turn(|tokens| {
            let mut locks = Vec::new();
            for token in tokens {
                let lock = HeldLock {
                    key: &key(token).into_bytes(),
                    shape: Shape::Lock,
                    token,
                    lease_ms: 60_000,
                    left_ms: 60_000,
                    attempt: None,
                    credential: 0,
                    max_holders: Default::default(),
                };
                lock.encode(&mut locks);
            }
            FromReplica::Restore(Restored {
                index: LogIndex(1 << 20),
                token: 1 << 20,
                locks,
            })
        });
        assert_eq!(most, LOCKS_PER_MESSAGE);
    }

    #[test]
    fn a_long_log_is_replayed_over_many_turns() {
        let most = most_locks_per_turn(|tokens| {
            let mut commands = IndexedCommands::default();
            for token in tokens {
                commands.push(LogIndex(token), &encode(grant(key(token).as_bytes())));
            }
            FromReplica::Committed(Committed {
                commands,
                own: false,
                token_offset: 0,
                since_us: 0,
            })
        });
        assert_eq!(most, LOCKS_PER_MESSAGE);
    }

    #[test]
    fn the_driver_gets_the_table_that_a_snapshot_replaces() {
        let mut f = Fixture::with(|_| {});
        f.send(FromReplica::Reset);
        assert_eq!(f.shard.table().stats().held, 0);
        assert_eq!(f.shard.take_old_table().unwrap().stats().held, 2);
    }
}
