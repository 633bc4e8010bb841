//! Randomized fault injection under the invariant checks of [`super::network`]. After the faults
//! stop, the cluster must converge.

use fastrand::Rng;

use super::network::{Net, Node, node_id};
use crate::raft::{Change, Input, Role, Slot};
use crate::types::NodeId;

/// A cluster plus two nodes that can join it.
fn cluster(voters: u8) -> Net {
    let mut net = Net::new(voters, 0);
    net.timing.heartbeat_ms = 10;
    net.timing.election_ms = 60;
    net.timing.disk_hung_ms = 400;
    // Start at a large index, as real logs do, to expose code that assumes logs start at 0.
    net.begin_at(1 << 40);
    for n in voters + 1..=voters + 2 {
        net.add(node_id(n), crate::raft::Config::unknown());
    }
    net
}

/// Applies one random event or fault.
fn random_event(net: &mut Net, rng: &mut Rng) {
    let nodes = net.nodes.len() as u64;
    let any = |rng: &mut Rng| node_id(rng.u64(1..nodes + 1) as u8);
    let node = any(rng);
    let other = any(rng);
    match rng.u64(0..100) {
        0..30 => {
            let ms = rng.u64(0..15);
            net.tick(node, ms);
        }
        30..60 => {
            let pos = rng.u64(0..net.queue.len().max(1) as u64) as usize;
            // Occasionally deliver out of order.
            let pos = if rng.u64(0..4) > 0 { 0 } else { pos };
            if pos < net.queue.len() {
                let envelope = net.queue.remove(pos).unwrap();
                match rng.u64(0..20) {
                    0 => {}
                    1 => {
                        net.deliver(envelope.clone());
                        net.queue.push_back(envelope);
                    }
                    _ => net.deliver(envelope),
                }
            }
        }
        60..75 => {
            let to = net.leader().filter(|_| rng.u64(0..5) > 0);
            net.propose(to.unwrap_or(node), rng.u64(1..4) as u32);
        }
        75..80 => net.persist(node),
        80 if rng.bool() => tear(net, rng, node),
        80 => net.crash(node),
        81 | 82 if !net.core_is_up(node) => net.start(node),
        83 => net.node_mut(node).disk_stalled ^= true,
        84 => net.partition(node, other),
        85 => net.blocked_links.clear(),
        86 => net.read_index(node),
        87 if rng.u64(0..2) == 0 => net.step(node, Input::TransferForShutdown),
        87 => net.step(node, Input::Transfer { to: Some(other) }),
        88 => net.step(node, Input::PeerLost { peer: other }),
        89 => net.step(node, Input::PeerRefused { peer: other }),
        90 | 91 => net.step(node, Input::PeerConnected { peer: other }),
        92 => {
            let has_space = rng.u64(0..2) == 0;
            net.step(node, Input::DiskSpace { has_space });
        }
        93 => {
            net.persist(node);
            if net.core_is_up(node) && net.core(node).commit().0 > net.node(node).log.base.index.0 {
                net.compact(node, rng.u64(0..5));
            }
        }
        94..97 => change(net, rng, other),
        97 => net.step(node, Input::FitToLead { fit: true }),
        98 => net.evict(node),
        _ => {
            net.deliver_one(|envelope| envelope.to == node);
        }
    }
}

/// Trims up to 20 entries from a log, unless another copy is damaged and not yet repaired.
fn tear(net: &mut Net, rng: &mut Rng, node: NodeId) {
    let is_damaged = |it: &Node| it.id != node && it.disk.uncertain_term.is_some();
    let disk = &net.node(node).disk;
    let snapshot = disk.snapshot.map_or(disk.log.base, |it| it.last);
    let trimmable = disk.log.last().saturating_sub(snapshot.index.0);
    if disk.hard.term.0 > 0 && !net.nodes.iter().any(is_damaged) {
        net.tear(node, rng.u64(0..=trimmable.min(20)));
    }
}

fn change(net: &mut Net, rng: &mut Rng, node: NodeId) {
    let Some(leader) = net.leader() else {
        return;
    };
    let config = net.core(leader).config().config;
    let pos = rng.u64(0..config.voters().len() as u64) as usize;
    let change = match rng.u64(0..3) {
        0 => Change::AddLearner { node },
        1 if rng.u64(0..4) == 0 => Change::RemoveLearner { node },
        _ => Change::Replace {
            slot: Slot(pos as u8),
            old: config.voters()[pos],
            new: config.learners().first().copied().unwrap_or(node),
        },
    };
    net.change(leader, change);
}

fn heal(net: &mut Net) {
    net.blocked_links.clear();
    let ids: Vec<NodeId> = net.nodes.iter().map(|node| node.id).collect();
    for id in &ids {
        net.node_mut(*id).disk_stalled = false;
        match net.core_is_up(*id) {
            true => net.persist(*id),
            false => net.start(*id),
        }
        let has_space = true;
        net.step(*id, Input::DiskSpace { has_space });
    }
}

/// Checks that the other nodes elect a leader, wherever a membership change was interrupted.
fn survive_loss_of(net: &mut Net, lost: NodeId) {
    heal(net);
    // The first election needs every voter, and so can one with an uncertain tail.
    let is_certain = net.nodes.iter().all(|it| it.disk.uncertain_term.is_none());
    if is_certain && (1..=3).all(|n| net.core(node_id(n)).is_bootstrapped()) {
        net.crash(lost);
        net.isolate(lost);
        net.run(1_000);
        assert!(net.leader().is_some(), "no leader without {lost}");
    }
}

/// Heals all faults and checks that the cluster converges.
fn heal_and_converge(net: &mut Net) {
    heal(net);
    net.run(2_000);
    // The leader must have committed its whole log without needing a new proposal to do so.
    let leader = net.leader().unwrap();
    let core = net.core(leader);
    assert_eq!(
        core.commit(),
        core.last_index(),
        "leader {leader} should have committed every entry in its log"
    );
    assert!(core.config().config.replacement().is_none());
    for _ in 0..100 {
        // Keep taking snapshots, since a lagging peer may need one to catch up.
        if let Some(leader) = net.leader() {
            net.propose(leader, 1);
            net.settle();
            net.compact(leader, 3);
        }
        net.run(50);
        if has_converged(net) {
            return assert_same_config(net);
        }
    }
    for node in &net.nodes {
        let core = node.core.as_ref().unwrap();
        println!(
            "{} {:?} term {} leader {:?} commit {} last {} config {:?}",
            node.id,
            core.role(),
            core.term(),
            core.leader(),
            core.commit(),
            core.last_index(),
            core.config()
        );
    }
    panic!("the cluster did not converge");
}

/// All members must agree on the configuration and its index, whether it came from the log or a
/// snapshot.
fn assert_same_config(net: &Net) {
    let expected = net.core(net.leader().unwrap()).config();
    for member in expected.config.members() {
        assert_eq!(net.core(member).config(), expected, "{member}");
    }
}

fn has_converged(net: &Net) -> bool {
    let Some(leader) = net.leader() else {
        return false;
    };
    let core = net.core(leader);
    let config = core.config();
    if core.role() != Role::Leader
        || core.commit() != core.last_index()
        || config.config.replacement().is_some()
    {
        return false;
    }
    let mut members = config.config.members();
    members.all(|member| {
        let member = net.core(member);
        member.commit() == core.commit() && member.leader() == Some(leader)
    })
}

fn run(seed: u64, steps: u32) {
    let mut rng = Rng::with_seed(seed);
    let mut net = cluster(if rng.u64(0..3) == 0 { 5 } else { 3 });
    for _ in 0..steps {
        random_event(&mut net, &mut rng);
    }
    if rng.bool() {
        let lost = net.leader().unwrap_or(node_id(1));
        survive_loss_of(&mut net, lost);
    }
    heal_and_converge(&mut net);
}

/// Set `RAFT_SEED=n` to run one seed, or `RAFT_RUNS=n` to change the number of seeds.
#[test]
fn stays_safe_and_converges() {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap())
    };
    let seeds = match number("RAFT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("RAFT_RUNS").unwrap_or(100),
    };
    for seed in seeds {
        let outcome = std::panic::catch_unwind(|| run(seed, 3_000));
        assert!(outcome.is_ok(), "failed; reproduce with RAFT_SEED={seed}");
    }
}

mod bugs {
    use super::*;
    use crate::bug::Bug;
    use crate::raft::tests::SAFETY_BUGS;

    /// How many random runs may be tried to catch each injected bug.
    const RUNS: u64 = 3_000;

    fn is_caught(bug: Bug) -> bool {
        bug.inject();
        (0..RUNS).any(|seed| {
            let run = || {
                let mut rng = Rng::with_seed(seed);
                let mut net = cluster(if rng.u64(0..3) == 0 { 5 } else { 3 });
                for n in 1..=net.nodes.len() as u8 {
                    net.start(node_id(n));
                }
                for _ in 0..3_000 {
                    random_event(&mut net, &mut rng);
                }
            };
            let caught = std::panic::catch_unwind(run).is_err();
            if caught {
                println!("{bug:?}: RAFT_SEED={seed}");
            }
            caught
        })
    }

    #[test]
    #[ignore = "slow: make slow-tests"]
    fn detects_every_injected_bug() {
        for bug in SAFETY_BUGS {
            assert!(is_caught(bug), "injected bug {bug:?} was not detected");
        }
    }
}
