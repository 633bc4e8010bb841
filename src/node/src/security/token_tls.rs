//! TLS in which the server proves that it knows a token, with no CA (see ADR 0023).
//!
//! Both sides derive a server name and a self-signed certificate from the token. The client requests
//! that name, and trusts only that certificate.

use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use ticketing_core::auth::token::AuthToken;
use ticketing_security::tls::provider;

/// Ends every derived server name.
pub const NAME_SUFFIX: &str = ".ticketing.invalid";
const NAME_DIGITS: usize = 32;
/// Precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 10.3).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The name that selects the token's certificate. With a fixed name, any caller could fetch the
/// public key and test guesses of the token offline.
#[must_use]
pub fn server_name(token: &AuthToken) -> String {
    hex::encode(&token.derive(b"ticketing admin server name")[..NAME_DIGITS / 2]) + NAME_SUFFIX
}

/// Finds what looks like a derived name in a ClientHello, at a fraction of the cost of parsing it.
#[must_use]
pub fn find_name(hello: &[u8]) -> Option<&str> {
    let mut windows = hello.windows(NAME_DIGITS + NAME_SUFFIX.len());
    str::from_utf8(
        windows.find(|it| it[NAME_DIGITS] == b'.' && it.ends_with(NAME_SUFFIX.as_bytes()))?,
    )
    .ok()
}

/// The only certificate for a client to trust. It does not expire.
#[must_use]
pub fn certificate(token: &AuthToken) -> CertificateDer<'static> {
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&key(token), &PKCS_ED25519);
    key.and_then(|key| CertificateParams::new([server_name(token)])?.self_signed(&key))
        .expect("every token gives a valid key and name")
        .into()
}

/// The settings for a connection whose client requested [`server_name`].
#[must_use]
pub fn server_config(token: &AuthToken) -> Arc<ServerConfig> {
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|it| {
            it.with_no_client_auth()
                .with_single_cert(vec![certificate(token)], key(token).into())
        });
    Arc::new(config.expect("the key matches the certificate"))
}

fn key(token: &AuthToken) -> PrivatePkcs8KeyDer<'static> {
    [PKCS8_PREFIX, &token.derive(b"ticketing admin server key")]
        .concat()
        .into()
}
