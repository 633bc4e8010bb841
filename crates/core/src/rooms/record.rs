//! The replicated state of one room.
//!
//! Invariants: every issued number is in a page until that is retired, and only a full page is
//! retired. A number is called at most once, and the end of its session never changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use ticketing_protocol::extension::{RoomInfo, RoomReply};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use super::command::{Header, RoomCommand, RoomOperation, Update};
use super::limits::PAGE_NUMBERS;
use super::page::{Bitmap, count_up_to, locate, number_at};
use super::types::Now;
use crate::bug;

/// A clone shares the pages until they change, so a snapshot starts without copying them.
#[derive(Clone, Debug)]
pub(super) struct Record {
    name: String,
    header: Header,
    pages: BTreeMap<u64, Arc<Page>>,
    /// The sum of the pages' hashes.
    pages_hash: u64,
    uncalled: u64,
    last_end_s: u32,
    /// The room clock of the last command.
    committed_clock_ms: u64,
    /// The room clock minus this process's clock. It is not replicated.
    clock_offset_ms: i64,
}

#[derive(Clone, Debug)]
struct Page {
    ends_s: [u32; PAGE_NUMBERS],
    uncalled: Bitmap,
    last_end_s: u32,
    hash: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NumberState {
    Uncalled,
    InSession {
        ends_s: u32,
    },
    /// Also a number that was never issued.
    Expired,
}

impl Record {
    pub fn new(now_ms: u64, name: String, clock_ms: u64, header: Header) -> Self {
        Self {
            name,
            header,
            pages: BTreeMap::new(),
            pages_hash: 0,
            uncalled: 0,
            last_end_s: 0,
            committed_clock_ms: clock_ms,
            clock_offset_ms: clock_ms.cast_signed() - now_ms.cast_signed(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn clock_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.clock_offset_ms)
    }

    /// Follows the leader's clock, so that drift does not add up until the next leader change.
    pub fn set_clock(&mut self, now_ms: u64, clock_ms: u64) {
        self.clock_offset_ms = clock_ms.cast_signed() - now_ms.cast_signed();
    }

    /// How much longer a session would last if this node restarted now.
    pub fn unrecorded_session_ms(&self, now_ms: u64) -> u64 {
        match self.committed_clock_ms < u64::from(self.last_end_s) * 1_000 {
            true => self
                .clock_ms(now_ms)
                .saturating_sub(self.committed_clock_ms),
            false => 0,
        }
    }

    pub fn info(&self, now: Now) -> RoomReply {
        let settings = &self.header.settings;
        RoomReply::Info(Box::new(RoomInfo {
            id: self.header.id,
            key: self.header.key,
            state: settings.state(),
            rate_per_min: settings.rate_per_min,
            session_s: settings.session_s,
            opens_in_ms: settings.opens_at_unix_ms.saturating_sub(now.unix_ms),
            clock_ms: self.clock_ms(now.ms),
            message: settings.message.clone(),
        }))
    }

    pub fn state_of(&self, now_ms: u64, number: u64) -> NumberState {
        let (index, offset) = locate(number);
        match self.pages.get(&index) {
            Some(page) if page.uncalled.contains(offset) => NumberState::Uncalled,
            Some(page) if !self.has_passed(now_ms, page.ends_s[offset]) => NumberState::InSession {
                ends_s: page.ends_s[offset],
            },
            _ => NumberState::Expired,
        }
    }

    pub fn uncalled(&self) -> u64 {
        self.uncalled
    }

    pub fn page_count(&self) -> u64 {
        self.pages.len() as u64
    }

    /// Each page's index and uncalled numbers, in ascending order.
    pub fn uncalled_by_page(&self) -> impl Iterator<Item = (u64, &Bitmap)> {
        self.pages
            .iter()
            .map(|(&index, page)| (index, &page.uncalled))
    }

    /// Whether all numbers of a page have expired. Only the leader knows that of the uncalled ones.
    pub fn may_retire(&self, now_ms: u64, index: u64, uncalled_have_expired: bool) -> bool {
        let page = &self.pages[&index];
        count_up_to(index, self.header.issued) == PAGE_NUMBERS
            && self.has_passed(now_ms, page.last_end_s)
            && (uncalled_have_expired || page.uncalled.count() == 0)
    }

    pub fn update(&mut self, clock_ms: u64, update: &Update) {
        self.committed_clock_ms = clock_ms;
        if let Some(settings) = &update.settings {
            self.header.settings = settings.clone();
        }
        for _ in 0..update.joins {
            self.header.issued += 1;
            self.insert(self.header.issued);
        }
        let ends_s =
            (clock_ms.div_ceil(1_000) as u32).saturating_add(self.header.settings.session_s);
        for number in update.called() {
            if self.call(number, ends_s) {
                self.header.called += 1;
                self.header.highest_called = self.header.highest_called.max(number);
            }
        }
        for page in update.retired.iter().filter_map(|it| self.pages.remove(it)) {
            self.pages_hash = self.pages_hash.wrapping_sub(page.hash);
            self.uncalled -= u64::from(page.uncalled.count());
        }
    }

    pub fn restore_page(&mut self, index: u64, ends_s: &[u32; PAGE_NUMBERS]) {
        let issued = &ends_s[..count_up_to(index, self.header.issued)];
        for (number, &ends_s) in (number_at(index, 0)..).zip(issued) {
            self.insert(number);
            if ends_s > 0 && !bug::SnapshotForgetsCalls.injected() {
                self.call(number, ends_s);
            }
        }
    }

    /// The command that restores the record without its pages.
    pub fn header_command(&self) -> RoomCommand {
        self.command(RoomOperation::Create(self.header.clone()))
    }

    /// Consumes the first page of a snapshot's clone.
    pub fn take_page_command(&mut self) -> Option<RoomCommand> {
        let (index, page) = self.pages.pop_first()?;
        Some(self.command(RoomOperation::Page {
            index,
            ends_s: page.ends_s.into(),
        }))
    }

    pub fn hash(&self) -> u128 {
        let mut header = Vec::new();
        self.header_command().encode(&mut header);
        xxh3_128_with_seed(&header, self.pages_hash)
    }

    fn command(&self, operation: RoomOperation) -> RoomCommand {
        RoomCommand {
            name: self.name.clone(),
            clock_ms: self.committed_clock_ms,
            operation,
        }
    }

    fn has_passed(&self, now_ms: u64, clock_s: u32) -> bool {
        u64::from(clock_s) * 1_000 <= self.clock_ms(now_ms)
    }

    fn insert(&mut self, number: u64) {
        let (index, offset) = locate(number);
        let page = self.pages.entry(index).or_insert_with(|| {
            let hash = hash_of(number, 0);
            self.pages_hash = self.pages_hash.wrapping_add(hash);
            Arc::new(Page {
                ends_s: [0; _],
                uncalled: Bitmap::default(),
                last_end_s: 0,
                hash,
            })
        });
        self.uncalled += u64::from(Arc::make_mut(page).uncalled.set(offset, true));
    }

    /// Returns `false`, and changes nothing, unless the number is uncalled.
    fn call(&mut self, number: u64, ends_s: u32) -> bool {
        let (index, offset) = locate(number);
        let Some(page) = self
            .pages
            .get_mut(&index)
            .filter(|it| it.uncalled.contains(offset))
        else {
            return false;
        };
        let (page, hash) = (Arc::make_mut(page), hash_of(number, ends_s));
        page.uncalled.set(offset, false);
        page.ends_s[offset] = ends_s;
        page.last_end_s = page.last_end_s.max(ends_s);
        page.hash = page.hash.wrapping_add(hash);
        self.uncalled -= 1;
        self.last_end_s = self.last_end_s.max(ends_s);
        self.pages_hash = self.pages_hash.wrapping_add(hash);
        true
    }
}

fn hash_of(number: u64, ends_s: u32) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), ends_s.into())
}
