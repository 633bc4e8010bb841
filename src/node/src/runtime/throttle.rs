//! Keeps many CPU-heavy tasks from monopolizing an executor.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::future::poll_once;

/// Long enough for the executor to poll for I/O and run the tasks that this wakes.
const PAUSE: Duration = Duration::from_micros(100);

/// Polls futures one at a time in FIFO order, and pauses all of them after each time slice.
///
/// glommio's task queues cannot do this, because they are preempted only every 100 ms. Its
/// semaphore is not fair.
#[derive(Debug)]
pub struct Throttle {
    slice: Duration,
    used: Cell<Duration>,
    next_ticket: Cell<u64>,
    /// The wakers by ticket number. The lowest number runs next.
    queue: RefCell<BTreeMap<u64, Waker>>,
}

/// A place in a throttle's queue, until it is dropped.
struct Ticket<'a> {
    throttle: &'a Throttle,
    number: u64,
}

impl Throttle {
    /// Creates a throttle whose futures together run for about `slice` between pauses.
    #[must_use]
    pub fn new(slice: Duration) -> Self {
        Self {
            slice,
            used: Cell::default(),
            next_ticket: Cell::default(),
            queue: RefCell::default(),
        }
    }

    /// Runs `work`. It does not hold up the other futures while it is pending.
    ///
    /// Keep polling this future, or drop it. While it is queued, it blocks those after it.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let ticket = self.wait_until_first().await;
            if self.used.get() >= self.slice {
                super::sleep(PAUSE).await;
                self.used.take();
            }
            let began = Instant::now();
            let output = poll_once(&mut work).await;
            self.used.update(|used| used + began.elapsed());
            drop(ticket);
            match output {
                Some(output) => return output,
                None => next_wake().await,
            }
        }
    }

    async fn wait_until_first(&self) -> Ticket<'_> {
        let number = self.next_ticket.replace(self.next_ticket.get() + 1);
        let ticket = Ticket {
            throttle: self,
            number,
        };
        poll_fn(|cx| {
            let mut queue = self.queue.borrow_mut();
            queue.insert(number, cx.waker().clone());
            match queue.keys().next() == Some(&number) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
        ticket
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut queue = self.throttle.queue.borrow_mut();
        queue.remove(&self.number);
        if let Some((&first, waker)) = queue.first_key_value()
            && first > self.number
        {
            waker.wake_by_ref();
        }
    }
}

/// Suspends the task until a waker that it has already registered is called.
async fn next_wake() {
    let mut is_woken = false;
    poll_fn(|_| match std::mem::replace(&mut is_woken, true) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}
