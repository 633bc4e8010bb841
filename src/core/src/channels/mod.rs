//! Lock-free channels between executors.
//!
//! A channel is a bounded multi-producer queue plus a [`Doorbell`] that wakes the receiver. Sending
//! never blocks: a full channel returns the item, and the sender retries later.
//!
//! Channels cannot deadlock, because shards keep draining their inputs while an output is full.

pub mod admin;
pub mod flags;
pub mod inspect;
pub mod messages;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use atomic_waker::AtomicWaker;
use crossbeam_channel::TrySendError;

/// Wakes a thread's main loop from any other thread. Repeated calls coalesce into one wake-up.
#[derive(Debug, Default)]
pub struct Doorbell {
    rung: AtomicBool,
    waker: AtomicWaker,
}

impl Doorbell {
    /// Creates a wake-up signal with no wake-up pending.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Wakes the receiving event loop to poll its channels. Cheap if a wake-up is already pending.
    pub fn ring(&self) {
        // The item was queued before this store, so a receiver that sees the flag also sees the
        // item.
        if !self.rung.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Discards a pending wake-up. The loop being woken must poll its channels afterward.
    pub fn clear(&self) {
        // Unlike a store, the swap makes the items of the discarded wake-up visible.
        self.rung.swap(false, Ordering::AcqRel);
    }

    /// Returns `Ready` if `ring` was called since this last returned `Ready`. Only the loop being
    /// woken may call this.
    pub fn poll_rung(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.rung.swap(false, Ordering::AcqRel) {
            return Poll::Ready(());
        }
        self.waker.register(cx.waker());
        // Check again, so as not to miss a wake-up sent just before the waker was registered.
        if self.rung.swap(false, Ordering::AcqRel) {
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

pub use crate::locks::shard_of;

/// The sending end of a channel. Clone it for each sender.
#[derive(Debug)]
pub struct Sender<T> {
    queue: crossbeam_channel::Sender<T>,
    doorbell: Arc<Doorbell>,
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            doorbell: Arc::clone(&self.doorbell),
        }
    }
}

impl<T> Sender<T> {
    /// Queues `item` and wakes the receiver.
    ///
    /// # Errors
    /// Returns the item if the channel is full or the receiver was dropped.
    pub fn try_send(&self, item: T) -> Result<(), T> {
        match self.queue.try_send(item) {
            Ok(()) => {
                self.doorbell.ring();
                Ok(())
            }
            Err(TrySendError::Full(item) | TrySendError::Disconnected(item)) => Err(item),
        }
    }

    /// The number of queued items.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.queue.len()
    }
}

/// The receiving end of a channel.
#[derive(Debug)]
pub struct Receiver<T> {
    queue: crossbeam_channel::Receiver<T>,
}

impl<T> Receiver<T> {
    /// Returns the next item without blocking.
    #[must_use]
    pub fn try_recv(&self) -> Option<T> {
        self.queue.try_recv().ok()
    }

    /// The number of queued items.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.queue.len()
    }
}

/// Creates a channel of `capacity` items. Each send wakes the receiver through `doorbell`.
#[must_use]
pub fn channel<T>(capacity: usize, doorbell: &Arc<Doorbell>) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = crossbeam_channel::bounded(capacity);
    (
        Sender {
            queue: sender,
            doorbell: Arc::clone(doorbell),
        },
        Receiver { queue: receiver },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use std::task::{Wake, Waker};
    use std::time::Duration;

    struct SendingWaker(crossbeam_channel::Sender<()>);

    impl Wake for SendingWaker {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }

    #[derive(Default)]
    struct CountingWaker(AtomicUsize);

    impl Wake for CountingWaker {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn full_channel_returns_the_item() {
        let (sender, receiver) = channel(2, &Doorbell::new());
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(3));
        assert_eq!(receiver.try_recv(), Some(1));
        assert_eq!(sender.try_send(3), Ok(()));
        assert_eq!(receiver.try_recv(), Some(2));
        assert_eq!(receiver.try_recv(), Some(3));
        assert_eq!(receiver.try_recv(), None);
    }

    #[test]
    fn wakes_only_a_sleeping_receiver_and_only_once() {
        let counter = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&counter));
        let mut cx = Context::from_waker(&waker);
        let doorbell = Doorbell::new();
        let (sender, _receiver) = channel(8, &doorbell);

        assert!(sender.try_send(0).is_ok());
        assert_eq!(
            counter.0.load(Ordering::SeqCst),
            0,
            "a receiver that is not waiting should not be woken"
        );
        assert!(doorbell.poll_rung(&mut cx).is_ready());
        assert!(doorbell.poll_rung(&mut cx).is_pending());

        assert!(sender.try_send(1).is_ok());
        assert!(sender.try_send(2).is_ok());
        assert_eq!(
            counter.0.load(Ordering::SeqCst),
            1,
            "two sends should cause one wake-up"
        );
        assert!(doorbell.poll_rung(&mut cx).is_ready());
    }

    #[test]
    fn nothing_is_lost_between_threads() {
        const ITEMS: u32 = 200_000;
        let doorbell = Doorbell::new();
        let (sender, receiver) = channel(64, &doorbell);
        let producer = std::thread::spawn(move || {
            for item in 0..ITEMS {
                let mut item = item;
                while let Err(back) = sender.try_send(item) {
                    item = back;
                    std::thread::yield_now();
                }
            }
        });
        let (wake, woken) = crossbeam_channel::unbounded();
        let waker = Waker::from(Arc::new(SendingWaker(wake)));
        let mut cx = Context::from_waker(&waker);
        let mut next = 0;
        while next < ITEMS {
            if let Some(item) = receiver.try_recv() {
                assert_eq!(item, next);
                next += 1;
            } else if doorbell.poll_rung(&mut cx).is_pending() {
                woken
                    .recv_timeout(Duration::from_secs(60))
                    .expect("a send should wake the receiver");
            }
        }
        assert!(producer.join().is_ok());
    }

    #[test]
    fn every_hash_maps_to_an_existing_shard() {
        for shards in 1..=64 {
            for hash in [0, 1, u64::MAX / 2, u64::MAX - 1, u64::MAX] {
                assert!(usize::from(shard_of(hash, shards)) < shards);
            }
        }
    }

    #[test]
    fn keys_spread_evenly_over_shards() {
        let mut counts = [0_u32; 4];
        for key in 0..40_000_u32 {
            let hash = crate::locks::key_hash(7, &key.to_le_bytes());
            counts[usize::from(shard_of(hash, 4))] += 1;
        }
        assert!(counts.iter().all(|&count| (9_000..11_000).contains(&count)));
    }
}
