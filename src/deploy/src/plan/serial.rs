//! Keeps an old copy of the state directory from undoing a deployment.
//!
//! Each run that changes the hosts' files first adds a serial to the state directory, and then records it on a majority
//! of the nodes' hosts. Each later run reads the records of a majority, so it sees that serial. A directory that lacks
//! a host's serial has missed a deployment. Terraform guards its state in the same way.
//!
//! A current directory that was copied over an old one has every serial, but also the token files that were deleted in
//! between. So the directory lists the revoked tokens too.

use std::collections::{BTreeMap, BTreeSet};

use super::{Host, Planner, refuse_if_any};
use crate::facts::{Facts, Record};
use crate::goal::Target;
use crate::layout::{self, HostFile, RECORD};
use crate::state::{REVOKED_FILE, SERIALS_FILE, is_token};
use crate::step::Change;
use crate::{Result, bug};

/// The ID of an entry by which the operator has given up all deployments up to its serial.
const RESTORED: &str = "restored";

impl<'a> Planner<'a> {
    /// Refuses a state directory that is older than the hosts' or has diverged, unless it is restored.
    pub(super) fn check_serial(&mut self) -> Result {
        let Self { goal, state, .. } = *self;
        let Some(missed @ Record { serial, id, .. }) = self.missed() else {
            return Ok(());
        };
        let consequences = Vec::from_iter(self.consequences(missed)).join("\n  ");
        if goal.restore == Some(*serial) {
            if self.progress.done.is_empty() {
                self.warn(format!("warning: the restore will:\n  {consequences}"));
            }
            // The backup may still have the data of a node that has run since.
            for node in &state.nodes {
                // A replacement logs in there, so a host's record cannot move a node to an unlisted host.
                if let Some(login) = missed.placements.get(&node.dir)
                    && state.files_in(&node.dir).next().is_some()
                    && (!state.is_placed(&node.dir)
                        || (goal.inventory.nodes.iter()).any(|line| line.login == *login))
                {
                    self.save(node.path("placed"), format!("{login}\n"));
                }
            }
            // This is noted only with the first change, so that a refused run permits no later one.
            self.restored = goal.restore;
            return Ok(());
        }
        let own = state.serials().last().map_or(0, |(own, _)| own);
        let relation = match own < *serial {
            true => "is older than",
            false => "has diverged from",
        };
        let (dir, deploy) = (goal.inventory.state_dir.display(), goal.make("deploy"));
        let message = format!(
            "the state directory {dir} {relation} the one that was last deployed: it has serial \
             {own}, and the hosts have serial {serial} from {id}. Deploying it would:\n  \
             {consequences}\nUse a current copy, and make your changes there. Only if that is \
             lost, restore this one with {deploy} RESTORE={serial}"
        );
        if !goal.is_status() {
            return Err(message);
        }
        self.warn(format!("warning: {message}"));
        Ok(())
    }

    /// Refuses a state directory that has a token which an earlier deployment revoked.
    pub(super) fn check_revoked(&self) -> Result {
        let (revoked, mut paths) = (self.state.text(REVOKED_FILE), self.valid_tokens());
        paths.retain(|_, sum| lists(revoked, sum) && !bug::IgnoresRevocation.injected());
        let dir = self.goal.inventory.state_dir.display();
        let problem = |(path, sum)| format!("{dir}/{path} has a revoked token ({sum:.12})");
        let mut problems = Vec::from_iter(paths.iter().map(problem));
        problems.extend(problems.first().map(|_| {
            format!(
                "such files are left when a state directory is copied over an older one; delete or \
                 replace them. To accept a token again, delete its line from {dir}/{REVOKED_FILE}"
            )
        }));
        refuse_if_any(problems)
    }

    /// The checksums of the tokens that the nodes and the gateways should accept, by their paths.
    fn valid_tokens(&self) -> BTreeMap<&'a str, String> {
        let Self { goal, state, .. } = *self;
        let is_valid = |path: &str| match path.split_once('/') {
            Some((dir, name)) if dir.starts_with("client-") => name.starts_with("bearer"),
            Some((dir, _)) => (state.slots.iter())
                .any(|node| node.dir == dir && Some(node.slot) != goal.replaced_slot()),
            None => false,
        };
        let tokens = state.files.iter().chain(&state.derived);
        let tokens = tokens.filter(|(path, _)| is_token(path) && is_valid(path));
        BTreeMap::from_iter(tokens.map(|(path, bytes)| (&**path, layout::sha256(bytes))))
    }

    /// Lists the tokens that some host has, but the state directory no longer does.
    fn record_revoked(&mut self) {
        let (valid, old) = (self.valid_tokens(), self.state.text(REVOKED_FILE));
        let mut lines = String::from_iter(old.lines().map(|line| format!("{line}\n")));
        for (path, sum) in self.hosts.values().flatten().flat_map(Facts::tokens) {
            if layout::is_sha256(sum) && valid.values().all(|own| own != sum) && !lists(&lines, sum)
            {
                lines += &format!("{sum} {path}\n");
            }
        }
        if !lines.is_empty() {
            self.save(REVOKED_FILE.into(), lines);
        }
    }

    /// Updates the hosts' records. Call it with `has_changes` before any step changes a host's files.
    pub(super) fn record(&mut self, has_changes: bool) {
        if self.has_recorded {
            return;
        }
        self.has_recorded = has_changes;
        if has_changes {
            self.record_revoked();
        }
        let Self { goal, state, .. } = *self;
        let last = state.serials().last();
        let (serial, id) = last.unwrap_or_default();
        let dirs = state.nodes.iter().map(|node| &node.dir);
        let placed = dirs.filter_map(|dir| Some((dir.clone(), state.placement(dir)?)));
        let tokens = String::from_iter(BTreeSet::from_iter(self.valid_tokens().into_values()));
        let mut record = Record {
            cluster_id: state.slots[0].origin.cluster_id.to_string(),
            serial,
            id: id.to_owned(),
            tokens: layout::sha256(tokens.as_bytes()),
            placements: placed.collect(),
        };
        let is_outdated = (self.records()).any(|found| found.serial == serial && *found != record);
        let is_first = last.is_none() || self.restored.is_some();
        if is_first || is_outdated || (has_changes && id != goal.run_id) {
            let latest = self.records().map(|own| own.serial).fold(serial, u64::max);
            (record.serial, record.id) = (latest + 1, goal.run_id.clone());
            let mut lines = state.text(SERIALS_FILE).to_owned();
            lines.extend(self.restored.map(|serial| format!("{serial} {RESTORED}\n")));
            lines += &format!("{} {}\n", record.serial, record.id);
            self.save(SERIALS_FILE.into(), lines);
        }
        let new_node = (goal.replaced_slot()).and_then(|slot| self.host(Target::Node(slot)));
        for host in self.nodes().into_iter().chain(new_node) {
            if host.record.as_ref() != Some(&record) {
                let json = serde_json::to_vec_pretty(&record).expect("all keys are strings");
                self.change(host, [Change::Write(HostFile::public(RECORD, json))]);
            }
        }
    }

    /// One line for each node or gateway that a revocation may not have reached.
    pub(super) fn outdated_hosts(&self) -> Vec<String> {
        let latest = self.records().map(|record| record.serial).max();
        let (valid, is_current) = (
            self.valid_tokens(),
            latest.is_some() && self.missed().is_none(),
        );
        let problem = |host: Host<'_>| {
            if let Target::Gateway(index) = host.target
                && let Some(reason) = self.revocation(&self.goal.inventory.gateways[index])
            {
                return Some(format!("{host}: {reason}"));
            }
            // A gateway presents its `client.token`, but accepts only its bearer tokens.
            let is_revoked = |(path, sum): (&str, &str)| {
                (!host.target.is_gateway() || path.contains("/bearer"))
                    && valid.values().all(|own| own != sum)
            };
            let service = host.target.service();
            let markers = [service.reload_marker(), service.restart_marker()];
            let is_outdated = host.record.iter().any(|own| Some(own.serial) < latest)
                || (is_current && host.tokens().any(is_revoked))
                || markers.iter().any(|path| host.files.contains_key(path));
            let problem = "has missed a deployment, and may accept revoked tokens; run make deploy";
            is_outdated.then(|| format!("{host} {problem}"))
        };
        self.active().into_iter().filter_map(problem).collect()
    }

    /// The latest deployment that a host has, and the state directory does not.
    fn missed(&self) -> Option<&'a Record> {
        let is_missed = |record: &&Record| {
            let knows = |(serial, id)| match id {
                RESTORED => serial >= record.serial,
                _ => serial == record.serial && id == record.id,
            };
            !self.state.serials().any(knows) && !bug::IgnoresSerial.injected()
        };
        self.records()
            .filter(is_missed)
            .max_by_key(|own| own.serial)
    }

    fn records(&self) -> impl Iterator<Item = &'a Record> + use<'a> {
        let own = self.state.cluster_id().map(|id| id.to_string());
        let all = self.hosts.values().flatten().flat_map(|host| &host.record);
        all.filter(move |record| Some(&record.cluster_id) == own.as_ref())
    }

    /// The changes that this state directory would make on the hosts that have the `missed` deployment.
    fn consequences(&self, missed: &Record) -> BTreeSet<String> {
        let (Self { goal, state, .. }, mut lines) = (self, BTreeSet::new());
        let label = |path: &str| match path.strip_prefix("/etc/ticketing/credential-") {
            Some(name) => format!("the credential {}", name.trim_end_matches(".token")),
            None => path.to_owned(),
        };
        for host in self.active() {
            let node = state
                .node_of(host.origin())
                .filter(|node| node.slot == host.index);
            let wanted = match node.filter(|_| host.record.as_ref() == Some(missed)) {
                Some(node) => layout::node_files(goal, &goal.inventory, state, node),
                None if host.client_config.is_some() => self.gateway_files(host),
                None => continue,
            };
            for HostFile { path, .. } in wanted.iter().filter(|file| !file.is_on(&host)) {
                lines.insert(match host.files.contains_key(path) {
                    true => format!("overwrite {}", label(path)),
                    false => format!("add or revive {}", label(path)),
                });
            }
            let revoked = layout::revoked_files(&host, &wanted);
            lines.extend(revoked.iter().map(|path| format!("remove {}", label(path))));
        }
        for (dir, at) in &missed.placements {
            if state.nodes.iter().all(|node| node.dir != *dir) {
                let outcome = "which gets no more updates until you replace it again";
                lines.insert(format!(
                    "forget the replacement node {dir} on {}, {outcome}",
                    at.host
                ));
            }
        }
        if lines.is_empty() {
            lines.insert("change no file on the hosts that could be compared".to_owned());
        }
        lines
    }
}

/// Whether a line of [`REVOKED_FILE`] has this checksum. The rest of a line is a host's word.
fn lists(revoked: &str, sum: &str) -> bool {
    revoked.lines().any(|line| line.starts_with(sum))
}
