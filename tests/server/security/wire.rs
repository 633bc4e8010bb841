//! A connection, plain or under TLS, that keeps what it has put on the wire.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use ticketing_harness::Certificate;
use ticketing_harness::raw::{open, read_until_closed};

/// Both directions of a connection.
pub trait Wire: Read + Write {}
impl<T: Read + Write> Wire for T {}

/// A socket that remembers every byte that went out.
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

/// A connection whose bytes on the wire end up in `sent`; under TLS if there is a configuration.
pub fn connect<'a>(
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
    sent: &'a mut Vec<u8>,
) -> Box<dyn Wire + 'a> {
    let stream = open(address).expect("connected");
    let recorded = Recorded { stream, sent };
    let Some(tls) = tls else {
        return Box::new(recorded);
    };
    let name = ServerName::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST).into());
    let session = ClientConnection::new(Arc::clone(tls), name).expect("a session");
    Box::new(StreamOwned::new(session, recorded))
}

/// Puts on the wire what was there before; all that comes back until the other side closes.
pub fn replay(address: SocketAddr, sent: &[u8]) -> Vec<u8> {
    let mut stream = open(address).expect("connected");
    // It may close before it has heard all of it.
    let _ = stream.write_all(sent);
    read_until_closed(&mut stream)
}

fn certificates(certificate: &Certificate) -> Vec<CertificateDer<'static>> {
    vec![CertificateDer::from_pem_file(&certificate.file).expect("PEM")]
}

fn key(certificate: &Certificate) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_file(&certificate.key_file).expect("PEM")
}

/// Trusts the certificate in that folder; shows the one in `own`, if given.
pub fn trusting(certificate: &Certificate, own: Option<&Certificate>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(certificate));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    Arc::new(match own {
        None => config.with_no_client_auth(),
        Some(own) => config
            .with_client_auth_cert(certificates(own), key(own))
            .expect("a certificate with its key"),
    })
}

/// Shows the certificate in that folder to whoever comes.
pub fn showing(certificate: &Certificate) -> Arc<ServerConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(certificates(certificate), key(certificate));
    Arc::new(config.expect("a certificate with its key"))
}
