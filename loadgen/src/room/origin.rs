//! HTTP/1.1 requests to one origin, over keep-alive connections that all browsers share.

use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use ticketing_client::connect_tcp;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::locked;
use crate::run::shortened;

/// A gateway delays an entry for up to 20 s, which leaves the shop 30 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);
/// The rest of a body is read and discarded. The room's JSON is much shorter.
const BODY_KEPT_BYTES: usize = 4_096;

type Connection = SendRequest<Empty<Bytes>>;
type Failure = Box<dyn Error + Send + Sync>;

/// A scheme, host and port. It has at most as many connections as it ever had concurrent requests.
pub struct Origin {
    url: Uri,
    tls: Option<TlsConnector>,
    headers: HeaderMap,
    idle: Mutex<Vec<Connection>>,
}

impl Origin {
    /// Every request gets `headers`. Without `tls_ca`, https trusts the system's certificates.
    ///
    /// # Errors
    /// Fails if there is no certificate to trust.
    pub fn new(url: &Uri, tls_ca: Option<&Path>, mut headers: HeaderMap) -> Result<Self, String> {
        let host = url.authority().and_then(|it| it.as_str().parse().ok());
        headers
            .entry(HOST)
            .or_insert(host.ok_or("the URL has no host")?);
        headers
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static("ticketing-loadgen"));
        let tls = match (is_https(url), tls_ca) {
            (true, _) => Some(connector(tls_ca)?),
            (false, None) => None,
            (false, Some(_)) => return Err("--tls-ca requires an https URL".to_owned()),
        };
        Ok(Self {
            url: url.clone(),
            tls,
            headers,
            idle: Mutex::default(),
        })
    }

    pub(super) fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// The path and query to which a link on the page `base` leads, unless it leaves this origin.
    pub(super) fn resolve(&self, base: &str, link: &str) -> Option<String> {
        let link = link
            .split('#')
            .next()
            .unwrap_or_default()
            .replace(' ', "%20");
        if link.starts_with("//") {
            return self.resolve(base, &format!("{}:{link}", self.url.scheme_str()?));
        }
        if link.split(['/', '?']).next()?.contains(':') {
            let url: Uri = link.parse().ok()?;
            let is_same = url.scheme() == self.url.scheme()
                && url.host()?.eq_ignore_ascii_case(self.url.host()?)
                && port(&url) == port(&self.url);
            return is_same.then(|| target_of(&url));
        }
        let (path, query) = link.split_at(path_of(&link).len());
        let mut segments = Vec::from_iter(path_of(base).split('/').skip(1));
        match path.chars().next() {
            None if query.is_empty() => return Some(base.to_owned()),
            None => return Some(path_of(base).to_owned() + query),
            Some('/') => segments.clear(),
            Some(_) => drop(segments.pop()),
        }
        for segment in path.strip_prefix('/').unwrap_or(path).split('/') {
            match segment {
                "." => {}
                ".." => drop(segments.pop()),
                _ => segments.push(segment),
            }
        }
        if matches!(path.rsplit('/').next(), Some("." | "..")) {
            segments.push("");
        }
        Some(format!("/{}{query}", segments.join("/")))
    }

    pub(super) fn request(&self, target: &str) -> Result<Request<Empty<Bytes>>, String> {
        let request = Request::get(target).body(Empty::new());
        let mut request = request.map_err(|error| format!("cannot request {target}: {error}"))?;
        request.headers_mut().clone_from(&self.headers);
        Ok(request)
    }

    pub(super) async fn send(
        &self,
        request: Request<Empty<Bytes>>,
    ) -> Result<Response<Vec<u8>>, String> {
        let limit = shortened(REQUEST_TIMEOUT);
        match tokio::time::timeout(limit, self.exchange(request)).await {
            Ok(result) => result.map_err(|error| match error.source() {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            }),
            Err(_) => Err(format!("no response within {} s", limit.as_secs())),
        }
    }

    async fn exchange(&self, request: Request<Empty<Bytes>>) -> Result<Response<Vec<u8>>, Failure> {
        let idle = std::iter::from_fn(|| locked(&self.idle).pop()).find(|it| !it.is_closed());
        // The server may be closing an idle connection. A browser then also retries on a new one.
        let (connection, response) = if let Some(mut connection) = idle
            && connection.ready().await.is_ok()
            && let Ok(response) = connection.send_request(request.clone()).await
        {
            (connection, response)
        } else {
            let mut connection = Box::pin(self.connect()).await?;
            let response = connection.send_request(request).await?;
            (connection, response)
        };
        let ((head, mut body), mut kept) = (response.into_parts(), Vec::new());
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            kept.extend_from_slice(&data[..data.len().min(BODY_KEPT_BYTES - kept.len())]);
        }
        locked(&self.idle).push(connection);
        Ok(Response::from_parts(head, kept))
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let stream = connect_tcp((host, port(&self.url))).await;
        let stream = stream.map_err(|error| format!("cannot connect: {error}"))?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return speak_http(stream).await;
        };
        match tls
            .connect(ServerName::try_from(host.to_owned())?, stream)
            .await
        {
            Ok(stream) => speak_http(stream).await,
            Err(error) => {
                let advice = match error.get_ref().and_then(|it| it.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(
                        rustls::CertificateError::UnknownIssuer,
                    )) => "; give the site's CA with --tls-ca",
                    _ => "",
                };
                Err(format!("the TLS handshake failed: {error}{advice}").into())
            }
        }
    }
}

/// The path and query of a URL.
pub(super) fn target_of(url: &Uri) -> String {
    let query = url.query().map(|it| format!("?{it}"));
    url.path().to_owned() + &query.unwrap_or_default()
}

pub(super) fn path_of(target: &str) -> &str {
    target.split('?').next().unwrap_or_default()
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn port(url: &Uri) -> u16 {
    url.port_u16()
        .unwrap_or(if is_https(url) { 443 } else { 80 })
}

async fn speak_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Connection, Failure> {
    let (connection, driver) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(driver);
    Ok(connection)
}

fn connector(tls_ca: Option<&Path>) -> Result<TlsConnector, String> {
    if let Some(path) = tls_ca {
        let config = ticketing_input::trust::client_config(path)
            .map_err(|error| format!("--tls-ca {}: {error}", path.display()))?;
        return Ok(Arc::new(config).into());
    }
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("this system has no CA certificate; give a PEM file with --tls-ca".to_owned());
    }
    let config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .map_err(|error| error.to_string())?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}

#[test]
fn links_resolve_only_within_the_origin() {
    let origin = Origin::new(&Uri::from_static("http://a"), None, HeaderMap::new()).unwrap();
    // From RFC 3986, section 5.4.
    for (link, target) in [
        ("g", "/b/c/g"),
        ("./g/", "/b/c/g/"),
        ("/g?y=http://z/../#s", "/g?y=http://z/../"),
        ("?y", "/b/c/d?y"),
        ("", "/b/c/d?q"),
        ("..", "/b/"),
        ("../../../g", "/g"),
        ("//a/g", "/g"),
        ("http://A:80?y", "/?y"),
    ] {
        assert_eq!(origin.resolve("/b/c/d?q", link).unwrap(), target);
    }
    for link in ["//g", "https://a/", "http://a:81/", "http://a@g/", "g:h"] {
        assert_eq!(origin.resolve("/", link), None, "{link}");
    }
}
