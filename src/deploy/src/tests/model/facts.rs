//! The facts that the probes would collect from a model host.

use std::collections::BTreeMap;

use super::{Fault, Host, Model, Span};
use crate::facts::{Facts, Machine, Process, Response};
use crate::goal::Target;
use crate::host::HostError;
use crate::layout::{CLIENT_CONFIG, RECORD, SHARED_ARCHIVE, Service};

/// The error of a command that has failed on a host.
pub(super) fn failure(message: &str) -> HostError {
    let message = message.to_owned();
    HostError::Failed { code: 1, message }
}

impl Model {
    /// The facts about the target's service on the host `name`, unless a fault hits the probe.
    pub(super) fn facts(&self, name: &str, target: Target) -> Result<Facts, HostError> {
        let host = &self.hosts[name];
        if !host.is_reachable || self.is_hit(Fault::Probe, target) {
            return Err(failure("connection timed out"));
        }
        let service = target.service();
        let mut files = host.signatures.clone();
        let config_dir = service.path("");
        files.retain(|path, _| {
            path.starts_with(&config_dir) || *path == service.unit_path() || path == SHARED_ARCHIVE
        });
        let mut facts = Facts {
            machine: self.machine(name),
            has_user: host.users.contains(service.name),
            is_enabled: host.enabled.contains(service.name),
            is_active: host.running.contains_key(service.name),
            process: host.process(service).map(|running| Process {
                version: Some(running.version.clone()),
                args: running.args.clone(),
                response: self.response(host, target),
            }),
            versions: host.versions.clone(),
            links: host.links.clone(),
            files,
            unit_args: host.unit_words(service),
            ..Facts::default()
        };
        if service == Service::GATEWAY {
            facts.client_config = host.optional_text(CLIENT_CONFIG);
        } else {
            facts.config = host.config.clone();
            facts.started = host.started.clone();
            facts.record = host
                .optional_text(RECORD)
                .map(|json| serde_json::from_str(&json).unwrap());
            facts.data = host.data.clone();
        }
        Ok(facts)
    }

    fn machine(&self, name: &str) -> Machine {
        let host = &self.hosts[name];
        let mut formats = BTreeMap::new();
        for version in &host.versions {
            if let Some(reported) = self.formats_of(version) {
                formats.insert(version.clone(), reported);
            }
        }
        Machine {
            id: name.to_owned(),
            formats,
            ..host.machine.clone()
        }
    }

    /// The response of the target's running process, unless a fault hits the query.
    fn response(&self, host: &Host, target: Target) -> Result<Response, HostError> {
        if self.is_hit(Fault::Query, target) {
            return Err(failure("the check crashed"));
        }
        if target.is_gateway() {
            return Ok(match self.is_gateway_ready(host) {
                true => Response::GatewayReady,
                false => Response::GatewayNotReady("HTTP 503".to_owned()),
            });
        }
        match host.node_id() {
            Some(id) if !host.is_frozen => Ok(Response::Node(self.raft.report(id, self.now))),
            _ => Err(failure("timed out")),
        }
    }

    /// Whether the run has a fault of this kind for the target, in the current observation or lasting from an earlier.
    fn is_hit(&self, kind: fn(usize, Target, Span) -> Fault, target: Target) -> bool {
        let mut so_far = 0..=self.observations;
        self.faults
            .contains(&kind(self.observations, target, Span::Once))
            || so_far.any(|since| self.faults.contains(&kind(since, target, Span::Lasting)))
    }
}
