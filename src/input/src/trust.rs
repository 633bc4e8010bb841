//! Verifies servers against a CA file, as the libraries in the other languages do.
//!
//! rustls's own verifier refuses a server's own certificate as the trust anchor, such as the output of
//! `openssl req -x509`. It also lets any anchor sign others, even one that has expired or is no CA.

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
    CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore,
    SignatureScheme,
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
            let for_servers = || trusted.iter().filter(|(own, _)| own.may_serve);
            if for_servers().any(|(own, _)| own.der == *leaf) {
                return Ok(());
            }
            let signers = for_servers().filter(|(own, _)| own.may_sign);
            let roots = RootCertStore::from_iter(signers.map(|(_, root)| root.clone()));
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
                None => reword(error, leaf),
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

/// Replaces the errors whose text is a dump of bytes, or names a symptom.
fn reword(error: rustls::Error, leaf: &CertificateDer<'_>) -> rustls::Error {
    use CertificateError::{
        Other, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    let is_ca = || Certificate::parse(0, leaf.clone().into_owned()).is_ok_and(|leaf| leaf.is_ca);
    match error {
        rustls::Error::InvalidCertificate(
            UnsupportedSignatureAlgorithmContext { .. }
            | UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => Reason(
            "a CA's key or signature is unsupported; use P-256, P-384 or RSA, and SHA-256 or SHA-384 without PSS",
        )
        .into(),
        rustls::Error::InvalidCertificate(Other(_)) if is_ca() => {
            Reason("the server's certificate is a CA's, and the CA file does not have it").into()
        }
        error => error,
    }
}

/// rustls prints such an error with `Debug`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Reason(&'static str);

impl From<Reason> for rustls::Error {
    fn from(reason: Reason) -> Self {
        CertificateError::Other(OtherError(Arc::new(reason))).into()
    }
}
