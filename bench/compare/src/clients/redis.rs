//! The documented single-instance Redis lock: retry `SET key secret NX PX ms` after a random delay,
//! and release with `DELEX key IFEQ secret`, which replaces the usual script from Redis 8.4 on.
//!
//! This client speaks RESP itself. With the `redis` library, the client's thread limited the throughput.

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::ops::Range;
use std::time::Duration;

use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Params};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::LEASE;

const READ_BYTES: usize = 16 << 10;

/// The retries before the first delay. One of them often shares a round trip with the holder's release.
const IMMEDIATE_RETRIES: u32 = 8;
/// Notices a free lock soon. The delay is about one hold time.
pub const FAST_RETRY_US: Range<u64> = 1_000..5_000;
/// redis-py's default of 100 ms, with jitter. The polls then take little CPU time from the holder.
pub const SLOW_RETRY_US: Range<u64> = 50_000..150_000;

/// One task's client. Several tasks share each connection.
pub struct Redis {
    /// Holds at most one request of each task.
    requests: mpsc::UnboundedSender<Request>,
    retry_delay_us: Range<u64>,
    /// A task holds one lock at a time, so one secret is enough.
    secret: String,
    lease_ms: String,
}

struct Request {
    command: Vec<u8>,
    /// How often to resend the command while it has no effect.
    retries: u32,
    took_effect: oneshot::Sender<io::Result<bool>>,
}

impl Redis {
    /// Opens `connections` connections and returns one client per task, spread evenly over them.
    pub async fn connect(
        addr: &str,
        connections: usize,
        tasks: usize,
        retry_delay_us: Range<u64>,
    ) -> Result<Vec<Self>> {
        let mut opened = Vec::new();
        for _ in 0..connections {
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            let (sender, receiver) = mpsc::unbounded_channel();
            tokio::spawn(pipeline(stream, receiver));
            opened.push(sender);
        }
        let all = opened.into_iter().cycle().take(tasks).map(|requests| Self {
            requests,
            retry_delay_us: retry_delay_us.clone(),
            secret: format!("{:x}", fastrand::u64(..)),
            lease_ms: LEASE.as_millis().to_string(),
        });
        Ok(all.collect())
    }

    async fn call(&self, words: &[&str], retries: u32) -> io::Result<bool> {
        let mut command = Vec::with_capacity(128);
        write!(command, "*{}\r\n", words.len())?;
        for word in words {
            write!(command, "${}\r\n{word}\r\n", word.len())?;
        }
        let (took_effect, reply) = oneshot::channel();
        // If the connection has closed, `reply` reports it.
        let _ = self.requests.send(Request {
            command,
            retries,
            took_effect,
        });
        reply.await.map_err(|_| io::ErrorKind::ConnectionReset)?
    }
}

impl LockClient for Redis {
    type Lock = String;

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<String>, Failure> {
        let (key, mut retries) = (params.key_name(keys[0]), IMMEDIATE_RETRIES);
        let set = ["SET", &key, &self.secret, "NX", "PX", &self.lease_ms];
        while !self.call(&set, std::mem::take(&mut retries)).await? {
            let delay_us = fastrand::u64(self.retry_delay_us.clone());
            sleep(Duration::from_micros(delay_us)).await;
        }
        Ok(Grant::unfenced(key))
    }

    async fn release(&self, key: String) -> Result<bool, Failure> {
        Ok(self.call(&["DELEX", &key, "IFEQ", &self.secret], 0).await?)
    }
}

/// Serves one connection until it closes, or its clients are dropped.
async fn pipeline(
    mut stream: TcpStream,
    mut requests: mpsc::UnboundedReceiver<Request>,
) -> Option<()> {
    let (mut input, mut output) = (Vec::with_capacity(READ_BYTES), Vec::new());
    let (mut unsent, mut in_flight) = (Vec::new(), VecDeque::<Request>::new());
    loop {
        tokio::select! {
            biased;
            request = requests.recv() => unsent.push(request?),
            read = stream.read_buf(&mut input) => { read.ok().filter(|&it| it > 0)?; }
        }
        // Every reply to these commands is one line.
        let end = input
            .iter()
            .rposition(|&it| it == b'\n')
            .map_or(0, |it| it + 1);
        for line in input[..end].split_inclusive(|&it| it == b'\n') {
            let mut request = in_flight.pop_front()?;
            let result = match line.trim_ascii_end() {
                b"+OK" | b":1" => Ok(true),
                b"$-1" | b":0" => Ok(false),
                error => Err(io::Error::other(error.escape_ascii().to_string())),
            };
            if matches!(result, Ok(false)) && request.retries > 0 {
                request.retries -= 1;
                unsent.push(request);
            } else {
                let _ = request.took_effect.send(result);
            }
        }
        input.drain(..end);
        // Let the tasks send their next requests, so that one write carries them all. A holder yields once.
        yield_now().await;
        yield_now().await;
        // Releases go ahead of the retries that wait for them.
        for request in std::iter::from_fn(|| requests.try_recv().ok()).chain(unsent.drain(..)) {
            output.extend_from_slice(&request.command);
            in_flight.push_back(request);
        }
        stream.write_all(&output).await.ok()?;
        output.clear();
    }
}
