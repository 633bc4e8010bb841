//! Reads a listener's certificate chain and key, and says why no client could use them.

use std::fmt;
use std::path::{Path, PathBuf};

use rustls::pki_types::PrivateKeyDer;

use super::certificate::{CertificateFile, Expiry};
use super::files;
use super::tls::provider;

/// A certificate chain and its key.
pub(super) struct Identity {
    pub(super) chain: CertificateFile,
    pub(super) expiry: Expiry,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) files: IdentityFiles,
}

#[derive(Clone, Debug)]
pub(super) struct IdentityFiles {
    /// The name of the port, for messages.
    pub(super) role: &'static str,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

impl Identity {
    pub(super) fn from_files(
        role: &'static str,
        certificate: &Path,
        key: &Path,
    ) -> Result<Self, String> {
        let files = IdentityFiles {
            role,
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        let mut chain = CertificateFile::read("certificate file", certificate)?;
        let key = files::read_key(key)?;
        files.check_pair(&chain, &key)?;
        Ok(Self {
            expiry: chain.check_chain(role)?,
            chain,
            key,
            files,
        })
    }

    /// Checks every library's requirements for a node's certificate, whichever CA it trusts.
    pub(super) fn check_for_libraries(&self) -> Result<(), String> {
        let leaf = self.chain.leaf();
        let problem = if !leaf.has_hosts {
            "it names no host, because clients ignore the common name; issue one with `openssl req -addext \
             subjectAltName=DNS:HOST` (and `-copy_extensions copy` for `openssl x509 -req`)"
        } else if !leaf.may_serve {
            "its extendedKeyUsage lacks serverAuth; issue one for a server"
        } else if leaf.is_ca && !leaf.is_root() {
            "it is an intermediate CA's; issue one with `openssl req -addext basicConstraints=critical,CA:FALSE`"
        } else {
            return Ok(());
        };
        Err(format!("{self}: {problem}"))
    }
}

impl IdentityFiles {
    pub(super) fn unless_piped(&self) -> Option<&Self> {
        Some(self).filter(|it| !files::is_pipe(&it.certificate) && !files::is_pipe(&it.key))
    }

    /// Checks that the key is supported, and belongs to the first certificate.
    fn check_pair(&self, chain: &CertificateFile, key: &PrivateKeyDer<'_>) -> Result<(), String> {
        let loaded = provider().key_provider.load_private_key(key.clone_key());
        let Some(public_key) = loaded.ok().and_then(|key| Some(key.public_key()?.to_vec())) else {
            return Err(format!(
                "key file {}: the key is damaged, or of an unsupported kind such as P-521; use ECDSA with P-256 or \
                 P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits, as `openssl genpkey` writes them by default",
                self.key.display()
            ));
        };
        let mut certificates = chain.certificates.iter();
        match certificates.position(|certificate| certificate.public_key == public_key) {
            Some(0) => Ok(()),
            Some(index) => Err(format!(
                "{self}: the key's certificate is number {} in the file; put it first, before its issuers",
                index + 1
            )),
            None => Err(format!(
                "{self}: the key does not match the certificate; use the key for which it was issued"
            )),
        }
    }
}

impl fmt::Display for IdentityFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (certificate, key) = (self.certificate.display(), self.key.display());
        write!(f, "certificate {certificate} with key {key}")
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}
