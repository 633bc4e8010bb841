//! A thread that loads renewed certificates, and checks whether the config, token and certificate
//! files would allow a restart.

use std::sync::Arc;

use ticketing_core::fatal::Fatal;
use ticketing_core::metrics::health::Problem;
use ticketing_security::renewal::FILE_CHECK_INTERVAL;

use super::exit::exit;
use super::last_start::is_predecessor;
use super::secrets::Secrets;
use crate::admin::NodeView;
use crate::config::Config;

pub(super) fn start(config: &Config, secrets: Secrets, view: Arc<NodeView>) {
    // A config from flags or from a pipe cannot be read again.
    let path = config.source.clone().filter(|path| path.is_file());
    let run = move || {
        let (mut previous, mut logged) = (None, None);
        let mut renewals = Default::default();
        loop {
            std::thread::sleep(*FILE_CHECK_INTERVAL);
            secrets.renew(&mut renewals);
            let has_expired = secrets.has_client_certificate_expired();
            view.health().set(Problem::CertificateExpired, has_expired);
            let error = path
                .as_ref()
                .and_then(|path| match Config::from_file(path) {
                    Ok(config) => config.placement().err().or_else(|| {
                        is_predecessor(config.unused_data_dir.as_ref()?, &config.data_dir).err()
                    }),
                    Err(problems) => Some(problems.to_string()),
                });
            // Wait for a second failure, because a certificate and its key are replaced in two steps.
            let lasting = previous.and(error.clone());
            if let Some(error) = lasting.as_ref().filter(|_| lasting != logged) {
                tracing::error!("this node could not start again: {error}");
            }
            view.health().set(Problem::ConfigInvalid, lasting.is_some());
            (previous, logged) = (error, lasting);
        }
    };
    std::thread::Builder::new()
        .name("config".into())
        .spawn(run)
        .unwrap_or_else(|error| exit(Fatal::Executor, error));
}
