//! Moves gateways from their application's token to a [gateway credential](crate::gateway_credentials) in an upgrade.
//!
//! An upgraded leader serves rooms only to a gateway credential, and a node of any release accepts one. So the nodes
//! get the credential first, then the gateways restart with it, and only then does a node restart.

use ticketing_core::auth::credentials::is_gateway_name;

use super::deploy::Install;
use super::{Host, Planner};
use crate::gateway_credentials::CREDENTIALS_FILE;
use crate::layout::{self, HostFile, Service};
use crate::state::is_token;
use crate::step::Change;
use crate::{Result, bail};

const TOKEN_FILE: &str = "client.token";

impl<'a> Planner<'a> {
    /// Completes the state directory for the switch, which must deploy no other change of the tokens.
    pub(super) fn prepare_gateway_switch(&mut self) -> Result {
        let gateways = self.unswitched_gateways();
        if gateways.is_empty() {
            return Ok(());
        }
        let installs = self.token_installs();
        let mut nodes = installs.iter().filter(|own| self.has_other_changes(own));
        let lacks_token = |gateway: &&Host<'_>| !self.has_application_token(**gateway);
        let outdated = nodes.next().map(|install| install.host);
        if let Some(host) = outdated.or(gateways.iter().find(lacks_token).copied()) {
            bail!(
                "the upgrade has to give the gateways a credential of their own, but {host} has other tokens \
                 than the state directory; first run {}",
                self.goal.make("deploy")
            );
        }
        self.create_gateway_secret();
        Ok(())
    }

    /// Writes the tokens. A gateway's restart marker then shows that it has yet to use its new one.
    pub(super) fn write_gateway_credentials(&mut self) -> Result {
        let gateways = self.unswitched_gateways();
        if gateways.is_empty() {
            return Ok(());
        }
        self.update(&self.token_installs(), None)?;
        self.record(true);
        let token_path = Service::GATEWAY.path(TOKEN_FILE);
        for gateway in gateways {
            let marker = HostFile::public(Service::GATEWAY.restart_marker(), "");
            let files = self.gateway_files(gateway).into_iter();
            let token = files.filter(|file| file.path == token_path);
            self.change(gateway, [Change::Write(marker)]);
            self.change(gateway, token.map(Change::Write));
        }
        self.observe();
        Ok(())
    }

    /// Whether a gateway has yet to restart with its new token, or has done so in this run.
    pub(super) fn is_switching_gateways(&self) -> bool {
        let is_switching =
            |gateway: Host<'_>| gateway.is_restart_due() || self.has_restarted(gateway);
        !self.unswitched_gateways().is_empty() || self.gateways().into_iter().any(is_switching)
    }

    /// The installed gateways whose token belongs to no gateway credential of the nodes.
    fn unswitched_gateways(&self) -> Vec<Host<'a>> {
        let (nodes, own_path) = (self.nodes(), Service::GATEWAY.path(TOKEN_FILE));
        let derived_path = Service::NODE.path("credential-gateway-");
        let is_derived = |sum: &str| {
            let mut tokens = nodes.iter().flat_map(|node| node.tokens());
            tokens.any(|(path, own)| path.starts_with(&derived_path) && own == sum)
        };
        let mut gateways = self.gateways();
        gateways.retain(|gateway| {
            let line = &self.goal.inventory.gateways[gateway.index];
            let token = gateway.tokens().find(|(path, _)| *path == own_path);
            !is_gateway_name(&line.credential)
                && self.revocation(line).is_none()
                && token.is_some_and(|(_, sum)| !is_derived(sum))
        });
        gateways
    }

    fn has_application_token(&self, gateway: Host<'_>) -> bool {
        let name = &self.goal.inventory.gateways[gateway.index].credential;
        let token = self.state.text(&format!("client-{name}/{TOKEN_FILE}"));
        let file = Service::GATEWAY.private_file((TOKEN_FILE, token.as_bytes()));
        file.is_on(&gateway)
    }

    /// The nodes with only their tokens and credentials, because an upgrade applies no new settings.
    fn token_installs(&self) -> Vec<Install<'a>> {
        let mut installs = self.installs(&self.goal.inventory);
        for install in &mut installs {
            install.files.retain(|file| is_token(&file.path));
        }
        installs
    }

    /// Whether the node's tokens differ from the state directory's in more than the derived credentials.
    fn has_other_changes(&self, install: &Install<'_>) -> bool {
        let Install { node, host, files } = install;
        let is_installed = |file: (&str, &[u8])| Service::NODE.private_file(file).is_on(host);
        let has_derived_list = (self.state.derived.get(&node.path(CREDENTIALS_FILE)))
            .is_some_and(|list| is_installed((CREDENTIALS_FILE, list)));
        let is_current = |file: (&str, &[u8])| {
            is_installed(file) || (file.0 == CREDENTIALS_FILE && has_derived_list)
        };
        !self.state.tokens(node).into_iter().all(is_current)
            || !layout::revoked_files(host, files).is_empty()
    }
}

impl Host<'_> {
    /// Whether its service has files that only a restart applies.
    pub(super) fn is_restart_due(self) -> bool {
        let marker = self.target.service().restart_marker();
        self.files.contains_key(&marker)
    }
}
