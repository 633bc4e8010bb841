//! A simulated operator. It replaces voters with spare hosts during faults, one at a time, and
//! inspects and releases locks.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::mpsc::sync_channel;

use ticketing_core::channels::admin::{AdminCommand, AdminRequest};
use ticketing_core::channels::inspect::{GrantFilter, LockFilter, ShardQuery};
use ticketing_core::channels::messages::{ToReplica, ToShard};
use ticketing_core::locks::{key_hash, shard_of};
use ticketing_raftlog::LogIndex;
use ticketing_raftlog::raft::Config;

use super::sim::{Event, LAST_REQUEST_US, Sim};
use crate::host::{Status, host_of, node_id, peer_address};
use crate::messages::keys_of;
use crate::plan::{Fault, MS, SECOND};
use crate::world::events::Us;
use crate::world::network::Block;

const POLL_INTERVAL_US: Us = 700 * MS;
/// Maximum delay between a request to replace a voter and the fault injected to disrupt it.
const EXTRA_FAULT_DELAY_US: Us = 20 * MS;
/// How long after faults stop the operator may still start a membership change.
const LAST_BEGIN_US: Us = 5 * SECOND;

#[derive(Debug)]
pub struct Operator {
    spares: Range<usize>,
    job: Option<Job>,
}

#[derive(Debug)]
struct Job {
    spare: usize,
    slot: u8,
    /// The learner is removed once this many attempts to promote it have failed.
    promotions_left: u32,
    was_learner: bool,
}

impl Operator {
    pub fn new(spares: Range<usize>) -> Self {
        Self { spares, job: None }
    }

    pub fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    /// Chooses the job's next command, given the committed configuration.
    fn next(&mut self, config: &Config) -> Option<AdminCommand> {
        let job = self
            .job
            .as_mut()
            .filter(|_| config.replacement().is_none())?;
        let (node, address) = (node_id(job.spare), peer_address(job.spare));
        if config.voters().contains(&node) || job.was_learner && !config.is_member(node) {
            self.job = None;
            return None;
        }
        job.was_learner = config.is_member(node);
        Some(if !job.was_learner {
            AdminCommand::AddLearner { node, address }
        } else if job.promotions_left == 0 {
            AdminCommand::RemoveLearner(node)
        } else {
            job.promotions_left -= 1;
            AdminCommand::Replace {
                slot: job.slot,
                new: node,
            }
        })
    }
}

impl Sim {
    /// Sends an admin command. The operator polls for its effect, and retries if there is none.
    pub fn admin(&mut self, host: usize, command: AdminCommand) {
        self.trace(|| format!("the operator sends {command:?} to node {host}"));
        if let Some(process) = &self.hosts[host].process {
            let reply = sync_channel(1).0;
            let _ = process
                .to_replica
                .try_send(ToReplica::Admin(AdminRequest { command, reply }));
            self.schedule(host);
        }
    }

    /// Requests the next membership change.
    pub fn operate(&mut self) {
        self.repeat(POLL_INTERVAL_US, Event::Operator);
        self.give_up_lost_nodes();
        let Some(leader) = self.leader().filter(|_| !self.wrong_dirs.is_active()) else {
            return;
        };
        let config = self.checkers.history().config();
        if !self.operator.is_busy() && self.now_us() < self.plan.heal_at_us + LAST_BEGIN_US {
            self.provision_spare(&config, leader);
        }
        if let Some(command) = self.operator.next(&config) {
            self.change_members(command, leader);
        }
        // Last, because the channel to the replica may hold only one command.
        self.add_former_members(&config, leader);
    }

    fn change_members(&mut self, command: AdminCommand, leader: usize) {
        let target = if self.rng.chance(50) {
            self.rng.index(self.hosts.len())
        } else {
            leader
        };
        self.admin(target, command.clone());
        // Replacing a voter is so quick that random faults rarely hit it.
        if matches!(command, AdminCommand::Replace { .. }) && self.rng.chance(600) {
            self.events
                .after(self.rng.below(EXTRA_FAULT_DELAY_US), Event::ExtraFault);
        }
    }

    /// Tries to undo every removal and replacement. Each leader must refuse, also one that knows of them
    /// only from a snapshot.
    fn add_former_members(&mut self, config: &Config, leader: usize) {
        let configs = self.checkers.history().configs().iter();
        let ever = BTreeSet::from_iter(configs.flat_map(|it| it.config.members()));
        for node in ever.into_iter().filter(|it| !config.is_member(*it)) {
            let address = peer_address(host_of(node));
            self.admin(leader, AdminCommand::AddLearner { node, address });
        }
    }

    /// Lets the final configuration of some replacements reach only the outgoing voter.
    pub fn interrupt_replacement(&mut self, leader: usize, config: &Config, index: LogIndex) {
        let previous = self
            .core(leader)
            .and_then(|it| it.config_at(index.previous()));
        if previous.is_some_and(|it| it.config.replacement().is_some())
            && index.0.is_multiple_of(2)
            && self.plan.faults.contains(&Fault::Isolate)
            && !self.faults_stopped()
        {
            let others = config.members().map(host_of).filter(|it| *it != leader);
            self.partition(&[leader], &Vec::from_iter(others), Block::Frames);
        }
    }

    /// Follows the runbook if the cluster may be waiting for a node that will never start again. Such
    /// runs tear only unacknowledged writes, so the checkers still expect every committed entry.
    fn give_up_lost_nodes(&mut self) {
        if self.hosts.iter().any(|host| host.status == Status::Corrupt) {
            for host in 0..self.hosts.len() {
                if self.core(host).is_some_and(|core| core.is_tail_uncertain()) {
                    self.admin(host, AdminCommand::AcceptDataLoss { longest_lease_s: 1 });
                }
            }
        }
    }

    /// Starts a spare host to replace a corrupt node, the leader or a random voter.
    fn provision_spare(&mut self, config: &Config, leader: usize) {
        let Some(spare) = self.operator.spares.next() else {
            return;
        };
        let mut voters: Vec<usize> = config.voters().iter().copied().map(host_of).collect();
        let corrupt = voters
            .iter()
            .position(|voter| self.hosts[*voter].status == Status::Corrupt);
        let leads = voters
            .iter()
            .position(|voter| *voter == leader && self.rng.chance(300));
        let slot = corrupt.or(leads).unwrap_or(self.rng.index(voters.len())) as u8;
        self.trace(|| format!("the operator provisions host {spare} for slot {slot}"));
        voters.remove(slot.into());
        let host = &mut self.hosts[spare];
        (host.status, host.slot, host.dials) = (Status::InService, slot, voters);
        self.events
            .after(self.rng.range(1, 1_000) * MS, Event::Start(spare));
        let promotions_left = if self.rng.chance(150) { 0 } else { 25 };
        self.operator.job = Some(Job {
            spare,
            slot,
            promotions_left,
            was_learner: false,
        });
    }

    /// Sends an admin query about a lock that a client holds. After the clients' last request, it
    /// mostly releases the lock, so that the run need not wait for long leases.
    pub fn inspect(&mut self) {
        let is_over = self.now_us() > self.plan.heal_at_us + LAST_REQUEST_US;
        self.repeat(if is_over { 200 * MS } else { SECOND }, Event::Inspect);
        let grants = self.checkers.delivered_grants();
        let Some(host) = self.leader().filter(|_| !grants.is_empty()) else {
            return;
        };
        let (name, token) = self.rng.pick(&grants).clone();
        let key: Box<[u8]> = keys_of(&name)[0][..].into();
        let process = self.hosts[host]
            .process
            .as_ref()
            .expect("a running process");
        let shard = shard_of(key_hash(process.key_seed, &key), process.shards.len());
        let locks = |wanted| ShardQuery::Locks {
            wanted,
            reply: sync_channel(1).0,
        };
        let query = match self.rng.below(if is_over { 20 } else { 4 }) {
            0 => locks(LockFilter::Key(key)),
            1 => locks(LockFilter::Hottest {
                limit: 2,
                prefix: Box::default(),
            }),
            2 => ShardQuery::Expiries {
                reply: sync_channel(1).0,
            },
            _ => {
                self.checkers.release_requested(token);
                ShardQuery::Release {
                    wanted: GrantFilter::One { key, token },
                    reply: sync_channel(1).0,
                }
            }
        };
        let _ = process.to_shards[usize::from(shard)].try_send(ToShard::ShardQuery(query));
        self.schedule(host);
    }
}
