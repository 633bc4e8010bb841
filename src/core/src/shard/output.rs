//! A connection's output buffer.

use std::collections::VecDeque;

use crate::locks::GrantRef;

/// The capacity that an emptied output buffer keeps.
const OUTPUT_KEPT_BYTES: usize = 4_096;

/// A connection's encoded replies.
#[derive(Default)]
pub(super) struct Output {
    pub bytes: Vec<u8>,
    /// The offset in `bytes` of the first unwritten byte.
    start: usize,
    /// Bytes written since the connection opened.
    pub written: u64,
    /// Unwritten grants, each with the stream offset at which its reply ends and its owning shard.
    pub grants: VecDeque<(u64, u16, GrantRef)>,
}

impl Output {
    pub fn pending(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub fn advance(&mut self, bytes: usize) {
        self.start += bytes;
        self.written += bytes as u64;
        while self.grants.front().is_some_and(|g| g.0 <= self.written) {
            self.grants.pop_front();
        }
        if self.pending().is_empty() {
            self.bytes.clear();
            self.bytes.shrink_to(OUTPUT_KEPT_BYTES);
            self.grants
                .shrink_to(OUTPUT_KEPT_BYTES / size_of::<(u64, u16, GrantRef)>());
            self.start = 0;
        } else if self.start > OUTPUT_KEPT_BYTES {
            self.bytes.drain(..self.start);
            self.bytes
                .shrink_to(OUTPUT_KEPT_BYTES.max(2 * self.bytes.len()));
            self.start = 0;
        }
    }
}
