//! A thread that checks whether the config, token and certificate files would allow a restart.

use std::sync::Arc;
use std::time::Duration;

use ticketing_core::fatal::Fatal;
use ticketing_core::metrics::health::Problem;

use super::exit::exit;
use crate::admin::NodeView;
use crate::config::Config;

/// How often a node checks that its config, token and certificate files are still valid.
const CONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Does nothing if the config came from flags or from a pipe, which cannot be read again.
pub(super) fn start(config: &Config, view: Arc<NodeView>) {
    let Some(path) = config.source.clone().filter(|path| path.is_file()) else {
        return;
    };
    let run = move || {
        let (mut previous, mut logged) = (None, None);
        loop {
            std::thread::sleep(CONFIG_CHECK_INTERVAL);
            let error = Config::from_file(&path).err().map(|it| it.to_string());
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
