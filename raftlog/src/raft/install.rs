//! Receives and installs snapshots on the follower (paper section 7). Transfers are chunked and
//! resumable.

use super::config::{Config, ConfigEntry};
use super::core::Core;
use super::message::{Body, Snapshot};
use super::types::{Output, Role};
use crate::limits::{MAX_PEER_INDEX, SNAPSHOT_CHUNK_BYTES};
use crate::types::NodeId;

/// A snapshot being received.
#[derive(Debug)]
pub(super) struct Incoming {
    snapshot: Snapshot,
    config: ConfigEntry,
    /// The next byte to store.
    stored: u64,
    step: Step,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Waiting for the next chunk.
    Receiving,
    Storing,
    /// All chunks are stored and the caller is installing the snapshot.
    Installing,
}

impl Core {
    /// Whether a snapshot is about to replace the log, which must not change meanwhile.
    pub(super) fn is_installing(&self) -> bool {
        let step = self.incoming.as_ref().map(|incoming| incoming.step);
        step == Some(Step::Installing)
    }

    pub(super) fn handle_snapshot_chunk(
        &mut self,
        from: NodeId,
        snapshot: Snapshot,
        config: ConfigEntry,
        offset: u64,
        bytes: u32,
        outputs: &mut Vec<Output>,
    ) {
        let last = snapshot.last;
        let valid = bytes <= SNAPSHOT_CHUNK_BYTES
            && offset
                .checked_add(u64::from(bytes))
                .is_some_and(|end| end <= snapshot.bytes)
            && snapshot.bytes > 0
            && last.index.0 < MAX_PEER_INDEX
            && last.term <= self.hard.term
            && config.index <= last.index
            && config.config != Config::unknown();
        if !valid {
            return;
        }
        if !self.is_installing() && (last.index <= self.commit || self.log.has(last)) {
            // The log already covers the snapshot, so only advance the commit index.
            self.verified = self.verified.max(last.index);
            self.commit_up_to(last.index, outputs);
            return self.reply_to_append(outputs);
        }
        let fresh = Incoming {
            snapshot,
            config,
            stored: 0,
            step: Step::Receiving,
        };
        let incoming = match &mut self.incoming {
            Some(incoming) if incoming.snapshot == snapshot => incoming,
            Some(incoming) if incoming.step == Step::Installing => return,
            other => other.insert(fresh),
        };
        if incoming.step == Step::Storing {
            return;
        }
        if incoming.step == Step::Receiving && offset == incoming.stored && bytes > 0 {
            incoming.step = Step::Storing;
            return outputs.push(Output::StoreSnapshotChunk {
                snapshot,
                offset,
                bytes,
            });
        }
        let next_offset = incoming.stored;
        let body = Body::SnapshotReply {
            snapshot,
            next_offset,
        };
        self.send(from, body, outputs);
    }

    pub(super) fn chunk_stored(
        &mut self,
        snapshot: Snapshot,
        next_offset: u64,
        outputs: &mut Vec<Output>,
    ) {
        let Some(incoming) = &mut self.incoming else {
            return;
        };
        if incoming.snapshot != snapshot || incoming.step != Step::Storing {
            return;
        }
        assert!(
            next_offset > incoming.stored && next_offset <= snapshot.bytes,
            "invalid stored offset {next_offset} (snapshot size {}, previous offset {})",
            snapshot.bytes,
            incoming.stored
        );
        incoming.stored = next_offset;
        incoming.step = Step::Receiving;
        self.send_snapshot_reply(snapshot, next_offset, outputs);
        self.begin_install(outputs);
    }

    /// Installs a fully received snapshot once the term is persisted. Otherwise a crash could leave
    /// a snapshot whose term is ahead of the hard state.
    pub(super) fn begin_install(&mut self, outputs: &mut Vec<Output>) {
        let Some(incoming) = &mut self.incoming else {
            return;
        };
        let snapshot = incoming.snapshot;
        let complete = incoming.stored == snapshot.bytes && incoming.step == Step::Receiving;
        if !complete || !self.hard_persisted {
            return;
        }
        if snapshot.last.index <= self.commit || self.log.has(snapshot.last) {
            // The log caught up during the transfer, so the snapshot is no longer needed.
            self.incoming = None;
            return;
        }
        incoming.step = Step::Installing;
        let config = incoming.config;
        outputs.push(Output::InstallSnapshot { snapshot, config });
    }

    pub(super) fn snapshot_installed(
        &mut self,
        snapshot: Snapshot,
        valid: bool,
        outputs: &mut Vec<Output>,
    ) {
        let matching = self
            .incoming
            .take_if(|incoming| incoming.snapshot == snapshot);
        let Some(incoming) = matching else {
            return;
        };
        if !valid {
            return self.send_snapshot_reply(snapshot, 0, outputs);
        }
        if incoming.step != Step::Installing {
            return;
        }
        let last = snapshot.last;
        self.emit_state_changes(outputs);
        self.epoch.0 += 1;
        self.log.reset(last);
        self.snapshot = Some(snapshot);
        self.persisted = last.index;
        self.commit = last.index;
        self.verified = last.index;
        outputs.push(Output::Reset {
            index: last.index,
            term: last.term,
            epoch: self.epoch,
        });
        self.configs.reset(incoming.config);
        self.mark_configs_reported(last.index);
        self.emit_config(outputs);
        self.disk_write_finished();
        self.reply_to_append(outputs);
    }

    fn send_snapshot_reply(&self, snapshot: Snapshot, next_offset: u64, outputs: &mut Vec<Output>) {
        if let Some(leader) = self.leader
            && self.role() == Role::Follower
        {
            let body = Body::SnapshotReply {
                snapshot,
                next_offset,
            };
            self.send(leader, body, outputs);
        }
    }
}
