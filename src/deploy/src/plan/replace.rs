//! `make replace-node`: gives a slot to a new node, on the same or another host, without an outage.

use std::slice;

use super::{Host, Planner, refuse_if_any, require};
use crate::goal::{Replacement, Target};
use crate::inventory::Login;
use crate::layout::{self, PREVIOUS, Service};
use crate::state::Member;
use crate::step::{Admin, Change, Check, Edit, Step};
use crate::{Result, bail};

impl<'a> Planner<'a> {
    pub(super) fn replace(&mut self, replacement: &Replacement) -> Result {
        let (goal, state, slot) = (self.goal, self.state, replacement.slot);
        let host = (self.host(Target::Node(slot))).expect("an unreachable new host is refused");
        if self.progress.done.contains(&last_step(slot)) {
            self.advise_after_replacement(replacement);
            return Ok(());
        }
        let Some(version) = self.choose_binary(slot)? else {
            return Ok(());
        };
        self.check_single_nodes(host);
        if self.has_steps() {
            return Ok(());
        }
        refuse_if_any([self.unmet(&[host]), self.unsafe_edits()].concat())?;
        let others = Vec::from_iter(state.slots.iter().filter(|node| node.slot != slot));
        self.check_endpoints()?;
        self.check_revoked()?;
        self.check_same_tokens(&others)?;
        self.check_gateway_secrets(others[0])?;
        let Some(node) = self.new_node(host, replacement, others[0])? else {
            return Ok(());
        };
        self.prepare_node(node, host, others[0]);
        if self.has_steps() {
            return Ok(());
        }

        // The new node gets the state directory's secrets, so the others need any undeployed change.
        let is_member = state.slots[slot] == *node;
        let install = self.install(&goal.inventory, node, host);
        let installs = self.installs(match is_member {
            true => &goal.inventory,
            false => &replacement.before,
        });
        (installs.iter().chain([&install])).for_each(|own| self.check_install(own));
        if !is_member {
            self.await_majority(slot);
        }
        self.record_checksum(version);
        self.place(&install);
        self.observe();
        self.record(!is_member);
        self.update(&installs, None)?;
        self.make_way(node, host);
        self.update(slice::from_ref(&install), Some(version))?;
        self.start(slice::from_ref(&install), version);
        if !is_member {
            self.change_membership(node, host);
        }

        self.save(format!("slot-{slot}.now"), format!("{}\n", node.dir));
        if replacement.before.text != goal.inventory.text {
            self.once(Step::SaveInventory);
        }
        self.update_clients(others[0])?;
        if !is_member {
            // The running nodes know the new address. Their configs need it for a restart of them all.
            self.observe();
            self.update(&self.installs(&goal.inventory), None)?;
        }
        self.finish(host);
        self.step(last_step(slot));
        Ok(())
    }

    /// Returns a serving node's version, once it is on this machine. The others' may be broken.
    fn choose_binary(&mut self, slot: usize) -> Result<Option<&'a str>> {
        for step in &self.progress.done {
            if let Step::Check(_, Check::UseBinary(version, _)) = step {
                return Ok(Some(version));
            }
        }
        let mut refusal = None;
        for host in self.nodes() {
            let Some((version, verdicts)) = host.facts.running_version().zip(host.verdicts())
            else {
                continue;
            };
            let source = match self.named_version() {
                _ if !verdicts.has("serving", host.index) => continue,
                Some(named) if named != version => Err(format!(
                    "BINARY is {named}, but the nodes run {version}; name that binary, because \
                     only make upgrade changes it"
                )),
                _ => self.source(version),
            };
            match source {
                Ok(source) => {
                    self.check(host, Check::UseBinary(version.to_owned(), source));
                    return Ok(None);
                }
                Err(error) => refusal = Some(error),
            }
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        self.await_majority(slot);
        let problems = vec!["no other node is known to serve with an installed binary".into()];
        let conclusion = "there is no binary for the new node";
        self.gate(require(problems, self.goal.majority_timeout, conclusion));
        Ok(None)
    }

    /// Whether the new node already serves in its slot, and so counts toward the majority.
    pub(super) fn is_promoted(&self) -> bool {
        self.goal.replaced_slot().is_some_and(|slot| {
            let new = self.host(Target::Node(slot)).zip(self.state.pending(slot));
            self.progress.done.contains(&last_step(slot))
                || new.is_some_and(|(host, pending)| {
                    host.runs(pending.node)
                        && self.is_serving(host)
                        && self.voting_slot(host) == Some(slot)
                })
        })
    }

    fn await_majority(&mut self, slot: usize) {
        self.reach_leader();
        if !self.is_promoted() {
            let refusal = format!("no majority would be left without slot {slot}");
            self.gate(self.can_spare(slot, &refusal));
        }
    }

    /// Returns the new node, or else plans its creation from the directory of `model`.
    fn new_node(
        &mut self,
        host: Host<'_>,
        of: &Replacement,
        model: &Member,
    ) -> Result<Option<&'a Member>> {
        let (state, slot, login) = (self.state, of.slot, self.goal.login(host.target));
        let path = format!("slot-{slot}.next");
        let pending = state.pending(slot).filter(|own| own.host == login.host);
        let is_creation = |step: &Step| matches!(step, Step::Edit(Edit::AddNode(..)));
        let created = (state.nodes.last()).filter(|_| self.progress.done.iter().any(is_creation));
        let is_elsewhere = |dir| state.placement(dir).is_some_and(|at| !at.is_at(login));
        match (created, pending.map(|pending| pending.node)) {
            (Some(node), pending) if pending != Some(node) => {
                let (host, old) = (&login.host, &of.old.login);
                let options = self.goal.inventory.nodes[slot].options.join(" ");
                self.save(path, format!("{} {host} {old}\n{options}\n", node.dir));
                return Ok(None);
            }
            (Some(node), _) => match self.loss(node) {
                Some(reason) => bail!("{host}: {reason}"),
                None => return Ok(Some(node)),
            },
            (None, Some(node)) if self.loss(node).is_some() || is_elsewhere(&node.dir) => {
                let finding = "the node from an earlier run is lost";
                self.warn(format!("{host}: {finding}; creating another"));
            }
            // Only the operator can tell whether a failing disk is repairable.
            (None, Some(node)) => {
                let id = node.origin.node_id;
                self.warn(format!(
                    "{host}: resuming with node {id} from an earlier run; to create a new node \
                     instead, remove {path} from the state directory first"
                ));
                return Ok(Some(node));
            }
            (None, None) => {}
        }
        self.await_majority(slot);
        // `make deploy` takes a deleted credentials file to mean that there are no credentials.
        let config = model.path("ticketing.toml");
        if state.has(&config) && !state.has(&model.path("credentials.toml")) {
            let lines = state.text(&config).split_inclusive('\n');
            let kept = lines.filter(|line| !line.starts_with("credentials_file"));
            self.save(config.clone(), String::from_iter(kept));
        }
        self.edit(Edit::AddNode(slot, config));
        Ok(None)
    }

    /// The tokens of `model` may have changed since an earlier run created the node.
    fn prepare_node(&mut self, node: &Member, host: Host<'_>, model: &Member) {
        let (own, wanted) = (self.state.tokens(node), self.state.tokens(model));
        for name in own.keys().filter(|&name| !wanted.contains_key(name)) {
            self.edit(Edit::Delete(node.path(name)));
        }
        for (name, bytes) in wanted {
            self.save(node.path(name), bytes);
        }
        self.certify_node(node, host);
        for other in self.nodes() {
            self.certify_node(&self.state.slots[other.index], other);
        }
    }

    /// Moves leadership off the old node, and stops any earlier node on the new one's host. A drained
    /// node stays drained, so this follows all checks that can refuse the replacement.
    fn make_way(&mut self, node: &Member, host: Host<'_>) {
        let is_old = |host: Host<'_>| host.live_origin() != Some(node.origin);
        self.observe();
        if let Some((leader, _)) = self.leader()
            && leader.index == node.slot
            && is_old(leader)
        {
            self.await_majority(node.slot);
            self.change(leader, [Change::Admin(Admin::Drain)]);
        }
        // A node without its data keeps restarting, and would start on the new node's partial files.
        if host.is_active && is_old(host) {
            self.gate(self.may_stop(host));
            self.change(host, [Change::Stop]);
        }
        self.observe();
    }

    fn change_membership(&mut self, node: &Member, host: Host<'a>) {
        let (slot, id) = (node.slot, node.origin.node_id);
        let promote = Change::Admin(Admin::Promote(id, slot));
        let is_done = |step: &Step| matches!(step, Step::Change(_, done) if *done == promote);
        if self.progress.done.iter().any(is_done) {
            return;
        }
        if self.verdicts(host.target).is_none() {
            let problems = self.problems(&[host.target]);
            let conclusion = "the new node did not start; see journalctl -u ticketing on its host";
            self.gate(require(problems, self.goal.healthy_timeout, conclusion));
        }
        self.await_majority(slot);
        let leader = self.leader();
        let peer = |node: &Member| leader?.1.peer(node.origin.node_id);
        // Any node relays the commands to the leader.
        let relay = self.nodes().into_iter().find(|&own| self.is_serving(own));
        let relay = relay.unwrap_or(host);
        // The number of learners is limited.
        for other in &self.state.nodes {
            if other != node
                && other.slot == slot
                && peer(other).is_some_and(|own| own.slot.is_none())
            {
                let (abandoned, placed) = (other.origin.node_id, self.state.placement(&other.dir));
                if let Some(Login { host, .. }) =
                    placed.filter(|at| !at.is_at(self.goal.login(host.target)))
                {
                    self.warn(format!(
                        "warning: {host} has an abandoned node with the cluster's secrets; erase it"
                    ));
                }
                self.change(relay, [Change::Admin(Admin::RemoveLearner(abandoned))]);
            }
        }
        if peer(node).is_none() {
            let address = self.goal.inventory.nodes[slot].peer.clone();
            self.change(relay, [Change::Admin(Admin::AddLearner(id, address))]);
            self.observe();
        }
        self.change(relay, [promote]);
    }

    /// The steps after the new node has its slot.
    fn finish(&mut self, host: Host<'_>) {
        // The host's own link may be left from another cluster.
        let previous = self.previous_version();
        match previous.and_then(|version| self.link_binary(host, PREVIOUS, version).ok()) {
            Some(changes) => self.change(host, changes),
            None if !host.links.contains_key(PREVIOUS) => {}
            None => self.change(host, [Change::Remove(PREVIOUS.to_owned())]),
        }
        self.reach_leader();
        self.gate(self.is_healthy(&[host]));
        if let Some(old) = self
            .old_host()
            .filter(|old| old.is_enabled || old.is_active)
        {
            self.change(old, [Change::Retire]);
        }
        for gateway in self.gateways() {
            if let Some(text) = &gateway.client_config
                && let Some(text) = layout::client_config(text, &self.goal.inventory, self.state)
            {
                let file = Service::GATEWAY.private_file(("client.toml", text.as_bytes()));
                self.change(
                    gateway,
                    (!file.is_on(&gateway)).then_some(Change::Write(file)),
                );
            }
        }
    }

    /// The old host, unless that now has the new node or some other.
    fn old_host(&self) -> Option<Host<'a>> {
        let (old, state) = (self.host(Target::OldNode)?, self.state);
        let (node, pending) = (state.node_of(old.origin())?, state.pending(old.index));
        let new = pending.map_or(&state.slots[old.index], |pending| pending.node);
        (node.slot == old.index && node != new).then_some(old)
    }

    fn advise_after_replacement(&mut self, Replacement { slot, old, .. }: &Replacement) {
        let (inventory, host) = (&self.goal.inventory, &old.login.host);
        let (new, dir) = (&inventory.nodes[*slot], inventory.state_dir.display());
        let outcome = match (self.old_host(), self.host(Target::OldNode)) {
            (Some(_), _) => {
                Some("the old node is stopped and disabled; its data directory can be removed")
            }
            (_, None) => Some("unreachable; if the old node comes back, it will exit with code 18"),
            _ => None,
        };
        outcome.inspect(|outcome| self.advise(format!("{host}: {outcome}")));
        let configs = format!("{dir}/client*/client.toml");
        self.advise(format!(
            "clients: each {configs} has the new list of addresses"
        ));
        let mut admin = new.admin.clone();
        if admin.host.is_wildcard() {
            admin.host = new.peer.host.clone();
        }
        if !old.login.is_at(&new.login) || old.admin != new.admin {
            self.advise(match admin.host.is_loopback() {
                true => {
                    format!("Prometheus: only its own host can scrape the new node, at {admin}")
                }
                false => format!("Prometheus: scrape {admin} instead of {host}"),
            });
        }
        self.advise_restart();
        for target in self.skipped.clone() {
            if let Target::Node(slot) = target {
                let remedy = "or run make deploy once its host is back";
                self.advise(format!("next, replace slot {slot}, {remedy}"));
            }
        }
    }
}

fn last_step(slot: usize) -> Step {
    Step::Edit(Edit::Delete(format!("slot-{slot}.next")))
}
