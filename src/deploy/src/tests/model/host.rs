//! One model host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ticketing_raftlog::NodeId;

use super::BROKEN;
use crate::facts::{Config, Data, FileSystem, Machine, Signature};
use crate::layout::{CONFIG, HostFile, Service};
use crate::state::is_token;

#[derive(Clone, Default)]
pub struct Host {
    pub machine: Machine,
    pub is_reachable: bool,
    /// Whether its node runs, but neither replies nor reaches its peers.
    pub is_frozen: bool,
    pub files: BTreeMap<String, HostFile>,
    pub links: BTreeMap<String, String>,
    /// The intact binaries.
    pub versions: BTreeSet<String>,
    pub data: BTreeMap<String, Data>,
    pub users: BTreeSet<&'static str>,
    pub enabled: BTreeSet<&'static str>,
    /// The active services, by name.
    pub running: BTreeMap<&'static str, Running>,
    pub(super) config: Option<Config>,
    pub(super) started: Option<Config>,
    /// The signatures of `files`, which are slow to compute in a debug build.
    pub(super) signatures: BTreeMap<String, Signature>,
}

#[derive(Clone)]
pub struct Running {
    pub version: String,
    pub since: Duration,
    /// The tokens as of the last start or reload.
    pub tokens: BTreeMap<String, Vec<u8>>,
    pub(super) args: Vec<String>,
}

impl Host {
    /// An empty host that only just meets the requirements.
    pub(super) fn new() -> Self {
        let file_system = |free_mib: u64| FileSystem {
            name: "xfs".to_owned(),
            is_ext4_or_xfs: true,
            free_mib,
        };
        let machine = Machine {
            has_systemd: true,
            has_io_uring: true,
            open_files: 16_384,
            data_file_system: file_system(2048),
            binary_file_system: file_system(256),
            clock_skew_ms: -1000,
            command_path: "/usr/bin/ticketing".to_owned(),
            ..Machine::default()
        };
        Self {
            machine,
            is_reachable: true,
            ..Self::default()
        }
    }

    pub fn write(&mut self, file: HostFile) {
        if file.path == CONFIG {
            self.config = Some(Config::parse(&String::from_utf8_lossy(&file.bytes)));
        }
        self.signatures.insert(file.path.clone(), file.signature());
        self.files.insert(file.path.clone(), file);
    }

    pub fn remove(&mut self, path: &str) -> Option<HostFile> {
        self.signatures.remove(path);
        self.files.remove(path)
    }

    /// The contents of a file that must exist.
    pub fn text(&self, path: &str) -> String {
        String::from_utf8_lossy(&self.files[path].bytes).into_owned()
    }

    /// The contents of a file that may not exist.
    pub(super) fn optional_text(&self, path: &str) -> Option<String> {
        self.files.contains_key(path).then(|| self.text(path))
    }

    /// Corrupts an installed binary. A process that runs it goes on.
    pub fn damage_binary(&mut self, version: &str) {
        assert!(self.versions.remove(version));
        self.machine.damaged_versions.insert(version.to_owned());
    }

    /// The node that the service last started.
    pub fn node_id(&self) -> Option<NodeId> {
        Some(self.started.as_ref()?.origin?.node_id)
    }

    /// A service with a broken binary or without its data is active, but has no process.
    pub fn process(&self, service: Service) -> Option<&Running> {
        let running = self.running.get(service.name)?;
        let has_data = service == Service::GATEWAY || self.started_data() == Some(Data::Present);
        (running.version != BROKEN && has_data).then_some(running)
    }

    /// The state of the data directory of the node that the service last started.
    fn started_data(&self) -> Option<Data> {
        let dir = self.started.as_ref()?.data_dir.as_ref()?;
        self.data.get(dir).copied()
    }

    /// The contents of the service's token files on disk, by name.
    pub fn tokens(&self, service: Service) -> BTreeMap<String, Vec<u8>> {
        let dir = service.path("");
        let mut tokens = BTreeMap::new();
        for file in self.files.values().filter(|file| is_token(&file.path)) {
            if let Some(name) = file.path.strip_prefix(&dir) {
                tokens.insert(name.to_owned(), file.bytes.clone());
            }
        }
        tokens
    }

    /// The words of the service's unit file, which include its arguments.
    pub(super) fn unit_words(&self, service: Service) -> Vec<String> {
        let unit = self.optional_text(&service.unit_path()).unwrap_or_default();
        unit.split_whitespace().map(str::to_owned).collect()
    }

    /// Starts or restarts the service with its linked binary and its current files.
    pub fn start(&mut self, service: Service, since: Duration) {
        if service == Service::NODE {
            self.started = self.config.clone();
        }
        let running = Running {
            version: self.links[service.link].replace("versions/", ""),
            since,
            tokens: self.tokens(service),
            args: self.unit_words(service),
        };
        assert!(
            self.versions.contains(&running.version),
            "started a binary that is missing or damaged"
        );
        self.running.insert(service.name, running);
        self.remove(&service.reload_marker());
    }
}
