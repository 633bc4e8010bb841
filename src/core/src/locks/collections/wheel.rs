//! An intrusive timer wheel with one-millisecond ticks.
//!
//! There is one bucket per millisecond up to the longest deadline, and a three-level bitmap of
//! occupied buckets. A hierarchical wheel would be smaller, but cascading could move thousands of
//! leases in one call.
//!
//! Timers fire in deadline order, then insertion order. Arming and canceling are O(1).

#[cfg(test)]
mod tests;

/// The null index in linked lists.
pub const NIL: u32 = u32::MAX;

/// Deadlines must be less than this many milliseconds ahead.
pub const HORIZON_MS: u64 = 1 << 18;

const BUCKETS: usize = HORIZON_MS as usize;

/// The timer state embedded in a record.
#[derive(Clone, Copy, Debug)]
pub struct TimerNode {
    deadline_ms: u64,
    prev: u32,
    next: u32,
    armed: bool,
}

impl TimerNode {
    /// A disarmed timer.
    pub const fn idle() -> Self {
        Self {
            deadline_ms: 0,
            prev: NIL,
            next: NIL,
            armed: false,
        }
    }

    /// Whether the timer is set, due or not.
    pub fn is_armed(&self) -> bool {
        self.armed
    }

    /// The most recent deadline. Still valid after the timer fires or is canceled.
    pub fn deadline_ms(&self) -> u64 {
        self.deadline_ms
    }
}

/// Storage for records with timers, addressed by index.
pub trait TimerArena {
    /// Returns the timer embedded in record `id`.
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode;
}

pub struct TimerWheel {
    /// The wheel's current time. Timers in buckets are due within `HORIZON_MS` after it.
    elapsed_ms: u64,
    occupied: BucketSet,
    /// Head and tail of each bucket's list. Valid only for occupied buckets.
    buckets: Buckets,
    /// Head and tail of the list of due timers, or `NIL`.
    due: [u32; 2],
    armed: usize,
}

/// One bit of [`BucketSet::top`] covers a page.
const PAGE_BUCKETS: usize = 64 * 64;

/// Buckets in pages. Only pages with timers use memory: all of them would take 2 MiB, which a wheel
/// that is rarely used would take hours to reach.
struct Buckets {
    pages: Vec<Vec<[u32; 2]>>,
    /// Emptied pages, which are reused so that a steady load does not allocate.
    spare: Vec<Vec<[u32; 2]>>,
}

impl std::ops::Index<usize> for Buckets {
    type Output = [u32; 2];

    fn index(&self, bucket: usize) -> &[u32; 2] {
        &self.pages[bucket / PAGE_BUCKETS][bucket % PAGE_BUCKETS]
    }
}

impl std::ops::IndexMut<usize> for Buckets {
    fn index_mut(&mut self, bucket: usize) -> &mut [u32; 2] {
        &mut self.pages[bucket / PAGE_BUCKETS][bucket % PAGE_BUCKETS]
    }
}

impl Buckets {
    /// Starts the list of an unoccupied bucket.
    fn open(&mut self, bucket: usize, id: u32) {
        let page = &mut self.pages[bucket / PAGE_BUCKETS];
        if page.is_empty() {
            *page = self
                .spare
                .pop()
                .unwrap_or_else(|| vec![[0; 2]; PAGE_BUCKETS]);
        }
        self[bucket] = [id, id];
    }
}

impl TimerWheel {
    /// An empty wheel whose time is `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            elapsed_ms: now_ms,
            occupied: BucketSet::new(),
            buckets: Buckets {
                pages: vec![Vec::new(); BUCKETS / PAGE_BUCKETS],
                spare: Vec::with_capacity(BUCKETS / PAGE_BUCKETS),
            },
            due: [NIL; 2],
            armed: 0,
        }
    }

    /// How many timers are set, due ones included.
    pub fn armed(&self) -> usize {
        self.armed
    }

    /// Starts a timer, which is due immediately if its deadline has passed. Panics if the timer is
    /// already running or the deadline is beyond the wheel's range.
    pub fn arm(&mut self, arena: &mut impl TimerArena, id: u32, deadline_ms: u64) {
        let ahead_ms = deadline_ms.saturating_sub(self.elapsed_ms);
        assert!(
            ahead_ms < HORIZON_MS,
            "the deadline is beyond the timer wheel's horizon"
        );
        let node = arena.timer_mut(id);
        assert!(!node.armed, "timer set twice");
        *node = TimerNode {
            deadline_ms,
            prev: NIL,
            next: NIL,
            armed: true,
        };
        self.armed += 1;
        let bucket = bucket_of(deadline_ms);
        if ahead_ms == 0 {
            self.append_due(arena, [id, id]);
        } else if self.occupied.insert(bucket) {
            self.buckets.open(bucket, id);
        } else {
            let tail = std::mem::replace(&mut self.buckets[bucket][1], id);
            join(arena, tail, id);
        }
    }

    /// Disarms a timer, if it is armed.
    pub fn cancel(&mut self, arena: &mut impl TimerArena, id: u32) {
        let node = arena.timer_mut(id);
        if !node.armed {
            return;
        }
        let TimerNode {
            deadline_ms,
            prev,
            next,
            ..
        } = *node;
        *node = TimerNode {
            deadline_ms,
            ..TimerNode::idle()
        };
        self.armed -= 1;

        // Unlink the timer from its list, which is either a bucket or the list of due timers. Which
        // list it is matters only if the timer is the head or tail.
        let bucket = bucket_of(deadline_ms);
        let in_bucket =
            |end: usize| self.occupied.contains(bucket) && self.buckets[bucket][end] == id;
        match (prev == NIL, next == NIL) {
            (true, true) if in_bucket(0) => self.clear_bucket(bucket),
            (true, true) => self.due = [NIL; 2],
            (true, false) => {
                arena.timer_mut(next).prev = NIL;
                match in_bucket(0) {
                    true => self.buckets[bucket][0] = next,
                    false => self.due[0] = next,
                }
            }
            (false, true) => {
                arena.timer_mut(prev).next = NIL;
                match in_bucket(1) {
                    true => self.buckets[bucket][1] = prev,
                    false => self.due[1] = prev,
                }
            }
            (false, false) => join(arena, prev, next),
        }
    }

    /// Advances to `now_ms` and moves elapsed buckets to the due list. Time never goes back.
    pub fn advance_to(&mut self, arena: &mut impl TimerArena, now_ms: u64) {
        while let Some((bucket, at_ms)) = self.next_bucket() {
            if at_ms > now_ms {
                break;
            }
            self.elapsed_ms = at_ms;
            self.append_due(arena, self.buckets[bucket]);
            self.clear_bucket(bucket);
        }
        self.elapsed_ms = self.elapsed_ms.max(now_ms);
    }

    /// Disarms and returns the next due timer.
    pub fn pop_due(&mut self, arena: &mut impl TimerArena) -> Option<u32> {
        let id = self.due[0];
        if id == NIL {
            return None;
        }
        self.cancel(arena, id);
        Some(id)
    }

    /// The earliest deadline, or the current time if a timer is due. `None` if no timer is set.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        if self.due[0] != NIL {
            return Some(self.elapsed_ms);
        }
        self.next_bucket().map(|(_, at_ms)| at_ms)
    }

    /// The next occupied bucket and its deadline.
    fn next_bucket(&self) -> Option<(usize, u64)> {
        let current_bucket = bucket_of(self.elapsed_ms);
        let bucket = self
            .occupied
            .first_from(current_bucket)
            .or_else(|| self.occupied.first_from(0))?;
        let ahead = (bucket + BUCKETS - current_bucket) % BUCKETS;
        Some((bucket, self.elapsed_ms + ahead as u64))
    }

    fn clear_bucket(&mut self, bucket: usize) {
        self.occupied.remove(bucket);
        let page = bucket / PAGE_BUCKETS;
        if self.occupied.top & bit(page) == 0 {
            let emptied = std::mem::take(&mut self.buckets.pages[page]);
            self.buckets.spare.push(emptied);
        }
    }

    fn append_due(&mut self, arena: &mut impl TimerArena, [first, last]: [u32; 2]) {
        let tail = std::mem::replace(&mut self.due[1], last);
        if tail == NIL {
            self.due[0] = first;
        } else {
            join(arena, tail, first);
        }
    }
}

fn bucket_of(at_ms: u64) -> usize {
    (at_ms % HORIZON_MS) as usize
}

fn join(arena: &mut impl TimerArena, before: u32, after: u32) {
    arena.timer_mut(before).next = after;
    arena.timer_mut(after).prev = before;
}

/// A three-level bitmap. Each upper bit marks a non-zero word in the level below.
struct BucketSet {
    top: u64,
    middle: [u64; 64],
    bottom: Vec<u64>,
}

const _: () = assert!(BUCKETS == 64 * 64 * 64);

impl BucketSet {
    fn new() -> Self {
        Self {
            top: 0,
            middle: [0; 64],
            bottom: vec![0; BUCKETS / 64],
        }
    }

    fn contains(&self, bucket: usize) -> bool {
        self.bottom[bucket / 64] & bit(bucket) != 0
    }

    /// Returns whether the bucket was newly inserted.
    fn insert(&mut self, bucket: usize) -> bool {
        let word = &mut self.bottom[bucket / 64];
        let new = *word & bit(bucket) == 0;
        *word |= bit(bucket);
        self.middle[bucket / 64 / 64] |= bit(bucket / 64);
        self.top |= bit(bucket / 64 / 64);
        new
    }

    fn remove(&mut self, bucket: usize) {
        let (word, group) = (bucket / 64, bucket / 64 / 64);
        self.bottom[word] &= !bit(bucket);
        if self.bottom[word] == 0 {
            self.middle[group] &= !bit(word);
        }
        if self.middle[group] == 0 {
            self.top &= !bit(group);
        }
    }

    /// Returns the index of the first set bit at or after `bucket`.
    fn first_from(&self, bucket: usize) -> Option<usize> {
        let (word, group) = (bucket / 64, bucket / 64 / 64);
        if let Some(found) = lowest(self.bottom[word] & (u64::MAX << (bucket % 64))) {
            return Some(word * 64 + found);
        }
        let word = match lowest(self.middle[group] & above(word)) {
            Some(found) => group * 64 + found,
            None => {
                let group = lowest(self.top & above(group))?;
                group * 64 + lowest(self.middle[group])?
            }
        };
        Some(word * 64 + lowest(self.bottom[word])?)
    }
}

fn bit(position: usize) -> u64 {
    1 << (position % 64)
}

/// A mask of the bits above `position % 64`.
fn above(position: usize) -> u64 {
    (u64::MAX << (position % 64)) << 1
}

fn lowest(word: u64) -> Option<usize> {
    (word != 0).then_some(word.trailing_zeros() as usize)
}
