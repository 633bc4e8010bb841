//! Verifies servers against a CA file, as the libraries in the other languages do.
//!
//! rustls's own verifier differs in two ways. It refuses a server's own certificate as the trust anchor, such as the
//! output of `openssl req -x509`, and it trusts a CA that has expired.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use crate::certificate::Certificate;
use crate::file;
use crate::pem::{Flaw, PemError};

/// Why a CA file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Pem(#[from] PemError),
}

/// A configuration that trusts the certificates in a PEM file and no others.
///
/// # Errors
/// The file is unreadable or damaged, or has no certificate.
pub fn client_config(path: &Path) -> Result<ClientConfig, TrustError> {
    let certificates = Certificate::all_in(&file::read(path)?)?;
    let mut store = RootCertStore::empty();
    for certificate in &certificates {
        let added = store.add(certificate.der.clone());
        added.map_err(|_| Flaw::NotX509.in_section(certificate.section))?;
    }
    // Choose `ring` explicitly, since the application may also link another rustls crypto provider.
    let provider = rustls::crypto::ring::default_provider();
    let verifier = Verifier {
        trusted: certificates.into_iter().zip(store.roots).collect(),
        algorithms: provider.signature_verification_algorithms,
    };
    Ok(ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

#[derive(Debug)]
struct Verifier {
    trusted: Vec<(Certificate, TrustAnchor<'static>)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let verify_against = |trusted: &[&(Certificate, TrustAnchor<'static>)]| {
            if trusted.iter().any(|(own, _)| own.der == *leaf) {
                return Ok(());
            }
            let roots = RootCertStore::from_iter(trusted.iter().map(|(_, root)| root.clone()));
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                algorithms,
            )
        };
        let time = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        let trusted = self.trusted.iter();
        let (valid, invalid): (Vec<_>, Vec<_>) =
            trusted.partition(|(own, _)| own.is_valid_at(time));
        if let Err(error) = verify_against(&valid) {
            let issuer = invalid.iter().find(|&&ca| verify_against(&[ca]).is_ok());
            return Err(match issuer {
                Some((ca, _)) if time < ca.not_before => CertificateError::NotValidYet.into(),
                Some(_) => CertificateError::Expired.into(),
                None => error,
            });
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
