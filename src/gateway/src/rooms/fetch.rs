//! Fetches a page of the shop, in bounded time and memory. Error messages never quote the response, which may
//! be private.

use std::cell::Cell;
use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONNECTION, COOKIE, HOST, USER_AGENT,
};
use axum::http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use ticketing_client::connect_tcp;
use ticketing_protocol::extension::HealthFailure::{self, Error, Timeout, Unreachable};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::spawn_blocking;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore};

use super::limits::{HEAD_BYTES_MAX, HEALTH_BODY_BYTES_MAX, HEALTH_BODY_CHUNKS_MAX};
use super::request::CHECK_HEADER;

/// The bytes allowed beyond the body's limit, for chunk headers and for hyper's read-ahead.
const FRAMING_BYTES_MAX: usize = 2 << 20;

/// The kind of a failure, and a message with its cause.
pub type Failure = (HealthFailure, String);

/// A response whose body was searched and then discarded.
pub struct Fetched {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// Always false unless the status is 2xx, because other bodies are not read.
    pub has_expected_text: bool,
}

/// An HTTP client that opens a new connection for each request, as a new visitor does. It follows no redirect.
#[derive(Default)]
pub struct Fetcher {
    /// Caches the system's CA certificates. They are reloaded after an "unknown issuer" error, so that adding a
    /// CA needs no restart.
    tls: Option<TlsConnector>,
    stage: Stage,
}

#[derive(Clone, Copy, Default)]
enum Stage {
    #[default]
    Connecting,
    Head,
    Body,
}

impl Fetcher {
    /// Fetches `url`, and searches its body for `expect`. Both `cookie` and `expect` may be empty.
    ///
    /// # Errors
    /// The connection failed, or the response was invalid, too large, or not complete within `timeout`.
    pub async fn get(
        &mut self,
        url: &Uri,
        cookie: &str,
        expect: &str,
        timeout: Duration,
    ) -> Result<Fetched, Failure> {
        let mut request = Request::get(
            url.path().to_owned() + &url.query().map(|it| format!("?{it}")).unwrap_or_default(),
        )
        .header(HOST, url.authority().map_or("", |it| it.as_str()))
        .header(USER_AGENT, "ticketing-health-check")
        .header(CHECK_HEADER, "1")
        .header(ACCEPT, "text/html, */*")
        .header(ACCEPT_ENCODING, "identity")
        .header(CACHE_CONTROL, "no-cache")
        .header(CONNECTION, "close");
        if !cookie.is_empty() {
            request = request.header(COOKIE, cookie);
        }
        let request = request
            .body(String::new())
            .map_err(|it| (Error, it.to_string()))?;
        self.stage = Stage::Connecting;
        let result = tokio::time::timeout(timeout, self.send(url, request, expect)).await;
        result.unwrap_or_else(|_| Err(match self.stage {
            Stage::Connecting => (Unreachable, format!("no connection within {timeout:?}; check the DNS name, the firewall and the proxy")),
            Stage::Head => (Timeout, format!("no response within {timeout:?}; the shop is overloaded, or hangs")),
            Stage::Body => (Timeout, format!("the body did not end within {timeout:?}; the page is slow, or is a stream")),
        }))
    }

    async fn send(
        &mut self,
        url: &Uri,
        request: Request<String>,
        expect: &str,
    ) -> Result<Fetched, Failure> {
        let is_https = url.scheme_str() == Some("https");
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let stream = connect_tcp((host, port)).await.map_err(|error| {
            (Unreachable, format!("cannot connect: {error}; check the host and the port, and that the server is running"))
        })?;
        let _ = stream.set_nodelay(true);
        if !is_https {
            return self.exchange(stream, request, expect).await;
        }
        let handshake = async {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let tls = match &self.tls {
                Some(tls) => tls,
                None => self.tls.insert(spawn_blocking(load_tls).await??),
            };
            tls.connect(name, stream).await
        };
        let stream = handshake.await.map_err(|error| self.tls_failure(&error))?;
        self.exchange(stream, request, expect).await
    }

    async fn exchange(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        request: Request<String>,
        expect: &str,
    ) -> Result<Fetched, Failure> {
        self.stage = Stage::Head;
        let ((reader, writer), bytes_left) = (tokio::io::split(stream), &Cell::new(HEAD_BYTES_MAX));
        let stream = tokio::io::join(BoundedReader { reader, bytes_left }, writer);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(http_failure)?;
        let response = async {
            let (head, body) = sender
                .send_request(request)
                .await
                .map_err(http_failure)?
                .into_parts();
            self.stage = Stage::Body;
            bytes_left.set(HEALTH_BODY_BYTES_MAX + FRAMING_BYTES_MAX);
            let has_expected_text = head.status.is_success() && contains(body, expect).await?;
            Ok(Fetched {
                status: head.status,
                headers: head.headers,
                has_expected_text,
            })
        };
        tokio::select! {
            biased;
            result = response => result,
            Err(error) = connection => Err(http_failure(error)),
        }
    }

    fn tls_failure(&mut self, error: &io::Error) -> Failure {
        let remedy = match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                self.tls = None;
                "install ca-certificates on the gateway's host; add a private CA to them, or to SSL_CERT_FILE"
            }
            Some(rustls::Error::InvalidCertificate(_)) => {
                "check the host name and the site's certificate"
            }
            _ => "check that this port serves HTTPS",
        };
        (
            Unreachable,
            format!(
                "the TLS handshake failed: {:.180}; {remedy}",
                error.to_string()
            ),
        )
    }
}

/// Limits the bytes read from the socket. hyper alone would read endless 1xx responses or chunk padding, and so
/// keep the thread busy.
struct BoundedReader<'a, R> {
    reader: R,
    bytes_left: &'a Cell<usize>,
}

impl<R: AsyncRead + Unpin> AsyncRead for BoundedReader<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes_left.get() == 0 {
            return Poll::Ready(Err(io::Error::other("the response is too large")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        self.bytes_left
            .update(|it| it.saturating_sub(buffer.filled().len() - before));
        Poll::Ready(Ok(()))
    }
}

/// Searches the body for `text`. It reads to the end even after a match, because a truncated page is a failure.
async fn contains(mut body: Incoming, text: &str) -> Result<bool, Failure> {
    let (mut window, mut is_found, mut bytes, mut chunks) = (Vec::new(), text.is_empty(), 0, 0);
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(http_failure)?.into_data().unwrap_or_default();
        (bytes, chunks) = (bytes + data.len(), chunks + 1);
        if bytes > HEALTH_BODY_BYTES_MAX || chunks > HEALTH_BODY_CHUNKS_MAX {
            let mib = HEALTH_BODY_BYTES_MAX >> 20;
            return Err((
                Error,
                format!(
                    "the body exceeds {mib} MiB or {HEALTH_BODY_CHUNKS_MAX} chunks; use a smaller page, and no stream"
                ),
            ));
        }
        if !is_found {
            window.drain(..window.len().saturating_sub(text.len()));
            window.extend_from_slice(&data);
            is_found = memchr::memmem::find(&window, text.as_bytes()).is_some();
        }
        // Yield to the visitors' requests now and then, because one read can return thousands of chunks.
        tokio::task::coop::consume_budget().await;
    }
    Ok(is_found)
}

fn http_failure(error: hyper::Error) -> Failure {
    let cause = error
        .source()
        .map(|it| format!(": {it}"))
        .unwrap_or_default();
    (
        Error,
        format!(
            "no valid HTTP response ({error}{cause}); check the scheme, the port and the shop's log"
        ),
    )
}

fn load_tls() -> io::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(ticketing_security::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}
