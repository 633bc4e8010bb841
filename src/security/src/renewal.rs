//! Notices renewed certificates, because cert-manager and certbot send no signal.
//!
//! It polls the contents of the files. Unlike inotify or modification times, that also works when a
//! symbolic link on the path is swapped, and on network file systems.

use std::sync::LazyLock;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use ticketing_console::overrides::overridable;

/// How often the config, token and certificate files are read again.
pub static FILE_CHECK_INTERVAL: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(overridable("file_check_interval_ms", 2_000)));

/// TLS settings that were loaded from files.
pub trait Renewable: Sized {
    /// Loads the same files again. `None` if one of them is a pipe, which cannot be read twice.
    fn reread(&self) -> Option<Result<Self, String>>;

    /// Every loaded certificate. A new key comes with a new certificate.
    fn certificates(&self) -> Vec<CertificateDer<'static>>;
}

/// Watches the files of one port.
#[derive(Default)]
pub struct Renewal {
    previous: Option<Result<Vec<CertificateDer<'static>>, String>>,
    is_logged: bool,
}

impl Renewal {
    /// Returns the settings that replace `in_use`, once they are valid and two polls in a row have
    /// found them. A chain or CA bundle can be valid while it is half written.
    pub fn poll<T: Renewable>(&mut self, port: &str, in_use: &T) -> Option<T> {
        let read = in_use.reread()?;
        let found = read.as_ref().map(T::certificates).map_err(String::clone);
        if self.previous.as_ref() != Some(&found) {
            (self.previous, self.is_logged) = (Some(found), false);
            return None;
        }
        match read {
            Ok(new) if new.certificates() != in_use.certificates() => {
                tracing::info!("loaded a renewed {port} certificate");
                return Some(new);
            }
            Err(error) if !std::mem::replace(&mut self.is_logged, true) => {
                tracing::warn!("keeping the loaded {port} certificate: {error}");
            }
            _ => {}
        }
        None
    }
}
