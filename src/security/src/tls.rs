//! TLS settings for listeners and for peer connections.
//!
//! Clients and peers authenticate with their token inside the TLS session. Peers can also be
//! required to present certificates.

use std::path::Path;
use std::sync::Arc;

use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use ticketing_core::address::Host;

use super::certificate::{CertificateFile, Expiry};
use super::files;
use super::identity::{Identity, IdentityFiles};
use super::renewal::Renewable;

/// The first byte of a TLS connection. No HTTP method starts with it.
pub const TLS_HANDSHAKE: u8 = 22;

/// Why a port that has TLS refuses a request, whether its token is right or wrong.
pub const TOKEN_WITHOUT_TLS: &str = "a token was sent without TLS, and this port requires TLS for tokens; use \
    https://, and change the token if another process or the network may have seen it";

const CLIENT_PORT: &str = "client";

/// The server side of TLS.
#[derive(Clone, Debug)]
pub struct Acceptor {
    config: Arc<ServerConfig>,
    expiry: Expiry,
    chain: Vec<CertificateDer<'static>>,
    files: IdentityFiles,
}

impl Renewable for Acceptor {
    fn reread(&self) -> Option<Result<Self, String>> {
        let files = self.files.unless_piped()?;
        let read = Self::named(files.role, &files.certificate, &files.key);
        Some(read.and_then(
            |new| match self.hosts().iter().find(|it| !new.hosts().contains(it)) {
                None => Ok(new),
                Some(host) => Err(format!(
                    "{} no longer has the name {host}; if no client dials that, send SIGHUP",
                    files.certificate.display()
                )),
            },
        ))
    }

    fn certificates(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }
}

impl Acceptor {
    /// Reads a PEM certificate chain and key. The key file must be private to its owner.
    ///
    /// # Errors
    /// A message with the file, the cause and a remedy.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Self, String> {
        Self::named(CLIENT_PORT, certificate, key)
    }

    /// Like [`Self::from_files`]. Messages call the certificate by the `name` of its port.
    pub fn named(name: &'static str, certificate: &Path, key: &Path) -> Result<Self, String> {
        let own = Identity::from_files(name, certificate, key)?;
        // A gateway's callers have rules of their own.
        if name == CLIENT_PORT {
            own.check_for_libraries()?;
        }
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("TLS: {error}"))?
            .with_no_client_auth();
        Self::new(own, config)
    }

    fn new(
        own: Identity,
        config: rustls::ConfigBuilder<ServerConfig, rustls::server::WantsServerCert>,
    ) -> Result<Self, String> {
        let mut config = config
            .with_single_cert(own.chain.der(), own.key.clone_key())
            .map_err(|error| format!("{own}: {error}; replace the certificate"))?;
        // Connections last, so sessions are rarely resumed, and all shards would share the cache's
        // lock.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self {
            config: Arc::new(config),
            expiry: own.expiry,
            chain: own.chain.der(),
            files: own.files,
        })
    }

    /// When the certificate chain expires.
    #[must_use]
    pub fn expiry(&self) -> Expiry {
        self.expiry.clone()
    }

    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// The certificate's names, which rustls reveals only in the error for another one.
    fn hosts(&self) -> Vec<String> {
        let other = ServerName::try_from("unrelated.invalid").expect("a valid name");
        match ParsedCertificate::try_from(&self.chain[0])
            .and_then(|it| verify_server_name(&it, &other))
        {
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                presented,
                ..
            })) => presented,
            _ => Vec::new(),
        }
    }
}

/// TLS for inbound and outbound peer connections.
#[derive(Clone, Debug)]
pub struct PeerTls {
    accept: Acceptor,
    connect: Arc<ClientConfig>,
    authority: Arc<CertificateFile>,
    authority_expiry: Expiry,
    mutual: bool,
    /// The host for which a renewed certificate must be valid.
    host: Option<Host>,
}

/// Why peers would not accept a node's certificate.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("it is a CA's certificate")]
    IsCa,
    #[error("its extendedKeyUsage lacks clientAuth, which public CAs omit")]
    NoClientAuth,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("{0}")]
    Other(String),
}

impl Renewable for PeerTls {
    fn reread(&self) -> Option<Result<Self, String>> {
        let (files, authority) = (self.accept.files.unless_piped()?, &self.authority.path);
        if files::is_pipe(authority) {
            return None;
        }
        let read = Self::from_files(&files.certificate, &files.key, authority, self.mutual);
        Some(read.and_then(|new| {
            self.host.iter().try_for_each(|host| new.check_host(host))?;
            Ok(Self {
                host: self.host.clone(),
                ..new
            })
        }))
    }

    fn certificates(&self) -> Vec<CertificateDer<'static>> {
        [self.accept.chain.clone(), self.authority.der()].concat()
    }
}

impl PeerTls {
    /// Reads this node's certificate chain and key, and the CA certificates, all PEM. With
    /// `mutual`, connecting peers must also present a certificate.
    ///
    /// # Errors
    /// A message with the file, the cause and a remedy.
    pub fn from_files(
        certificate: &Path,
        key: &Path,
        authority: &Path,
        mutual: bool,
    ) -> Result<Self, String> {
        let own = Identity::from_files("peer", certificate, key)?;
        own.check_for_libraries()?;
        let bundle = CertificateFile::read("CA certificate file", authority)?;
        let authority_expiry = bundle.check_issuer_of(&own.chain, "peer_ca")?;
        let shown = format!("{own} and CA {}", authority.display());
        Self::new(own, bundle, authority_expiry, mutual).map_err(|rejection| {
            let remedy = match rejection {
                Rejection::IsCa => {
                    "issue one with `openssl req -addext basicConstraints=critical,CA:FALSE`"
                }
                Rejection::NoClientAuth => "set mutual = false, or issue one that has it",
                Rejection::Tls(_) | Rejection::Other(_) => "replace the certificate",
            };
            format!("{shown}: {rejection}; peers would reject this node, so {remedy}")
        })
    }

    /// Verifies this node's certificate as its peers will, so that a bad one is never put to use.
    fn new(
        own: Identity,
        bundle: CertificateFile,
        authority_expiry: Expiry,
        mutual: bool,
    ) -> Result<Self, Rejection> {
        if own.chain.leaf().is_ca {
            return Err(Rejection::IsCa);
        }
        let mut roots = RootCertStore::empty();
        bundle.der().into_iter().try_for_each(|ca| roots.add(ca))?;
        let (roots, now) = (Arc::new(roots), UnixTime::now());
        let chain = own.chain.der();
        let (leaf, intermediates) = (&chain[0], &chain[1..]);
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &leaf.try_into()?,
            &roots,
            intermediates,
            now,
            algorithms,
        )?;
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let server = if mutual {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
                    .build()
                    .map_err(|error| Rejection::Other(error.to_string()))?;
            // The chain has passed as a server's, so only its purpose can be wrong.
            let verified = verifier.verify_client_cert(leaf, intermediates, now);
            verified.map_err(|_| Rejection::NoClientAuth)?;
            server.with_client_cert_verifier(verifier)
        } else {
            server.with_no_client_auth()
        };
        let mut connect = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, own.key.clone_key())?;
        // A resumed session would skip the check of the peer's certificate.
        connect.resumption = Resumption::disabled();
        Ok(Self {
            accept: Acceptor::new(own, server).map_err(Rejection::Other)?,
            connect: Arc::new(connect),
            authority: Arc::new(bundle),
            authority_expiry,
            mutual,
            host: None,
        })
    }

    /// Whether the client port has the same certificate file, so that the CA vouches for it too.
    #[must_use]
    pub fn shares_file_with(&self, client: &Acceptor) -> bool {
        self.accept.files.certificate == client.files.certificate
    }

    /// Whether the client port has the same file, and its certificate is the last that passed the peer
    /// port's checks.
    #[must_use]
    pub fn holds_back(&self, client: &Acceptor) -> bool {
        self.shares_file_with(client) && self.accept.chain == client.chain
    }

    /// Makes renewals pass [`Self::check_host`].
    #[must_use]
    pub fn dialed_as(self, host: &Host) -> Self {
        Self {
            host: Some(host.clone()),
            ..self
        }
    }

    /// Checks that this node's certificate is valid for `host`.
    ///
    /// # Errors
    /// A message with the file, the cause and a remedy.
    pub fn check_host(&self, host: &Host) -> Result<(), String> {
        let name = host.server_name().map_err(|error| error.to_string())?;
        ParsedCertificate::try_from(&self.accept.chain[0])
            .and_then(|leaf| verify_server_name(&leaf, &name))
            .map_err(|error| {
                let file = &self.accept.expiry.file;
                format!("{file}: {error}; peers dial this node as {host}, so issue a certificate for that host")
            })
    }

    /// When this node's certificate and its CA's expire.
    #[must_use]
    pub fn expiries(&self) -> [Expiry; 2] {
        [self.accept.expiry(), self.authority_expiry.clone()]
    }

    #[must_use]
    pub fn inbound(&self) -> &Acceptor {
        &self.accept
    }

    #[must_use]
    pub fn outbound(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.connect)
    }
}

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
