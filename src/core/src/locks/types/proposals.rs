//! Proposed commands, encoded as the log will store them.

use std::collections::VecDeque;

use ticketing_raftlog::{encode_payload, payloads};

use super::command::Command;
use crate::locks::limits::PROPOSAL_BATCH_BYTES;

/// Commands to append to the log, in order.
#[derive(Debug, Default)]
pub struct Proposals {
    /// No batch is empty.
    pub batches: VecDeque<ProposalBatch>,
    /// The size of the latest batch, which predicts that of the next.
    latest_bytes: usize,
}

/// Commands that the replica appends together, without reading them.
#[derive(Debug, Default)]
pub struct ProposalBatch {
    /// The commands, each preceded by its length.
    pub bytes: Vec<u8>,
    /// The number of commands.
    pub count: u32,
    /// Whether a command is for a key set, and so may concern other shards.
    pub has_sets: bool,
    /// The longest lease of the grants, or 0.
    pub lease_ms_max: u32,
    /// Whether a command must not take effect while recovery could still drop it.
    pub needs_sync_mark: bool,
}

/// The source of a committed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposer {
    /// Another leader, or this node before it restarted.
    Foreign,
    /// This node, so the command completes a proposal that is in flight.
    Own,
}

/// The outcome of a proposal that this table will never apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal did not commit: it was never appended, or another leader overwrote its entry.
    Dropped,
    /// The proposal may or may not have committed: a snapshot from the leader covers its index.
    Unknown,
}

impl ProposalBatch {
    /// The encoded commands.
    pub fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        payloads(&self.bytes)
    }
}

impl Proposals {
    /// The number of commands.
    pub fn len(&self) -> usize {
        self.batches.iter().map(|it| it.count as usize).sum()
    }

    /// Whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Removes all commands.
    pub fn clear(&mut self) {
        self.batches.clear();
    }

    /// Adds commands that must be adjacent in the log, such as a Release and the next Grant.
    pub fn push(&mut self, commands: &[Command<'_>]) {
        let batch = self.open_batch();
        for command in commands {
            encode_payload(&mut batch.bytes, |out| command.encode(out));
            batch.count += 1;
            batch.has_sets |= command.keys().is_some();
            if let Command::Grant { lease_ms, .. } | Command::GrantSet { lease_ms, .. } = *command {
                batch.lease_ms_max = batch.lease_ms_max.max(lease_ms);
            }
        }
        self.latest_bytes = batch.bytes.len();
    }

    /// Adds a command that is not the lock table's, and concerns only this shard.
    pub fn push_encoded(&mut self, needs_sync_mark: bool, encode: impl FnOnce(&mut Vec<u8>)) {
        let batch = self.open_batch();
        batch.needs_sync_mark |= needs_sync_mark;
        encode_payload(&mut batch.bytes, encode);
        batch.count += 1;
    }

    #[inline]
    fn open_batch(&mut self) -> &mut ProposalBatch {
        if self
            .batches
            .back()
            .is_none_or(|it| it.bytes.len() >= PROPOSAL_BATCH_BYTES)
        {
            let bytes = Vec::with_capacity(self.latest_bytes);
            self.batches.push_back(ProposalBatch {
                bytes,
                ..ProposalBatch::default()
            });
        }
        self.batches.back_mut().expect("a batch is open")
    }

    /// The encoded commands.
    pub fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        self.batches.iter().flat_map(ProposalBatch::payloads)
    }
}
