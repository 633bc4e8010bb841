//! Decides when the shards may propose commands in a newer format (`docs/adr/0013-formats.md`).

use crate::replica::Replica;

impl Replica {
    /// Allows the newest format that all members can read. A member that is down counts as it was last seen.
    ///
    /// A format that is already in use stays allowed, because the handshake refuses a peer that cannot read it.
    pub(in crate::replica) fn review_formats(&mut self) {
        let Some(cluster) = &self.cluster else {
            return;
        };
        let config = self.core.config().config;
        let readable = config
            .members()
            .map(|node| cluster.peers.command_format_of(node));
        let common = readable.min().flatten().unwrap_or_default();
        let in_use = self.writer.command_format();
        self.flags.set_usable_format(common.max(in_use));
    }
}
