//! Changes to the model's state directory, by a run's steps or by the operator.

use serde_json::{Value, json};
use ticketing_raftlog::NodeId;

use super::Model;
use crate::inventory::Inventory;
use crate::state::Files;
use crate::step::Edit;

impl Model {
    /// Has the effect of a step on the state directory.
    pub(super) fn edit(&mut self, inventory: &Inventory, edit: &Edit) {
        match edit {
            Edit::CreateCluster => self.create_cluster(inventory),
            Edit::AddNode { slot, .. } => self.add_node(*slot),
            Edit::Certify { dir, hosts } => {
                // A model certificate is the list of its hosts.
                let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string)).join(",");
                let name = if dir.starts_with("gateway") {
                    "gateway.pem"
                } else {
                    "node.pem"
                };
                self.save(format!("{dir}/{name}"), hosts.clone());
                self.save(format!("{dir}/certified-hosts"), hosts);
            }
            Edit::AddCredential { name, prefixes } => self.add_credential(name, prefixes),
            Edit::CreateToken { path } => {
                let token = self.new_id();
                self.save(path.clone(), token);
            }
            Edit::Save { path, bytes } => self.save(path.clone(), bytes.clone()),
            Edit::Delete { path } => {
                self.state.remove(path).expect("the file exists");
            }
        }
    }

    fn save(&mut self, path: String, bytes: impl Into<Vec<u8>>) {
        self.state.insert(path, bytes.into());
    }

    /// Like `ticketing cluster init`.
    fn create_cluster(&mut self, inventory: &Inventory) {
        let node_ids = Vec::from_iter(inventory.nodes.iter().map(|_| self.new_id()));
        let cluster_id = self.new_id();
        let client_token = self.new_id();
        let file = json!({
            "cluster_id": cluster_id, "identity_fingerprint": cluster_id, "node_ids": node_ids, "added": []
        });
        self.save("cluster.json".to_owned(), file.to_string());
        if inventory.uses_cluster_ca() {
            self.save("ca.pem".to_owned(), "");
        }
        for slot in 0..node_ids.len() {
            self.save(format!("slot-{slot}/data"), "");
            self.save(format!("slot-{slot}/client.token"), client_token.clone());
        }
        self.raft.voters = node_ids.iter().filter_map(|id| NodeId::parse(id)).collect();
    }

    /// Like `ticketing cluster add-node`.
    fn add_node(&mut self, slot: usize) {
        let node_id = self.new_id();
        let mut file: Value = serde_json::from_slice(&self.state["cluster.json"]).unwrap();
        let added = file["added"].as_array_mut().unwrap();
        added.push(json!({"slot": slot, "node_id": node_id}));
        self.save("cluster.json".to_owned(), file.to_string());
        self.save(format!("slot-{slot}-{node_id:.8}/data"), "");
    }

    /// Like `ticketing credential add`.
    pub fn add_credential(&mut self, name: &str, prefixes: &[String]) {
        let token = self.new_id();
        let entry =
            format!("[{name}]\ntoken_file = 'credential-{name}.token'\nprefixes = {prefixes:?}\n");
        for node in self.parsed_state().nodes {
            self.save(
                node.path(&format!("credential-{name}.token")),
                token.clone(),
            );
            let list = self.state.entry(node.path("credentials.toml")).or_default();
            list.extend(entry.bytes());
        }
        self.save(format!("client-{name}/client.token"), token);
    }

    /// Deletes the credential's client directory and its token files.
    pub fn remove_credential(&mut self, name: &str) {
        self.state
            .retain(|path, _| !path.starts_with(&format!("client-{name}/")));
        self.state
            .retain(|path, _| !path.contains(&format!("credential-{name}.")));
    }

    /// Starts to rotate the token in `DIR/NAME.token` for each of these directories.
    pub fn rotate(&mut self, dirs: &[&str], name: &str) {
        let new = self.new_id();
        for dir in dirs {
            let path = format!("{dir}/{name}.token");
            self.save(
                format!("{dir}/{name}-previous.token"),
                self.state[&path].clone(),
            );
            self.save(path, new.clone());
        }
    }

    pub fn delete_previous_tokens(&mut self) {
        self.state
            .retain(|path, _| !path.ends_with("-previous.token"));
    }

    /// Like `cp -r` of the state directory over an `old` copy.
    pub fn copy_over(&mut self, old: &Files) {
        let mut merged = old.clone();
        merged.append(&mut self.state);
        self.state = merged;
    }
}
