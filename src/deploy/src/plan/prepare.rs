//! Completes the state directory for the inventory. No step here changes a host.

use std::collections::BTreeSet;

use ticketing_core::address;
use ticketing_node::config::CredentialsFile;

use super::{Host, Planner};
use crate::gateway_credentials::{self, SECRET_FILE};
use crate::inventory::Gateway;
use crate::state::{Member, USED_FILE};
use crate::step::Edit;
use crate::{Result, bail, layout};

/// The name that the shipped proxy configs expect in every gateway's certificate.
const SERVER_NAME: &str = "gateway.internal";

impl Planner<'_> {
    /// Refuses a token that was changed for only some nodes, as in the directory of a replaced one.
    pub(super) fn check_same_tokens(&self, nodes: &[&Member]) -> Result {
        let first = self.state.tokens(nodes[0]);
        for other in nodes {
            let tokens = self.state.tokens(other);
            let mut names = first.keys().chain(tokens.keys());
            if let Some(name) = names.find(|&name| first.get(name) != tokens.get(name)) {
                bail!(
                    "{name} differs between {} and {} in the state directory; copy the right \
                     version to every current node's directory",
                    nodes[0].dir,
                    other.dir
                );
            }
        }
        Ok(())
    }

    /// Issues a node's certificate if that lacks a host. Until its restart, it needs the old ones too.
    pub(super) fn certify_node(&mut self, node: &Member, host: Host<'_>) {
        let mut addresses =
            Vec::from_iter(self.goal.listeners(host.target).iter().map(|own| own.1));
        if let Some(live) = host.live_config().filter(|_| host.runs(node)) {
            // The host must not be able to order a certificate for a name of its choice.
            let certified = self.certified_hosts(&node.dir);
            let old = live.client.iter().chain(&live.peer).chain(&live.admin);
            addresses.extend(old.filter(|at| certified.contains(&at.host)));
        }
        if self.goal.inventory.uses_cluster_ca() {
            self.certify(&node.dir, addresses.iter().map(|at| at.host.clone()));
        }
    }

    fn certified_hosts(&self, dir: &str) -> BTreeSet<address::Host> {
        let hosts = self.state.text(&format!("{dir}/certified-hosts")).trim();
        hosts.split(',').flat_map(str::parse).collect()
    }

    fn certify(&mut self, dir: &str, hosts: impl Iterator<Item = address::Host>) {
        let hosts = BTreeSet::from_iter(hosts.filter(|host| !host.is_wildcard()));
        let certified = self.certified_hosts(dir);
        let has = |name| self.state.has(&format!("{dir}/{name}.pem"));
        if !hosts.is_subset(&certified) || !(has("node") || has("gateway")) {
            self.edit(Edit::Certify(dir.to_owned(), Vec::from_iter(hosts)));
        }
    }

    /// Updates the addresses in `client` and each `client-NAME`, and their tokens from `node`.
    pub(super) fn update_clients(&mut self, node: &Member) -> Result {
        let Self { goal, state, .. } = *self;
        let dirs = (state.files.keys()).filter_map(|path| Some(path.split_once('/')?.0));
        let dirs = dirs.filter(|dir| dir.starts_with("client-"));
        for dir in BTreeSet::from_iter(dirs.chain(["client"])) {
            let token = node.path(&dir.replacen("client-", "credential-", 1)) + ".token";
            if let Some(token) = state.files.get(&token) {
                self.save(format!("{dir}/client.token"), &token[..]);
            }
            let path = format!("{dir}/client.toml");
            match layout::client_config(state.text(&path), &goal.inventory, state) {
                Some(config) => self.save(path, config),
                None => {
                    bail!("{path} in the state directory is not valid TOML; correct or delete it")
                }
            }
        }
        Ok(())
    }

    /// If clients need TLS but have no CA, which only the operator can supply, says how to add it.
    pub(super) fn missing_client_ca(&self) -> Option<String> {
        let mut lines = self.state.text("client/client.toml").lines();
        let (inventory, has_ca) = (
            &self.goal.inventory,
            lines.any(|line| line.starts_with("tls_ca")),
        );
        let dir = inventory.state_dir.display();
        let remedy = format!("add tls_ca = \"FILE\" to {dir}/client/client.toml");
        (inventory.settings.contains_key("tls") && !has_ca)
            .then(|| remedy + ", naming the CA certificate")
    }

    /// Nodes present other certificates as soon as they reload, so the clients must trust those first.
    pub(super) fn wrong_client_ca(&self, dir: &str) -> Option<String> {
        let (state, inventory) = (self.state, &self.goal.inventory);
        let config: toml::Table = state.text(&format!("{dir}/client.toml")).parse().ok()?;
        let path = format!("{dir}/{}", config.get("tls_ca")?.as_str()?);
        let (trusted, cluster_ca) = (state.text(&path), state.text("ca.pem"));
        // During a rotation, the cluster has two CAs.
        let mut cas = cluster_ca.trim().split_inclusive("END CERTIFICATE-----");
        let needed = match inventory.settings.contains_key("tls") {
            _ if trusted.is_empty() || cluster_ca.is_empty() => return None,
            true if trusted == cluster_ca => "your own CA",
            false if inventory.uses_cluster_ca() && !cas.any(|ca| trusted.contains(ca.trim())) => {
                "the cluster's ca.pem"
            }
            _ => return None,
        };
        Some(format!(
            "clients would reject the nodes' certificates, because {path} in the state directory lacks \
             {needed}; append that, and give the file to every client before you deploy these settings"
        ))
    }

    /// A gateway with a revoked credential can never be ready, and `prefix=` must not bring that back.
    pub(super) fn revocation(
        &self,
        Gateway {
            credential: name, ..
        }: &Gateway,
    ) -> Option<String> {
        let was_used = self.state.text(USED_FILE).lines().any(|used| used == name);
        let remedy = "delete its line, or issue new tokens with ticketing credential add";
        (was_used && !self.state.has(&format!("client-{name}/client.token")))
            .then(|| format!("its credential {name} was revoked; {remedy}"))
    }

    /// Creates the gateways' missing credentials, tokens and certificates.
    pub(super) fn prepare_gateways(&mut self) -> Result {
        let (state, inventory) = (self.state, &self.goal.inventory);
        // A gateway that was only deleted from the inventory keeps running, with a valid credential.
        for path in state.files.keys() {
            if let Some((dir, "placed")) = path.split_once('/')
                && let Some(host) = dir.strip_prefix("gateway-")
                && inventory.gateways.iter().all(|line| line.dir() != dir)
            {
                for other in self.gateways() {
                    let new = inventory.gateways[other.index].dir();
                    if other.process.is_some() && !state.is_placed(&new) {
                        bail!(
                            "{other}: the host already runs a gateway, and {host} is no longer \
                             listed. If that is the same host, rename {dir} to {new} in the state \
                             directory. Otherwise stop the running gateway first"
                        );
                    }
                }
                self.warn(format!(
                    "warning: the gateway on {host} is no longer in the inventory; there, run \
                     systemctl disable --now ticketing-gateway and delete /etc/ticketing-gateway; \
                     then delete {dir} in the state directory"
                ));
            }
        }
        let mut used = BTreeSet::from_iter(state.text(USED_FILE).lines());
        for line in &inventory.gateways {
            if let Some(remedy) = self.missing_client_ca() {
                bail!("the gateways need the CA; {remedy}");
            } else if self.revocation(line).is_none() {
                self.prepare_gateway(line)?;
                used.insert(&line.credential);
            }
            // Another gateway may have the same credential.
            if self.has_steps() {
                return Ok(());
            }
        }
        if !used.is_empty() {
            self.save(USED_FILE.to_owned(), Vec::from_iter(used).join("\n") + "\n");
            self.create_gateway_secret();
        }
        Ok(())
    }

    pub(super) fn create_gateway_secret(&mut self) {
        if gateway_credentials::secret(self.state).is_none() {
            self.edit(Edit::CreateToken(SECRET_FILE.to_owned()));
        }
    }

    fn prepare_gateway(&mut self, line: &Gateway) -> Result {
        let (state, inventory) = (self.state, &self.goal.inventory);
        let (name, host, dir) = (&line.credential, &line.login.host, line.dir());
        if !state.has(&format!("client-{name}/client.token")) {
            let mut alike = (inventory.gateways.iter()).filter(|other| other.credential == *name);
            let Some(creator) = alike.find(|other| !other.prefixes.is_empty()) else {
                bail!("gateway {host}: there is no credential {name}; add prefix= to create it");
            };
            self.edit(Edit::AddCredential(name.clone(), creator.prefixes.clone()));
            return Ok(());
        }
        let credentials = state.text(&state.slots[0].path("credentials.toml"));
        let CredentialsFile(mut all) = toml::from_str(credentials).unwrap_or_default();
        let found = all.remove(name).map(|own| own.prefixes).unwrap_or_default();
        let wanted = BTreeSet::from_iter(&line.prefixes);
        if !wanted.is_empty() && wanted != BTreeSet::from_iter(&found) {
            let wanted = line.prefixes.join(" ");
            bail!(
                "gateway {host}: the credential {name} has the prefixes {found:?}, not {wanted}; \
                 omit prefix=, or edit credentials.toml in every node's directory"
            );
        }
        let bearer = format!("client-{name}/bearer.token");
        if state.files.get(&bearer).is_none_or(Vec::is_empty) {
            self.edit(Edit::CreateToken(bearer));
        }
        // The operator's own certificate has no list of hosts.
        let has = |file| state.has(&format!("{dir}/{file}"));
        if inventory.is_cleartext || (has("gateway.pem") && !has("certified-hosts")) {
            return Ok(());
        } else if !inventory.uses_cluster_ca() {
            let files = "gateway.pem and gateway.key";
            bail!("gateway {host}: put its {files} in {dir} of the state directory");
        }
        let names = [SERVER_NAME, host].into_iter().flat_map(str::parse);
        let listeners = line.listeners().into_iter().map(|(_, at)| at.host.clone());
        self.certify(&dir, names.chain(listeners));
        Ok(())
    }
}
