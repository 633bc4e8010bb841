//! Keeps many CPU-heavy tasks from monopolizing an executor.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::future::poll_once;
use glommio::sync::Semaphore;

/// Long enough for the executor to poll for I/O and run the tasks that this wakes.
const PAUSE: Duration = Duration::from_micros(100);

/// Polls futures one at a time, and pauses all of them after each time slice.
///
/// glommio's task queues cannot do this: they are preempted only every 100 ms.
#[derive(Debug)]
pub struct Throttle {
    slice: Duration,
    used: Cell<Duration>,
    turn: Semaphore,
}

impl Throttle {
    /// Creates a throttle whose futures together run for about `slice` between pauses.
    #[must_use]
    pub fn new(slice: Duration) -> Self {
        Self {
            slice,
            used: Cell::default(),
            turn: Semaphore::new(1),
        }
    }

    /// Runs `work`. It does not hold up the other futures while it is pending.
    ///
    /// Poll this future before dropping it after a wake-up, as [`super::timeout`] does. glommio's
    /// semaphore would not pass that wake-up on to the next waiter.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            // This cannot fail, because the semaphore is never closed.
            let permit = self.turn.acquire_permit(1).await;
            if self.used.get() >= self.slice {
                pause().await;
                self.used.take();
            }
            let began = Instant::now();
            let output = poll_once(&mut work).await;
            self.used.update(|used| used + began.elapsed());
            drop(permit);
            match output {
                Some(output) => return output,
                None => next_wake().await,
            }
        }
    }
}

/// Lets the executor poll for I/O and run its other tasks. Unlike [`super::yield_to_reactor`], this
/// does not end early when something else wakes the task.
pub async fn pause() {
    super::sleep(PAUSE).await;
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
