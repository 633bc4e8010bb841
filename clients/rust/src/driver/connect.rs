//! Connecting and authenticating.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use ticketing_protocol::SLOT_UNKNOWN;
use ticketing_protocol::handshake::{
    ACCEPTED, HELLO_LEN, Mode, REFUSED, ServerHello, TLS_PROBE, UNRECOGNIZED_NAME, client_auth,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::Settings;
use crate::error::{Fault, LinkError};
use crate::limits::{HANDSHAKE_TIMEOUT, KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT};

/// How long a client without TLS awaits the server's hello before it checks whether the server uses TLS.
const TLS_PROBE_DELAY: Duration = Duration::from_millis(500);

const TLS_ALERT: [u8; 2] = [0x15, 3];

/// A connection, with or without TLS.
pub(crate) type Stream = Box<dyn Duplex>;

/// An authenticated connection and the server's slot.
pub(crate) type Connected = Result<(Stream, u8), LinkError>;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    /// The underlying socket. The fake has none.
    fn tcp(&self) -> Option<&TcpStream>;
}

impl Duplex for TcpStream {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl Duplex for TlsStream<TcpStream> {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self.get_ref().0)
    }
}

impl Duplex for DuplexStream {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

/// Connects and completes the TLS and token handshakes, with a timeout.
pub(crate) async fn connect(settings: &Settings, endpoint: &Arc<str>) -> Connected {
    let address = || Arc::clone(endpoint);
    if let Some(fake) = &settings.fake {
        return Ok((Box::new(fake.connect()), SLOT_UNKNOWN));
    }
    // Tokio's DNS lookup panics at the thread limit, and so might a custom TLS verifier. That must end
    // only this attempt, not the client's task.
    let mut attempt = pin!(attempt(settings, endpoint));
    let supervised = poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| attempt.as_mut().poll(cx))).unwrap_or_else(|_| {
            let error = "the attempt to connect panicked".to_owned();
            Poll::Ready(Err(LinkError::Io {
                address: address(),
                error,
            }))
        })
    });
    tokio::time::timeout(HANDSHAKE_TIMEOUT, supervised)
        .await
        .unwrap_or_else(|_| Err(LinkError::HandshakeTimeout { address: address() }))
}

async fn attempt(settings: &Settings, endpoint: &Arc<str>) -> Connected {
    let io = |error: std::io::Error| io_error(endpoint, &error);
    let server_name = settings
        .check_address(endpoint)
        .map_err(|it| io(std::io::Error::other(it)))?;
    let tcp = crate::connect_tcp(&**endpoint).await.map_err(io)?;
    tcp.set_nodelay(true).map_err(io)?;
    set_keepalive(&tcp).map_err(io)?;
    let mut stream: Stream = match &settings.tls {
        None => {
            let (peer, mut first) = (tcp.peer_addr().map_err(io)?, [0]);
            tokio::select! {
                biased;
                peeked = tcp.peek(&mut first) => peeked.map_err(io)?,
                Some(error) = probe(peer, endpoint) => return Err(error),
            };
            Box::new(tcp)
        }
        Some(tls) => {
            let connector = TlsConnector::from(Arc::clone(tls));
            let connected = connector.connect(server_name, tcp).await;
            Box::new(connected.map_err(|error| tls_error(endpoint, &error))?)
        }
    };
    let slot = handshake(settings, endpoint, &mut stream).await?;
    Ok((stream, slot))
}

/// TLS and HTTP servers stay silent until the client speaks. A second connection distinguishes them
/// from a slow server.
async fn probe(peer: SocketAddr, endpoint: &Arc<str>) -> Option<LinkError> {
    tokio::time::sleep(TLS_PROBE_DELAY).await;
    let mut tcp = TcpStream::connect(peer).await.ok()?;
    tcp.write_all(&TLS_PROBE).await.ok()?;
    let mut reply = [0; UNRECOGNIZED_NAME.len()];
    tcp.read_exact(&mut reply).await.ok()?;
    let address = Arc::clone(endpoint);
    if reply == UNRECOGNIZED_NAME || reply.starts_with(b"HTTP/") {
        return Some(LinkError::NotClientPort { address });
    }
    reply
        .starts_with(&TLS_ALERT)
        .then_some(LinkError::TlsRequired { address })
}

/// Separates configuration errors from connections that merely broke during the TLS handshake.
fn tls_error(endpoint: &Arc<str>, error: &std::io::Error) -> LinkError {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage, PeerIncompatible};
    let address = Arc::clone(endpoint);
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        Some(InvalidCertificate(_) | InvalidMessage(_) | PeerIncompatible(_)) => LinkError::Tls {
            address,
            error: error.to_string(),
        },
        Some(AlertReceived(rustls::AlertDescription::UnrecognisedName)) => {
            LinkError::NotClientPort { address }
        }
        _ => LinkError::Io {
            address,
            error: format!("during the TLS handshake: {error}"),
        },
    }
}

/// Enables TCP keepalive and the user timeout, to detect a vanished server.
fn set_keepalive(tcp: &TcpStream) -> std::io::Result<()> {
    let socket = SockRef::from(tcp);
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    Ok(())
}

async fn handshake(
    settings: &Settings,
    endpoint: &Arc<str>,
    stream: &mut Stream,
) -> Result<u8, LinkError> {
    let address = || Arc::clone(endpoint);
    let io = |error: std::io::Error| io_error(endpoint, &error);
    let mut bytes = [0; HELLO_LEN];
    stream.read_exact(&mut bytes).await.map_err(io)?;
    let hello = ServerHello::parse(&bytes).map_err(|error| LinkError::Hello {
        address: address(),
        error,
    })?;
    if hello.mode != settings.mode {
        return Err(LinkError::OtherServer {
            address: address(),
            expected: named(settings.mode),
            found: named(hello.mode),
        });
    }
    let proof = client_auth(settings.token.bytes(), &settings.fingerprint, &hello);
    stream.write_all(&proof).await.map_err(io)?;
    stream.flush().await.map_err(io)?;
    match stream.read_u8().await.map_err(io)? {
        ACCEPTED => Ok(hello.slot),
        REFUSED => Err(LinkError::Refused { address: address() }),
        verdict => Err(LinkError::Protocol {
            address: address(),
            fault: Fault::Verdict(verdict),
        }),
    }
}

fn named(mode: Mode) -> String {
    match mode {
        Mode::Single => "a single server".to_owned(),
        Mode::Cluster => "a node of a cluster".to_owned(),
    }
}

pub(crate) fn io_error(endpoint: &Arc<str>, error: &std::io::Error) -> LinkError {
    let address = Arc::clone(endpoint);
    if error.kind() == std::io::ErrorKind::UnexpectedEof {
        return LinkError::ClosedByServer { address };
    }
    LinkError::Io {
        address,
        error: error.to_string(),
    }
}
