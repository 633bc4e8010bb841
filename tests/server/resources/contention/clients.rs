//! Many concurrent clients that each connect, acquire the same key and release it immediately.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ticketing_harness::raw::{acquire, release};
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, ServerHello, client_auth, single_fingerprint,
};
use ticketing_protocol::{ParsedReply, Reply, parse_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Close to the longest wait that the protocol allows.
const BURST_TIMEOUT: Duration = Duration::from_secs(240);

/// How long to wait for the server's hello. If the accept queue overflows, the kernel can silently
/// drop a connection, and a client that is only reading would wait forever.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// One client's measurements.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub token: u64,
    /// When the client read its grant.
    pub granted: Instant,
    /// The time just before the client sent its release.
    pub released: Instant,
    /// The number of connection attempts.
    pub tries: u32,
    /// Time from the start of the burst to the completed handshake.
    pub connected_after: Duration,
}

/// A completed burst of clients. Their connections stay open until it is dropped.
pub struct Burst {
    pub samples: Vec<Sample>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Burst {
    /// Starts all clients at once and returns when each has held `key`.
    pub fn run(address: SocketAddr, key: &'static str, clients: usize) -> Self {
        let (stop, stopped) = oneshot::channel();
        let samples = Arc::new(Mutex::new(Vec::new()));
        let (done, wait) = std::sync::mpsc::channel();
        let collected = Arc::clone(&samples);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("start runtime");
            runtime.block_on(async move {
                let start = Instant::now();
                let all: Vec<_> = (0..clients)
                    .map(|_| tokio::spawn(run_client(address, key, start)))
                    .collect();
                let mut open = Vec::new();
                for client in all {
                    match client.await.expect("the client task should not panic") {
                        Ok((sample, stream)) => {
                            collected.lock().expect("lock mutex").push(sample);
                            open.push(stream);
                        }
                        Err(error) => eprintln!("client failed: {error}"),
                    }
                }
                let _ = done.send(());
                let _ = stopped.await;
                for stream in &open {
                    // Close with a reset to avoid leaving ports in TIME_WAIT.
                    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
                }
            });
        });
        wait.recv_timeout(BURST_TIMEOUT)
            .expect("all clients should finish");
        let samples = std::mem::take(&mut *samples.lock().expect("lock mutex"));
        Self {
            samples,
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Burst {
    fn drop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn run_client(
    address: SocketAddr,
    key: &'static str,
    start: Instant,
) -> io::Result<(Sample, TcpStream)> {
    let mut tries = 0;
    let mut stream = loop {
        tries += 1;
        let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, connect(address)).await;
        match connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
            Ok(stream) => break stream,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    let connected_after = start.elapsed();
    stream.write_all(&acquire(1, key, 255, 250)).await?;
    let token = match reply(&mut stream).await? {
        Reply::Acquired {
            request_id: 1,
            token,
        } => token,
        other => return Err(io::Error::other(format!("{other:?}"))),
    };
    let granted = Instant::now();
    let frame = release(2, key, token);
    let released = Instant::now();
    stream.write_all(&frame).await?;
    // The next reply must be Released. This also catches a server that sent the grant twice.
    match reply(&mut stream).await? {
        Reply::Released { request_id: 2 } => {}
        other => return Err(io::Error::other(format!("{other:?}"))),
    }
    let sample = Sample {
        token,
        granted,
        released,
        tries,
        connected_after,
    };
    Ok((sample, stream))
}

/// Connects and completes the handshake.
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut hello = [0; HELLO_LEN];
    stream.read_exact(&mut hello).await?;
    let hello = ServerHello::parse(&hello).expect("server hello");
    let proof = client_auth(b"", &single_fingerprint(), &hello);
    stream.write_all(&proof).await?;
    if stream.read_u8().await? != ACCEPTED {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(stream)
}

/// Reads one reply. Fails if more data follows it.
async fn reply(stream: &mut TcpStream) -> io::Result<Reply> {
    let mut received = Vec::with_capacity(32);
    loop {
        if stream.read_buf(&mut received).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        match parse_reply(&received) {
            ParsedReply::Frame { reply, consumed } if consumed == received.len() => {
                return Ok(reply);
            }
            ParsedReply::Frame { .. } => return Err(io::Error::other("unexpected extra reply")),
            ParsedReply::Malformed(error) => return Err(io::Error::other(error.to_string())),
            ParsedReply::Incomplete { .. } => {}
        }
    }
}
