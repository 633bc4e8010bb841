//! The simulated network's latency and partitions.

use std::collections::BTreeMap;

use super::events::Us;
use super::rng::Rng;

/// TCP itself never loses, duplicates or reorders. Those faults apply to whole peer frames, which
/// full buffers and parallel connections can drop or reorder in production.
#[derive(Clone, Debug)]
pub struct NetworkProfile {
    /// Minimum and maximum one-way latency.
    pub delay_us: (Us, Us),
    /// Maximum extra delay of an occasional slow packet. Zero disables it.
    pub slow_us: Us,
    pub lose_per_mille: u32,
    pub duplicate_per_mille: u32,
    pub reorders: bool,
}

impl NetworkProfile {
    pub const RELIABLE: Self = Self {
        delay_us: (30, 400),
        slow_us: 0,
        lose_per_mille: 0,
        duplicate_per_mille: 0,
        reorders: false,
    };

    pub fn draw_delay_us(&self, rng: &mut Rng) -> Us {
        let slow_us = if rng.chance(20) { self.slow_us } else { 0 };
        rng.range(self.delay_us.0, self.delay_us.1) + rng.below(slow_us)
    }
}

/// How one direction of a link fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// Packets are held until the link heals or their connection times out.
    Packets,
    /// Connections stay up, but lose every frame except keepalives.
    Frames,
}

/// The failed links, by sending and receiving host.
pub type Partitions = BTreeMap<(usize, usize), Block>;
