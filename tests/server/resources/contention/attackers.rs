//! Misbehaving connections that reconnect whenever the server closes them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use fastrand::Rng;
use ticketing_harness::TIMEOUT;
use ticketing_harness::raw::frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::clients::connect;

/// The reconnect delay is random, so that attackers do not act in lockstep.
const PAUSE_MS: std::ops::Range<u64> = 500..1_500;

/// Run attackers at the lowest priority: real ones would not share a CPU with the server and
/// clients.
const NICENESS: i32 = 19;

#[derive(Clone, Copy)]
enum Behavior {
    /// Never sends a byte.
    Silent,
    /// Sends half of the handshake, and then nothing.
    HalfOpen,
    /// Sends a byte a second.
    ByteASecond,
    /// Completes the handshake and sends an oversized frame.
    Oversize,
    /// Sends random bytes, either after the handshake or in place of it.
    Random,
}

const BEHAVIORS: [Behavior; 5] = [
    Behavior::Silent,
    Behavior::HalfOpen,
    Behavior::ByteASecond,
    Behavior::Oversize,
    Behavior::Random,
];

pub struct Attackers {
    attempts: Arc<AtomicU64>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Attackers {
    /// Starts `count` attackers, split evenly between the behaviors, and waits for them to
    /// connect.
    pub fn start(address: SocketAddr, count: usize) -> Self {
        let (stop, stopped) = oneshot::channel();
        let attempts = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&attempts);
        let (ready, wait) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            // Lower the attacker thread's priority. On Linux, this call affects only one thread.
            rustix::process::setpriority_process(None, NICENESS).expect("lower thread priority");
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("start runtime");
            runtime.block_on(async move {
                let (connected, mut arrived) = mpsc::unbounded_channel();
                for (seed, behavior) in (0..).zip(BEHAVIORS.iter().copied().cycle().take(count)) {
                    let (counter, connected) = (Arc::clone(&counter), connected.clone());
                    tokio::spawn(async move {
                        let mut rng = Rng::with_seed(seed);
                        loop {
                            counter.fetch_add(1, Ordering::Relaxed);
                            if let Ok(stream) = TcpStream::connect(address).await {
                                let _ = connected.send(());
                                // Errors are expected, because the server closes these connections.
                                let _ = misbehave(behavior, stream, address, &mut rng).await;
                            }
                            let pause_ms = rng.u64(PAUSE_MS);
                            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                        }
                    });
                }
                for _ in 0..count {
                    let _ = arrived.recv().await;
                }
                let _ = ready.send(());
                let _ = stopped.await;
            });
        });
        wait.recv_timeout(TIMEOUT)
            .expect("all attackers should connect");
        Self {
            attempts,
            stop,
            thread,
        }
    }

    /// Stops the attackers and returns the total number of connection attempts.
    pub fn stop(self) -> u64 {
        let _ = self.stop.send(());
        let _ = self.thread.join();
        self.attempts.load(Ordering::Relaxed)
    }
}

/// Returns when the server closes the connection.
async fn misbehave(
    behavior: Behavior,
    mut stream: TcpStream,
    address: SocketAddr,
    rng: &mut Rng,
) -> io::Result<()> {
    match behavior {
        Behavior::Silent => {}
        Behavior::HalfOpen => stream.write_all(&[7; 16]).await?,
        Behavior::ByteASecond => loop {
            stream.write_all(&[7]).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        },
        Behavior::Oversize => {
            drop(stream);
            stream = connect(address).await?;
            stream.write_all(&frame(b'A', &[0; 4_000])).await?;
        }
        Behavior::Random => {
            if rng.bool() {
                drop(stream);
                stream = connect(address).await?;
            }
            let bytes: Vec<u8> = (0..256).map(|_| rng.u8(..)).collect();
            stream.write_all(&bytes).await?;
        }
    }
    let mut sink = [0; 64];
    while stream.read(&mut sink).await? > 0 {}
    Ok(())
}
