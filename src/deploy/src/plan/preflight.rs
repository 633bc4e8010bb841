//! Checks the hosts and the inventory's edits before anything changes.

use super::{Host, MAJORITY_DOWN, Planner, refuse_if_any};
use crate::facts::{Data, Machine};
use crate::goal::{Operation, Target};
use crate::state::Member;
use crate::step::Check;
use crate::{Result, bail, bug};

/// With default settings, the log, the snapshots and the disk reserve take up to about 900 MiB.
const DATA_MIN_MIB: u64 = 2048;
const BINARY_MIN_MIB: u64 = 256;
/// Each client connection takes one file descriptor.
const OPEN_FILES_MIN: u64 = 16_384;
const CLOCK_SKEW_MAX_MS: i64 = 1000;

impl Planner<'_> {
    /// Refuses hosts that are not where the nodes are. Every later message would blame the wrong thing.
    pub(super) fn check_identities(&mut self) -> Result {
        let (goal, state, mut problems) = (self.goal, self.state, Vec::new());
        let is_unstarted = self.nodes().iter().any(|host| host.record.is_some())
            && self.nodes().iter().all(|host| host.started.is_none());
        for node @ &Member { slot, .. } in &state.slots {
            let (target, name) = (Target::Node(slot), goal.name(Target::Node(slot)));
            let found = self.host(target).and_then(|host| host.origin());
            let known = state.node_of(found);
            let listed = known.filter(|own| state.slots.contains(own));
            // The state directory may not know of a voter, after an interrupted replacement or a restore.
            let voting = self.host(target).and_then(|host| self.voting_slot(host));
            if let Some(other) = (voting.or(listed.map(|own| own.slot))).filter(|&own| own != slot)
            {
                problems.push(format!(
                    "{name}: the host already has the node of slot {other}; list the hosts in slot \
                     order, one node per host"
                ));
                continue;
            } else if goal.replaced_slot() == Some(slot) {
                continue;
            }
            if let Some(pending) = state.pending(slot) {
                let (command, host) = (goal.make("replace-node"), pending.host);
                self.warn(format!(
                    "warning: the replacement of slot {slot} is unfinished; to resume it, run \
                     {command} SLOT={slot} HOST={host}"
                ));
            }
            // The host may have a new name. A restored backup may also lack the node that is there.
            let has_node = found.map(|found| found.cluster_id) == state.cluster_id()
                && known.is_none_or(|known| known == node);
            if let Some(placed) = state.placement(&node.dir)
                && !(has_node
                    || placed.is_at(goal.login(target))
                    || bug::IgnoresPlacement.injected())
            {
                let (host, port) = (placed.host, placed.port);
                let placed = format!("the slot's node was deployed to {host} (port {port})");
                problems.push(match &self.hosts[&target] {
                    Err(error) => format!("{name}: {error}\n{name}: {placed}; check the edit"),
                    Ok(_) if is_unstarted => format!(
                        "{name}: {placed}, and no listed host has started a node; restore the line. If \
                         the cluster never ran, you can instead start over: delete the state \
                         directory here and /etc/ticketing on each host"
                    ),
                    Ok(_) => format!(
                        "{name}: {placed}, and this host does not have it; an edit cannot move a \
                         node, so restore the line, and use make replace-node SLOT={slot} HOST=..."
                    ),
                });
            }
        }
        for hosts in [self.nodes(), self.gateways()] {
            for (index, host) in hosts.iter().enumerate() {
                let same = hosts[..index]
                    .iter()
                    .find(|own| own.machine.id == host.machine.id);
                problems.extend(same.map(|same| format!("{host} and {same} are on the same host")));
            }
        }
        refuse_if_any(problems)
    }

    /// Skips the installed targets that are unreachable or lost, if a majority of the nodes remains.
    pub(super) fn skip_failed_hosts(&mut self) -> Result {
        let Self { goal, state, .. } = *self;
        if goal.is_status() {
            return Ok(());
        }
        let installs = matches!(goal.operation, Operation::Deploy(_));
        let (mut problems, mut skipped) = (Vec::new(), Vec::new());
        for (&target, facts) in self.hosts {
            let (name, host) = (goal.name(target), self.host(target));
            // Whether the run must install it, and why it can never run again.
            let (is_new, loss) = match target {
                Target::OldNode => continue,
                Target::Node(slot) if Some(slot) == goal.replaced_slot() => (true, None),
                Target::Node(slot) => match state.slots.get(slot) {
                    Some(node) if state.is_placed(&node.dir) => (false, self.loss(node)),
                    _ => (installs, None),
                },
                Target::Gateway(index) => {
                    let line = &goal.inventory.gateways[index];
                    (
                        installs && !state.is_placed(&line.dir()),
                        self.revocation(line),
                    )
                }
            };
            let reason = match (loss, facts) {
                (Some(reason), _) => reason,
                (_, Err(error)) if is_new => {
                    problems.push(format!("{name}: {error}"));
                    continue;
                }
                (_, Err(error)) => error.clone(),
                _ if installs || is_new || host.is_some_and(|host| self.is_installed(host)) => {
                    continue;
                }
                _ => "it is not installed; run make deploy".to_owned(),
            };
            self.warn(format!("{name} is skipped: {reason}"));
            self.skipped.insert(target);
            skipped.push(name.split(" (").take(1).collect::<String>());
        }
        refuse_if_any(problems)?;
        // Two majorities share a host, whose lock and serial then keep two operators apart.
        if 2 * (self.nodes().len() + usize::from(self.is_promoted())) <= goal.inventory.nodes.len()
        {
            let remedy = format!("If most are lost, see {MAJORITY_DOWN}");
            match goal.replaced_slot() {
                Some(slot) => bail!(
                    "no majority would be left without slot {slot}; repair or replace the nodes \
                     above first. {remedy}"
                ),
                None => bail!("a majority of the nodes must be reachable and intact. {remedy}"),
            }
        }
        let is_repair = matches!(goal.operation, Operation::Rollback | Operation::Replace(_));
        if !skipped.is_empty() && !is_repair {
            let skipped = skipped.join(", ").replace(", slot ", " ");
            self.plan.incomplete = Some(format!(
                "incomplete: skipped {skipped}, which keeps its files and tokens. Once the host is \
                 back, rerun the command. If it is lost, use make replace-node for a node, or delete \
                 the line of a gateway"
            ));
        }
        Ok(())
    }

    fn is_installed(&self, host: Host<'_>) -> bool {
        let is_own = self.owns_gateway(host) == Some(true) || self.has_slots_data(host);
        is_own && host.version().is_some()
    }

    pub(super) fn has_slots_data(&self, host: Host<'_>) -> bool {
        (self.state.slots.get(host.index)).is_some_and(|node| self.data(node, host).is_some())
    }

    /// The node's data on its host. It goes by the host's config first; the inventory may be edited.
    pub(super) fn data(&self, node: &Member, host: Host<'_>) -> Option<Data> {
        let listed = node.data_dir(&self.goal.inventory.nodes[node.slot].data);
        let mut dirs = configured_dir(node, host).into_iter().chain([&*listed]);
        dirs.find_map(|dir| host.data.get(dir).copied())
    }

    /// If the node is known to be unable to run again, returns the reason and the remedy.
    pub(super) fn loss(&self, node @ Member { slot, .. }: &Member) -> Option<String> {
        let host = self.host(Target::Node(*slot))?;
        let parent = &self.goal.inventory.nodes[*slot].data;
        let is_staged = host.data.contains_key(&node.staging_dir(parent));
        let is_other = host.origin().is_some_and(|found| found != node.origin);
        let listed = node.data_dir(parent);
        let dir = configured_dir(node, host).unwrap_or(&listed);
        let reason = match self.data(node, host) {
            None if is_staged || !self.state.is_placed(&node.dir) => return None,
            _ if is_other => "the host now has another node than the state directory names;",
            Some(Data::Present) => return None,
            Some(Data::Retired) => "the node is retired (see its log);",
            Some(Data::Damaged) => "the data is damaged and must not be reused;",
            Some(Data::MemoryLost) => "the host crashed while the log was in memory only;",
            Some(Data::NoIdentity) => "the data directory has no identity file; keep it, and",
            None => &format!(
                "the data directory is missing and must not be recreated; mount the disk of {dir}, or"
            ),
        };
        let remedy = format!("run make replace-node SLOT={slot} HOST=...");
        Some(format!("{reason} {remedy}"))
    }

    /// Checks the single nodes that a fresh member would replace. This precedes [`Self::unmet`], whose
    /// remedies would remove such a node's config.
    pub(super) fn check_single_nodes(&mut self, host: Host<'_>) {
        if !self.has_slots_data(host) {
            for dir in &host.machine.single_nodes {
                self.check(host, Check::SingleNode(dir.clone()));
            }
        }
    }

    /// The requirements that these hosts do not meet.
    pub(super) fn unmet(&self, hosts: &[Host<'_>]) -> Vec<String> {
        let mut all = Vec::new();
        for &host in hosts {
            let machine = &host.machine;
            let free_mib = machine.binary_free_mib;
            let add = &mut |is_unmet: bool, problem: &str| {
                all.extend(is_unmet.then(|| format!("{host}: {problem}")));
            };
            let problem = "systemd is not running; it is needed to manage the service";
            add(!machine.has_systemd, problem);
            let problem =
                format!("/opt has only {free_mib} MiB free; binaries need {BINARY_MIN_MIB}");
            add(free_mib < BINARY_MIN_MIB, &(problem + "; free some"));
            let problem = "the Debian package manages this host; run apt-get purge ticketing, which \
                           stops its services and deletes their configs and tokens, but not the data";
            add(machine.has_package, problem);
            match host.target {
                Target::Gateway(_) => self.unmet_for_gateway(host, add),
                _ => self.unmet_for_node(host, add),
            }
            for (kind, at) in self.goal.listeners(host.target) {
                let problem = format!("{at} is not an address of this host; set {kind}=");
                add(machine.foreign_addresses.contains(at), &problem);
                let problem = format!("the {kind} address {at} is in use by another process");
                let remedy = format!("; stop it, or set {kind}=");
                add(machine.taken_addresses.contains(at), &(problem + &remedy));
            }
        }
        all
    }

    fn unmet_for_node(&self, host: Host<'_>, add: &mut impl FnMut(bool, &str)) {
        let Machine {
            open_files,
            file_system,
            data_free_mib: free_mib,
            clock_skew_ms: skew_ms,
            ..
        } = &host.machine;
        let data = &self.goal.inventory.nodes[host.index].data;
        let is_new = self.goal.replacement().is_some() || !self.has_slots_data(host);
        let problem = "io_uring is disabled; run sysctl -w kernel.io_uring_disabled=0 and persist it \
                       in /etc/sysctl.d";
        add(!host.machine.has_io_uring, problem);
        let problem = format!("the open file limit is {open_files}, below {OPEN_FILES_MIN}");
        let remedy = "; run sysctl -w fs.nr_open=1048576";
        add(*open_files < OPEN_FILES_MIN, &(problem + remedy));
        // `stat` calls ext4 by the names of its predecessors.
        let is_supported = matches!(&**file_system, "ext2/ext3" | "xfs");
        let remedy = "use ext4 or XFS, which guarantee preallocated space";
        add(
            !is_supported,
            &format!("{data} is on {file_system}; {remedy}"),
        );
        let problem = format!("{data} has only {free_mib} MiB free; a node needs {DATA_MIN_MIB}");
        let remedy = "; free some, or set data=";
        add(is_new && *free_mib < DATA_MIN_MIB, &(problem + remedy));
        let problem = format!("the clock differs from this machine's by {skew_ms} ms");
        let remedy = "; synchronize both with NTP";
        add(skew_ms.abs() > CLOCK_SKEW_MAX_MS, &(problem + remedy));

        let set_aside = "run systemctl disable --now ticketing and move /etc/ticketing aside";
        let found = host.origin().map(|origin| origin.cluster_id);
        let dir = self.goal.inventory.state_dir.display();
        let occupant = match (found, &host.machine.other_command) {
            (_, Some(path)) => format!(
                "{path} would hide the deployed binary; remove it, and any other file of the archive"
            ),
            (Some(id), _) if self.state.slots.is_empty() => format!(
                "the host has a node of cluster {id}, but there is no state directory {dir}; get \
                 its current copy, or name it in a state line of the inventory. Only to give up \
                 that cluster, {set_aside}"
            ),
            (Some(id), _) if found != self.state.cluster_id() => format!(
                "the host has a node of another cluster ({id}); restore that cluster's state \
                 directory, or {set_aside}"
            ),
            (None, _) if host.config.is_some() => {
                format!("the host has a config that make deploy did not write; {set_aside}")
            }
            // It would keep the ports, and the new node would never be started.
            (None, _) if host.is_active && is_new => {
                format!("the host still runs an earlier node; {set_aside}")
            }
            _ => return,
        };
        add(!host.machine.has_package, &occupant);
    }

    fn unmet_for_gateway(&self, host: Host<'_>, add: &mut impl FnMut(bool, &str)) {
        for tool in &host.machine.missing_tools {
            let problem = format!("{tool} is missing; install it, because a gateway needs it");
            add(true, &problem);
        }
        if let Some(file) = &host.machine.options_file {
            let problem = format!("a deployed gateway ignores the OPTIONS in {file}");
            let remedy = "; move those flags to its line in the inventory";
            add(true, &(problem + remedy));
        }
        let problem = "the host has a gateway of another cluster; run systemctl disable --now \
                       ticketing-gateway and move /etc/ticketing-gateway aside";
        add(self.owns_gateway(host) == Some(false), problem);
    }

    /// The edits of the inventory that restarting one node at a time cannot apply.
    pub(super) fn unsafe_edits(&self) -> Vec<String> {
        let (state, inventory) = (self.state, &self.goal.inventory);
        let (mut problems, mut moved_clients, mut changes_tls) = (Vec::new(), 0, false);
        for host in self.nodes() {
            let Some(node) = state.slots.get(host.index) else {
                continue;
            };
            let (slot, line) = (node.slot, &inventory.nodes[node.slot]);
            // Otherwise the operator has stopped the node and moved its data, and left no stale copy.
            if let Some(dir) = configured_dir(node, host)
                && dir != node.data_dir(&line.data)
                && (host.process.is_some() || host.data.contains_key(dir))
            {
                let (name, data) = (&line.login.host, &line.data);
                problems.push(format!(
                    "{host}: data={data} was edited, but the node has its data in {dir}; restore \
                     the line. To move the node's data, then run make replace-node SLOT={slot} \
                     HOST='{name} data={data}'"
                ));
            }
            if let Some(live) = host.live_config().filter(|_| host.process.is_some()) {
                changes_tls |= live.tls.is_some_and(|live| live != inventory.tls());
                moved_clients += live.client.iter().filter(|&at| *at != line.client).count();
            }
        }
        if inventory.uses_cluster_ca() && !state.slots.is_empty() && !state.has("ca.pem") {
            let problem = "this cluster has no CA; add \"tls off\" to the inventory, or turn TLS on \
                           as in docs/reference/deployment.md#tls";
            problems.push(problem.into());
        }
        let dirs = (state.files.keys()).filter_map(|path| path.strip_suffix("/client.toml"));
        problems.extend(dirs.filter_map(|dir| self.wrong_client_ca(dir)));
        if changes_tls {
            let problem = "TLS cannot be turned on or off while nodes run, because they could not \
                           connect; undo the edit, or accept an outage: run systemctl stop \
                           ticketing on every host, and deploy again with CHANGE_ADDRESSES=1";
            problems.push(problem.into());
        }
        if 2 * moved_clients > inventory.nodes.len() {
            problems.push(format!(
                "the client addresses of {moved_clients} nodes would change at once, but clients \
                 find a moved node through the others; change client= (by default the host) of one \
                 node, deploy with CHANGE_ADDRESSES=1, run make rolling-restart, and repeat"
            ));
        }
        problems
    }
}

/// The node's data directory, if the host's config is that node's.
fn configured_dir<'a>(node: &Member, host: Host<'a>) -> Option<&'a str> {
    let config = host.facts.config.as_ref()?;
    (config.data_dir.as_deref()).filter(|_| config.origin == Some(node.origin))
}
