//! TLS configuration.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::{ClientConfig, RootCertStore};
use ticketing_protocol::redact;

use crate::config::ConfigError;

/// A configuration that trusts the certificates in a PEM file and no others.
pub(crate) fn trusting(path: &Path) -> Result<Arc<ClientConfig>, ConfigError> {
    let refuse = |reason: String| ConfigError::CaFile {
        path: redact::path(path, "tls_ca"),
        reason,
    };
    // The text of the other errors quotes the file, which may be a private key.
    let unreadable = |error| match error {
        pem::Error::Io(error) => refuse(error.to_string()),
        _ => refuse("malformed PEM, perhaps without its line breaks".to_owned()),
    };
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_file_iter(path).map_err(unreadable)?;
    for certificate in certificates {
        let certificate = certificate.map_err(unreadable)?;
        roots
            .add(certificate)
            .map_err(|error| refuse(error.to_string()))?;
    }
    if roots.is_empty() {
        return Err(refuse("no certificate found".to_owned()));
    }
    // Choose `ring` explicitly, since the application may also link another rustls crypto provider.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| ConfigError::Tls(error.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}
