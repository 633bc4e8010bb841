//! Self-signed TLS certificates.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::issued::from_now;
use crate::secs;

/// The files of a certificate and its private key, which are removed on drop. The certificate is
/// self-signed, unless it comes from [`Issued`](crate::Issued).
pub struct Certificate {
    /// The PEM certificate, which also serves as the CA file.
    pub file: PathBuf,
    /// The PEM private key.
    pub key_file: PathBuf,
    _dir: TempDir,
}

impl Certificate {
    /// Generates a certificate for 127.0.0.1.
    pub fn loopback() -> Self {
        Self::new("127.0.0.1")
    }

    /// Generates a certificate for comma-separated host names or IP addresses.
    pub fn new(names: &str) -> Self {
        Self::valid_during(names, -86_400..365 * 86_400)
    }

    /// Like [`Certificate::new`], with a validity period in seconds from now.
    pub fn valid_during(names: &str, valid_s: Range<i64>) -> Self {
        let mut params =
            rcgen::CertificateParams::new(Vec::from_iter(names.split(',').map(String::from)))
                .expect("valid names");
        params.not_before = from_now(valid_s.start).into();
        params.not_after = from_now(valid_s.end).into();
        let key = rcgen::KeyPair::generate().expect("generate key");
        let certificate = params.self_signed(&key).expect("sign");
        Self::from_pem(&certificate.pem(), &key.serialize_pem())
    }

    pub(crate) fn from_pem(chain: &str, key: &str) -> Self {
        let dir = crate::process::temp_dir();
        let (file, key_file) = (dir.path().join("node.pem"), dir.path().join("node.key"));
        fs::write(&file, chain).expect("write certificate");
        fs::write(&key_file, key).expect("write key");
        fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("chmod");
        Self {
            file,
            key_file,
            _dir: dir,
        }
    }

    /// Overwrites this certificate's files with those of `other`.
    pub fn replace_with(&self, other: &Self) {
        fs::copy(&other.file, &self.file).expect("copy certificate");
        fs::copy(&other.key_file, &self.key_file).expect("copy key");
    }

    /// Installs certificates that expire within seconds, each lasting longer, until one `is_loaded`.
    pub fn expire_in_use(&self, is_loaded: impl Fn() -> bool) {
        let mut lifetimes_s = 2..;
        crate::wait_until("a short-lived certificate is loaded", || {
            let lifetime_s = lifetimes_s.next().expect("endless");
            self.replace_with(&Self::valid_during("127.0.0.1", -60..lifetime_s));
            std::thread::sleep(secs(lifetime_s.unsigned_abs()));
            is_loaded()
        });
    }

    /// The config section that enables TLS on the client port.
    pub fn client_section(&self) -> String {
        self.section("tls")
    }

    /// The config section that enables TLS between nodes that share this certificate.
    pub fn peer_section(&self, mutual: bool) -> String {
        self.section("peers.tls")
            + &format!("authority_file = {:?}\nmutual = {mutual}\n", self.file)
    }

    fn section(&self, name: &str) -> String {
        format!(
            "\n[{name}]\ncertificate_file = {:?}\nkey_file = {:?}\n",
            self.file, self.key_file
        )
    }
}
