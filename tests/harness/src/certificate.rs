//! Self-signed TLS certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

/// A self-signed certificate and its private key. The files are removed on drop.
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

    /// Generates a certificate for a host name or IP address.
    pub fn new(name: &str) -> Self {
        let dir = crate::process::temp_dir();
        let (file, key_file) = (dir.path().join("node.pem"), dir.path().join("node.key"));
        let generated =
            rcgen::generate_simple_self_signed([name.to_owned()]).expect("generate certificate");
        fs::write(&file, generated.cert.pem()).expect("write certificate");
        fs::write(&key_file, generated.signing_key.serialize_pem()).expect("write key");
        fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("chmod");
        Self {
            file,
            key_file,
            _dir: dir,
        }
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
