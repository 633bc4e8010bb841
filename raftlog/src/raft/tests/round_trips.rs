//! The number of round trips that each operation takes on a network with a fixed delay.

use std::collections::VecDeque;

use super::network::{Envelope, Net, node_id};
use crate::limits::{MAX_RECORDS_PER_BATCH, WINDOW_ENTRIES};
use crate::raft::{Body, Change, Input, Output, Slot, Timing};
use crate::types::{NodeId, Term};

/// The last one is longer than the heartbeat interval.
const ROUND_TRIPS_MS: [u64; 3] = [6, 20, 60];

struct Distant {
    net: Net,
    leader: NodeId,
    /// The messages sent in each of the last milliseconds, oldest first.
    in_transit: VecDeque<VecDeque<Envelope>>,
}

impl Distant {
    fn new(voters: u8, learners: u8, round_trip_ms: u64) -> Self {
        let (mut net, leader) = (Net::new(voters, learners), node_id(1));
        net.elect(leader);
        let in_transit = (1..round_trip_ms / 2).map(|_| VecDeque::new()).collect();
        Self {
            net,
            leader,
            in_transit,
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.in_transit
                .push_back(std::mem::take(&mut self.net.queue));
            for node in 1..=self.net.nodes.len() as u8 {
                self.net.tick(node_id(node), 1);
            }
            for envelope in self.in_transit.pop_front().unwrap() {
                self.net.deliver(envelope);
            }
        }
    }

    fn ms_until(&mut self, is_done: impl Fn(&Net) -> bool) -> u64 {
        let elapsed_ms = (1..2_000).find(|_| {
            self.run(1);
            is_done(&self.net)
        });
        elapsed_ms.expect("no progress")
    }

    fn ms_until_committed(&mut self) -> u64 {
        self.ms_until(|net| {
            let leader = net.leader().map(|it| net.core(it));
            leader.is_some_and(|it| it.commit() == it.last_index())
        })
    }
}

#[test]
fn a_commit_and_a_read_take_one_round_trip() {
    for round_trip_ms in ROUND_TRIPS_MS {
        let mut cluster = Distant::new(3, 0, round_trip_ms);
        let leader = cluster.leader;
        for request in 0..cluster.net.timing.heartbeat_ms {
            // Start at every point between two heartbeats, and behind another proposal.
            cluster.net.propose(leader, 1);
            cluster.run(request);
            cluster.net.propose(leader, 1);
            assert_eq!(cluster.ms_until_committed(), round_trip_ms);

            cluster.net.node_mut(leader).outputs.clear();
            cluster.net.read_index(leader);
            let is_ready = |it: &Output| matches!(it, Output::ReadIndexReady { .. });
            let read_ms = cluster.ms_until(|net| net.node(leader).outputs.iter().any(is_ready));
            assert_eq!(read_ms, round_trip_ms);
        }
        assert_eq!(cluster.net.core(leader).term(), Term(1));
    }
}

#[test]
fn heartbeats_detect_a_lost_append() {
    for round_trip_ms in ROUND_TRIPS_MS {
        let mut cluster = Distant::new(3, 0, round_trip_ms);
        cluster.net.propose(cluster.leader, 1);
        cluster.net.queue.clear();
        let limit_ms = cluster.net.timing.heartbeat_ms + 2 * round_trip_ms;
        assert!(cluster.ms_until_committed() <= limit_ms);
    }
}

/// The three are the pre-vote, the vote, and the commit of the no-op.
#[test]
fn a_killed_leader_is_replaced_in_three_round_trips() {
    const STAGGER_MS: u64 = 19;
    for (voters, round_trip_ms) in [3, 5]
        .into_iter()
        .flat_map(|n| ROUND_TRIPS_MS.map(|it| (n, it)))
    {
        let mut cluster = Distant::new(voters, 0, round_trip_ms);
        let mut all = Vec::new();
        for term in 2..50 {
            cluster.run(300 + term);
            let peer = cluster.net.leader().unwrap();
            cluster.net.crash(peer);
            cluster.run(round_trip_ms);
            for node in (1..=voters).map(node_id) {
                cluster.net.step(node, Input::PeerLost { peer });
                cluster.net.step(node, Input::PeerRefused { peer });
            }
            all.push(cluster.ms_until_committed());
            cluster.net.start(peer);
        }
        let worst_ms = all.into_iter().max().unwrap();
        assert!(
            worst_ms <= 3 * round_trip_ms + STAGGER_MS,
            "{voters} voters at {round_trip_ms} ms: {worst_ms} ms"
        );
    }
}

#[test]
fn a_learner_catches_up_under_load() {
    let (mut cluster, new) = (Distant::new(3, 1, 20), node_id(4));
    let leader = cluster.leader;
    cluster.net.propose(leader, MAX_RECORDS_PER_BATCH);
    let mut is_promoted = |_| {
        cluster.net.change(
            leader,
            Change::Replace {
                slot: Slot(2),
                old: node_id(3),
                new,
            },
        );
        // That is 6,000 entries per round trip.
        cluster.net.propose(leader, 1_500);
        cluster.run(5);
        // The test network checks the whole log at every commit.
        for node in (2..=4).map(node_id) {
            cluster.net.compact(node, 0);
        }
        cluster.net.core(leader).config().config.is_voter(new)
    };
    assert!(!is_promoted(0));
    assert!((1..60).any(is_promoted));
}

#[test]
fn a_paused_learner_is_not_taken_for_a_distant_one() {
    for (pause_ms, entries) in [
        (Timing::default().election_ms, 16_000),
        (20, WINDOW_ENTRIES + 16_000),
    ] {
        let (mut net, leader, new) = (Net::new(3, 1), node_id(1), node_id(4));
        net.elect(leader);
        net.tick(leader, net.timing.heartbeat_ms);
        let is_heartbeat =
            |it: &Envelope| it.to == new && matches!(it.message.body, Body::Heartbeat { .. });
        let heartbeat = net
            .queue
            .iter()
            .find(|it| is_heartbeat(it))
            .cloned()
            .unwrap();
        net.isolate(new);
        (0..entries / 16_000).for_each(|_| net.propose(leader, 16_000));
        net.run(pause_ms);
        net.blocked_links.clear();
        net.deliver(heartbeat);
        assert!(net.deliver_one(|it| it.from == new));
        net.change(
            leader,
            Change::Replace {
                slot: Slot(2),
                old: node_id(3),
                new,
            },
        );
        assert!(!net.core(leader).config().config.is_voter(new));
    }
}
