//! The simulated network: partitions, delay, loss, duplication and reordering.

use super::events::Us;
use super::rng::Rng;

#[derive(Clone, Debug)]
pub struct NetworkProfile {
    /// Minimum and maximum one-way latency.
    pub delay_us: (Us, Us),
    /// Maximum extra delay of an occasional slow message. Zero disables it.
    pub slow_us: Us,
    pub lose_per_mille: u32,
    pub duplicate_per_mille: u32,
    /// Whether messages between two nodes may arrive out of order.
    pub reorders: bool,
}

impl NetworkProfile {
    #[must_use]
    pub fn reliable() -> Self {
        Self {
            delay_us: (30, 400),
            slow_us: 0,
            lose_per_mille: 0,
            duplicate_per_mille: 0,
            reorders: false,
        }
    }
}

/// The arrival times of a message: none if it is lost, two if it is duplicated.
pub type Arrivals = [Option<Us>; 2];

/// Directed links between `size` endpoints: the nodes, followed by the clients.
#[derive(Debug)]
pub struct Network {
    size: usize,
    profile: NetworkProfile,
    blocked: Vec<bool>,
    last_us: Vec<Us>,
    /// Endpoints from this index up are clients. Like TCP, their links never lose, duplicate or
    /// reorder messages.
    streams_from: usize,
}

impl Network {
    #[must_use]
    pub fn new(nodes: usize, clients: usize, profile: NetworkProfile) -> Self {
        let size = nodes + clients;
        Self {
            size,
            profile,
            blocked: vec![false; size * size],
            last_us: vec![0; size * size],
            streams_from: nodes,
        }
    }

    pub fn set_profile(&mut self, profile: NetworkProfile) {
        self.profile = profile;
    }

    #[must_use]
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        !self.blocked[from * self.size + to]
    }

    /// Blocks or unblocks one direction of a link.
    pub fn block(&mut self, from: usize, to: usize, blocked: bool) {
        self.blocked[from * self.size + to] = blocked;
    }

    pub fn heal(&mut self) {
        self.blocked.fill(false);
    }

    /// Decides when a message sent at `now_us` arrives.
    pub fn send(&mut self, now_us: Us, from: usize, to: usize, rng: &mut Rng) -> Arrivals {
        let link = from * self.size + to;
        let stream = from.max(to) >= self.streams_from;
        if self.blocked[link] || (!stream && rng.chance(self.profile.lose_per_mille)) {
            return [None, None];
        }
        let first = self.arrival(now_us, link, stream, rng);
        let duplicated = !stream && rng.chance(self.profile.duplicate_per_mille);
        let second = duplicated.then(|| self.arrival(now_us, link, stream, rng));
        [Some(first), second]
    }

    fn arrival(&mut self, now_us: Us, link: usize, stream: bool, rng: &mut Rng) -> Us {
        let (low, high) = self.profile.delay_us;
        let slow = if self.profile.slow_us > 0 && rng.chance(20) {
            rng.below(self.profile.slow_us)
        } else {
            0
        };
        let at_us = now_us + rng.range(low, high) + slow;
        if !stream && self.profile.reorders {
            return at_us;
        }
        let at_us = at_us.max(self.last_us[link]);
        self.last_us[link] = at_us;
        at_us
    }
}

#[cfg(test)]
mod tests {
    use super::{Network, NetworkProfile};
    use crate::world::rng::Rng;

    #[test]
    fn one_way_partition_heals() {
        let (mut net, mut rng) = (Network::new(2, 0, NetworkProfile::reliable()), Rng::new(1));
        net.block(0, 1, true);
        assert_eq!(net.send(0, 0, 1, &mut rng), [None, None]);
        assert!(net.send(0, 1, 0, &mut rng)[0].is_some());
        net.heal();
        assert!(net.reaches(0, 1));
    }

    #[test]
    fn only_client_links_are_reliable() {
        let profile = NetworkProfile {
            delay_us: (10, 9_000),
            slow_us: 0,
            lose_per_mille: 100,
            duplicate_per_mille: 100,
            reorders: true,
        };
        let (mut net, mut rng) = (Network::new(2, 1, profile), Rng::new(3));
        let mut lossy = Vec::new();
        let mut stream = Vec::new();
        for now in 0..1_000 {
            lossy.extend(net.send(now, 0, 1, &mut rng).into_iter().flatten());
            stream.extend(net.send(now, 0, 2, &mut rng).into_iter().flatten());
        }
        assert!(!lossy.is_sorted() && lossy.len() != 1_000);
        assert!(stream.is_sorted() && stream.len() == 1_000);
    }
}
