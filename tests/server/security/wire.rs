//! Records and replays the raw bytes of plaintext and TLS connections.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use ticketing_harness::Certificate;
use ticketing_harness::raw::{open, read_until_closed};

pub trait Wire: Read + Write {}
impl<T: Read + Write> Wire for T {}

/// A socket that records all bytes written to it.
pub struct Recorded<'a> {
    stream: TcpStream,
    sent: &'a mut Vec<u8>,
}

impl Read for Recorded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Write for Recorded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.stream.write(bytes)?;
        self.sent.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Connects, optionally with TLS, and records the outgoing TCP bytes in `sent`.
pub fn connect<'a>(
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
    sent: &'a mut Vec<u8>,
) -> Box<dyn Wire + 'a> {
    let stream = open(address).expect("connect");
    let recorded = Recorded { stream, sent };
    let Some(tls) = tls else {
        return Box::new(recorded);
    };
    let name = ServerName::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST).into());
    let session = ClientConnection::new(Arc::clone(tls), name).expect("TLS session");
    Box::new(StreamOwned::new(session, recorded))
}

/// Sends `sent` on a new connection and returns everything received until the server closes it.
pub fn replay(address: SocketAddr, sent: &[u8]) -> Vec<u8> {
    let mut stream = open(address).expect("connect");
    // Ignore write errors: the server may close the connection before reading everything.
    let _ = stream.write_all(sent);
    read_until_closed(&mut stream)
}

fn certificates(certificate: &Certificate) -> Vec<CertificateDer<'static>> {
    vec![CertificateDer::from_pem_file(&certificate.file).expect("PEM")]
}

fn key(certificate: &Certificate) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_file(&certificate.key_file).expect("PEM")
}

/// A client config that trusts `certificate` and optionally presents `identity`.
pub fn client_config(
    certificate: &Certificate,
    identity: Option<&Certificate>,
) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(certificate));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    Arc::new(match identity {
        None => config.with_no_client_auth(),
        Some(identity) => config
            .with_client_auth_cert(certificates(identity), key(identity))
            .expect("certificate with its key"),
    })
}

pub fn server_config(certificate: &Certificate) -> Arc<ServerConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(certificates(certificate), key(certificate));
    Arc::new(config.expect("certificate with its key"))
}
