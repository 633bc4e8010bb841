//! Reloads tokens and certificates while the node runs.

use std::path::Path;
use std::sync::{Arc, Mutex};

use ticketing_core::auth::credentials::Credentials;
use ticketing_core::auth::shared::Shared;
use ticketing_core::auth::token::{AuthToken, AuthTokens};
use ticketing_core::peers::Profile;
use ticketing_raftlog::ClusterId;
use ticketing_security::renewal::Renewal;
use ticketing_security::tls::{Acceptor, PeerTls};

use crate::admin::SecretsStatus;
use crate::config::{AdminTokens, Config};

/// The settings that SIGHUP reloads.
#[derive(Clone, Debug)]
pub(super) struct Secrets {
    /// Keeps a renewal from undoing a concurrent reload. No executor takes it.
    updating: Arc<Mutex<()>>,
    pub(super) credentials: Shared<Credentials>,
    pub(super) client_tls: Option<Shared<Acceptor>>,
    pub(super) peer_tokens: Shared<AuthTokens>,
    pub(super) peer_tls: Option<Shared<PeerTls>>,
    pub(super) admin_tokens: Shared<AdminTokens>,
    pub(super) status: Shared<SecretsStatus>,
    pub(super) profile: Shared<Profile>,
    cluster_id: ClusterId,
}

impl Secrets {
    pub(super) fn of(config: &Config, cluster_id: ClusterId) -> Self {
        let cluster = config.cluster.as_ref();
        let none = || AuthTokens::one(AuthToken::none());
        Self {
            updating: Arc::default(),
            credentials: Shared::new(config.credentials.clone()),
            client_tls: config.tls.clone().map(Shared::new),
            peer_tokens: Shared::new(cluster.map_or_else(none, |c| c.peer_tokens.clone())),
            peer_tls: cluster.and_then(|c| c.peer_tls.clone()).map(Shared::new),
            admin_tokens: Shared::new(config.admin_tokens.clone()),
            status: Shared::new(status_of(config)),
            profile: Shared::new(config.profile(config, cluster_id)),
            cluster_id,
        }
    }

    /// Rereads the config file and, if all of it is valid, uses its secrets for new connections.
    pub(super) fn reload(&self, config: &Config) {
        let Some(source) = &config.source else {
            tracing::warn!("ignoring SIGHUP: the node was not started with a config file");
            return;
        };
        let _updating = self.updating.lock();
        let result = self.try_reload(source, config);
        self.status.set(SecretsStatus {
            reload_error: result.clone().err(),
            ..(*self.status.get()).clone()
        });
        match result {
            Ok(()) => {
                tracing::info!("reloaded tokens and certificates; other settings require a restart")
            }
            Err(error) => {
                tracing::error!("config reload failed; keeping the current config: {error}")
            }
        }
    }

    /// Loads renewed certificates. It ignores the config and the tokens, whose changes may be staged.
    pub(super) fn renew(&self, [client, peer]: &mut [Renewal; 2]) {
        let _updating = self.updating.lock();
        if let Some(tls) = &self.peer_tls
            && let Some(new) = peer.poll("peer", &*tls.get())
        {
            tls.set(new);
        }
        let peer_tls = self.peer_tls.as_ref().map(Shared::get);
        if let Some(tls) = &self.client_tls
            && !peer_tls
                .as_ref()
                .is_some_and(|it| it.holds_back(&tls.get()))
            && let Some(new) = client.poll("client", &*tls.get())
        {
            tls.set(new);
        }
        let client = self.client_tls.iter().map(|it| it.get().expiry());
        let certificates = client
            .chain(peer_tls.iter().flat_map(|it| it.expiries()))
            .collect();
        self.status.set(SecretsStatus {
            certificates,
            ..(*self.status.get()).clone()
        });
    }

    /// Whether the client port's certificate has expired, or its CA if that is known.
    pub(super) fn has_client_certificate_expired(&self) -> bool {
        let Some(client) = self.client_tls.as_ref().map(Shared::get) else {
            return false;
        };
        let peer = self
            .peer_tls
            .as_ref()
            .map(Shared::get)
            .filter(|it| it.shares_file_with(&client));
        client.expiry().has_passed()
            || peer.is_some_and(|it| it.expiries().iter().any(|it| it.has_passed()))
    }

    /// Logs a warning for each certificate in use that has expired or soon will.
    pub(super) fn warn_of_expiry(&self) {
        for warning in self
            .status
            .get()
            .certificates
            .iter()
            .filter_map(|it| it.warning())
        {
            tracing::warn!("{warning}");
        }
    }

    fn try_reload(&self, source: &Path, running: &Config) -> Result<(), String> {
        let new = Config::for_reload(source, running).map_err(|problems| problems.to_string())?;
        if new.cluster.is_some() != running.cluster.is_some() {
            return Err("changing the mode requires a restart".to_owned());
        }
        let new = new.at_addresses_of(running).map_err(|problems| {
            format!("the new one is invalid for the addresses in use: {problems}")
        })?;
        if new.tls.is_some() != self.client_tls.is_some()
            || new.admin_tls != running.admin_tls
            || new.cluster.as_ref().is_some_and(|c| c.peer_tls.is_some()) != self.peer_tls.is_some()
        {
            return Err("enabling or disabling TLS requires a restart".to_owned());
        }
        if new.credentials.is_open() && !self.credentials.get().is_open() {
            return Err("disabling client authentication requires a restart".to_owned());
        }
        for warning in new.deleted_token_warnings() {
            tracing::warn!("{warning}");
        }
        let status = status_of(&new);
        self.profile.set(running.profile(&new, self.cluster_id));
        self.credentials
            .set(new.credentials.succeeding(&self.credentials.get()));
        self.admin_tokens.set(new.admin_tokens);
        if let (Some(shared), Some(tls)) = (&self.client_tls, new.tls) {
            shared.set(tls);
        }
        if let Some(cluster) = new.cluster {
            self.peer_tokens.set(cluster.peer_tokens);
            if let (Some(shared), Some(tls)) = (&self.peer_tls, cluster.peer_tls) {
                shared.set(tls);
            }
        }
        self.status.set(status);
        Ok(())
    }
}

fn status_of(config: &Config) -> SecretsStatus {
    SecretsStatus {
        certificates: config.certificates(),
        reload_error: None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const FILES: [&str; 3] = ["client.token", "admin.token", "peer.token"];

    pub fn write_tokens(dir: &Path, generation: &str) {
        for file in FILES {
            let path = dir.join(file);
            fs::write(&path, format!("{generation} {file} of 16 bytes")).expect("written");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("mode set");
        }
    }

    /// Writes a cluster config that includes the top-level settings in `lines`.
    pub fn write_config(dir: &Path, lines: &str, peer_listen: &str) -> std::path::PathBuf {
        let path = dir.join("ticketing.toml");
        let text = format!(
            "mode = \"cluster\"\nslot = 0\ndata_dir = \"data\"\nallow_cleartext = true\n{lines}\n\
             [peers]\nlisten = \"{peer_listen}\"\n\
             addresses = [\"10.0.0.1:6225\", \"10.0.0.2:6225\", \"10.0.0.3:6225\"]\ntoken_file = \"peer.token\"\n"
        );
        fs::write(&path, text).expect("written");
        path
    }

    fn tokens(secrets: &Secrets) -> [AuthToken; 3] {
        [
            secrets.credentials.get().0[0].tokens.current.clone(),
            secrets.admin_tokens.get().admin.clone(),
            secrets.peer_tokens.get().current.clone(),
        ]
    }

    #[test]
    fn deleting_the_last_admin_token_revokes_it() {
        let dir = tempfile::tempdir().expect("temp dir");
        write_tokens(dir.path(), "old");
        let lines = "listen = '127.0.0.1:5225'\nclient_token_file = 'client.token'\n\
                     admin = '10.0.0.1:7225'\nadmin_token_file = 'admin.token'";
        let path = write_config(dir.path(), lines, "10.0.0.1:6225");
        let config = Config::from_file(&path).expect("valid config");
        let secrets = Secrets::of(&config, ClusterId([1; 16]));
        fs::remove_file(dir.path().join("admin.token")).expect("deleted");
        assert_eq!(secrets.try_reload(&path, &config), Ok(()));
        assert!(secrets.admin_tokens.get().admin.is_none());
    }

    #[test]
    fn reload_cannot_open_a_loopback_address_to_everyone() {
        const LISTEN: &str = "listen = '127.0.0.1:5225'";
        let dir = tempfile::tempdir().expect("temp dir");
        let write = |lines: &str| write_config(dir.path(), lines, "10.0.0.1:6225");
        write_tokens(dir.path(), "old");
        let path = write(&format!("{LISTEN}\nclient_token_file = 'client.token'"));
        let config = Config::from_file(&path).expect("valid config");
        let secrets = Secrets::of(&config, ClusterId([1; 16]));
        let error = secrets.try_reload(&write(LISTEN), &config).unwrap_err();
        assert!(error.contains("disabling client authentication"), "{error}");
    }

    #[test]
    fn reload_cannot_remove_the_token_of_a_public_address() {
        const CLIENT: &str = "client_token_file = \"client.token\"";
        const ADMIN: &str = "admin_token_file = \"admin.token\"";
        const PUBLIC: &str = "listen = \"0.0.0.0:5225\"\nadmin = \"0.0.0.0:7225\"";
        const PRIVATE: &str = "listen = \"127.0.0.1:5225\"\nadmin = \"127.0.0.1:7225\"";
        let dir = tempfile::tempdir().expect("temp dir");
        let dir = dir.path();
        write_tokens(dir, "old");
        let path = write_config(dir, &[PUBLIC, CLIENT, ADMIN].join("\n"), "10.0.0.1:6225");
        let config = Config::from_file(&path).expect("valid config");
        let secrets = Secrets::of(&config, ClusterId([1; 16]));
        let old = tokens(&secrets);
        write_tokens(dir, "new");
        for lines in [[PRIVATE, ADMIN].join("\n"), [PRIVATE, CLIENT].join("\n")] {
            // The new config drops the client or admin token, which is valid for its loopback
            // addresses. The reload must still fail, because the node keeps listening on public
            // addresses.
            let path = write_config(dir, &lines, "10.0.0.1:6225");
            assert!(Config::from_file(&path).is_ok());
            secrets.reload(&config);
            assert_eq!(tokens(&secrets), old, "{lines}");
        }
        fs::write(
            &path,
            format!("mode = \"single\"\ndata_dir = \"data\"\n{PRIVATE}\n{CLIENT}\n{ADMIN}\n"),
        )
        .expect("written");
        secrets.reload(&config);
        assert_eq!(
            tokens(&secrets),
            old,
            "a reload that changes the mode should be rejected"
        );
        // A reload does not rebind sockets, so it succeeds even if a new address is already in use.
        write_config(dir, &[PRIVATE, CLIENT, ADMIN].join("\n"), "10.0.0.1:5225");
        secrets.reload(&config);
        for (token, old) in tokens(&secrets).iter().zip(&old) {
            assert!(token != old && !token.is_none());
        }
    }
}
