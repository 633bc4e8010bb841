//! A TCP proxy that injects network faults between a client and a server.

use fastrand::Rng;
use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The fault that a [`FaultProxy`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    /// Forward all traffic.
    None,
    /// Discard traffic in both directions, keeping the connection open.
    BlackHole,
    /// Stop reading from the client, so that its writes block. Replies are still forwarded.
    Stall,
    /// Reset the connection after this many more bytes from the server.
    TruncateReplies(usize),
    /// Reset the connection after this many more bytes from the client.
    TruncateRequests(usize),
    /// Forward at most this many bytes per second in each direction of each connection.
    Throttle(u32),
    /// Delay each direction of the connections from or to this host by at least this long.
    Distant(IpAddr, Duration),
    /// Deliver the server's bytes this much later, at any throughput. Keep it until the connections end.
    DelayReplies(Duration),
    /// Add random delays and reset each connection after a random number of bytes.
    Chaos {
        /// Seeds the delays and byte counts.
        seed: u64,
        /// Each connection is reset before it forwards this many bytes in one direction.
        below: u64,
    },
}

/// A proxy for one server. All connections are reset on drop.
pub struct FaultProxy {
    /// The address that clients connect to.
    pub address: SocketAddr,
    fault: watch::Sender<NetworkFault>,
    resets: watch::Sender<u64>,
    accepting: JoinHandle<()>,
}

impl FaultProxy {
    /// Starts a proxy on a free port.
    pub async fn to(server: SocketAddr) -> Self {
        Self::recording(server, None).await
    }

    /// Also saves the bytes that the Nth client sent and received, in `PREFIX.N.sent` and
    /// `PREFIX.N.received`.
    pub async fn recording(server: SocketAddr, prefix: Option<PathBuf>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("local address");
        let (fault, faults) = watch::channel(NetworkFault::None);
        let (resets, reset) = watch::channel(0);
        let accepting = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            let mut seeds = Rng::with_seed(1);
            while let Ok((client, _)) = listener.accept().await {
                let Ok(server) = TcpStream::connect(server).await else {
                    continue;
                };
                let _ = (client.set_nodelay(true), server.set_nodelay(true));
                let (faults, mut reset) = (faults.clone(), reset.clone());
                reset.mark_unchanged();
                let rng = seeds.fork();
                let transcripts = ["sent", "received"].map(|direction| {
                    let name = format!("{}.{direction}", connections.len());
                    Some(File::create(prefix.as_ref()?.with_extension(name)).expect("create file"))
                });
                connections.spawn(async move {
                    tokio::select! {
                        biased;
                        _ = reset.changed() => {}
                        () = relay(client, server, faults, rng, transcripts) => {}
                    }
                });
            }
        });
        Self {
            address,
            fault,
            resets,
            accepting,
        }
    }

    /// Applies `fault` to current and future connections.
    pub fn set(&self, fault: NetworkFault) {
        self.fault.send_replace(fault);
    }

    /// Resets every open connection.
    pub fn reset_all(&self) {
        self.resets.send_modify(|count| *count += 1);
    }

    /// Ends the fault and resets every connection that it affected.
    pub fn reset_and_heal(&self) {
        // Connections cannot read the fault while it is being modified, so no new connection sees
        // the old fault.
        self.fault.send_modify(|fault| {
            self.reset_all();
            *fault = NetworkFault::None;
        });
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn relay(
    client: TcpStream,
    server: TcpStream,
    faults: watch::Receiver<NetworkFault>,
    mut rng: Rng,
    [sent, received]: [Option<File>; 2],
) {
    for stream in [&client, &server] {
        // With zero linger, dropping the socket sends a TCP reset.
        let linger = Some(Duration::ZERO);
        let _ = socket2::SockRef::from(stream).set_linger(linger);
    }
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let (up, down) = (rng.fork(), rng.fork());
    tokio::select! {
        () = pump(from_client, to_server, faults.clone(), true, up, sent) => {}
        () = pump(from_server, to_client, faults.clone(), false, down, received) => {}
    }
}

async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut faults: watch::Receiver<NetworkFault>,
    to_server: bool,
    mut rng: Rng,
    mut transcript: Option<File>,
) {
    let mut buffer = vec![0; 16 << 10];
    let mut remaining: Option<usize> = None;
    let mut delayed = VecDeque::<(Instant, Vec<u8>)>::new();
    loop {
        if to_server && *faults.borrow_and_update() == NetworkFault::Stall {
            if faults.changed().await.is_err() {
                return;
            }
            remaining = None;
            continue;
        }
        let count = tokio::select! {
            count = from.read(&mut buffer) => match count {
                Ok(count) if count > 0 => count,
                Ok(_) if to_server => {
                    // Forward the half-close and keep relaying replies until the server closes.
                    let _ = to.shutdown().await;
                    return std::future::pending().await;
                }
                _ => return,
            },
            () = async { sleep_until(delayed[0].0).await }, if !delayed.is_empty() => {
                let (_, bytes) = delayed.pop_front().expect("not empty");
                if to.write_all(&bytes).await.is_err() { return }
                continue;
            }
            changed = faults.changed() => {
                if changed.is_err() { return }
                remaining = None;
                continue;
            }
        };
        let fault = *faults.borrow();
        let reset_after = match (fault, to_server) {
            (NetworkFault::BlackHole, _) => continue,
            (NetworkFault::DelayReplies(delay), false) => {
                delayed.push_back((Instant::now() + delay, buffer[..count].to_vec()));
                continue;
            }
            (NetworkFault::TruncateRequests(bytes), true)
            | (NetworkFault::TruncateReplies(bytes), false) => Some(bytes),
            (NetworkFault::Throttle(bytes_per_second), _) => {
                tokio::time::sleep(Duration::from_secs(count as u64) / bytes_per_second).await;
                None
            }
            (NetworkFault::Distant(host, delay), _) => {
                let ends = [from.peer_addr(), to.peer_addr()];
                if ends.iter().flatten().any(|end| end.ip() == host) {
                    tokio::time::sleep(delay).await;
                }
                None
            }
            (NetworkFault::Chaos { seed, below }, _) => {
                let mut chaos = Rng::with_seed(seed ^ rng.u64(..));
                if chaos.u64(..8) == 0 {
                    tokio::time::sleep(Duration::from_millis(chaos.u64(..20))).await;
                }
                Some(chaos.u64(..below) as usize)
            }
            _ => None,
        };
        if reset_after.is_some() && remaining.is_none() {
            remaining = reset_after;
        }
        let forwarded = remaining.map_or(count, |remaining| remaining.min(count));
        if let Some(file) = &mut transcript {
            file.write_all(&buffer[..forwarded]).expect("write file");
        }
        if to.write_all(&buffer[..forwarded]).await.is_err() {
            return;
        }
        if let Some(remaining) = &mut remaining {
            *remaining -= forwarded;
            if forwarded < count || *remaining == 0 {
                // Let the peer read the forwarded bytes before the reset discards them.
                tokio::time::sleep(Duration::from_millis(5)).await;
                return;
            }
        }
    }
}
