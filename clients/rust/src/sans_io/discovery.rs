//! Decides which addresses to dial, and which link stands for each slot.
//!
//! The first links belong to the configured addresses, the *seeds*. Further links dial the advertised
//! addresses of the slots that no connected seed serves.

use std::sync::Arc;
use std::time::Duration;

use super::link::{Link, State};
use super::{Core, Time};
use crate::error::LinkError;
use crate::limits::DISCOVERED_LINKS_MAX;

/// How long configured addresses may take to connect before advertised ones are dialed too.
const SEED_GRACE: Duration = Duration::from_millis(100);

impl Core {
    /// The link that is up and serves `slot`, preferring a seed.
    pub(super) fn link_of(&self, slot: u8) -> Option<usize> {
        self.links
            .iter()
            .position(|link| link.serves(slot) && link.is_up())
    }

    /// The error to report if the leader is known but has no link that is up.
    pub(super) fn unreachable_leader(&self) -> Option<LinkError> {
        let slot = self.leader.filter(|&slot| self.link_of(slot).is_none())?;
        let advertised = self.advertised[usize::from(slot)].as_ref();
        let down = || {
            self.links
                .iter()
                .filter(|link| !link.is_up() && link.state != State::Unused)
        };
        let tried = down()
            .find(|link| Some(&link.address) == advertised)
            .or_else(|| down().find(|link| link.serves(slot)));
        Some(match tried {
            Some(link) => LinkError::LeaderUnreachable {
                slot,
                last: link.problem.clone().into(),
            },
            None => LinkError::LeaderAddressUnknown { slot },
        })
    }

    /// Updates the links after a change of their states, terms or topologies.
    pub(super) fn discover(&mut self, now: Time) {
        self.merge_topologies();
        let seeds = self.config.addresses.len();
        let mut known = (0..)
            .zip(&self.advertised)
            .filter_map(|(slot, it)| Some((slot, it.as_ref()?)));
        let is_seeded = |slot| self.link_of(slot).is_some_and(|index| index < seeds);
        let wanted: Vec<_> = known
            .clone()
            .filter(|it| !is_seeded(it.0))
            .map(|it| Arc::clone(it.1))
            .collect();
        let voters = self
            .links
            .iter()
            .map(|link| link.topology.addresses.len())
            .max();
        let is_complete = known.next().is_some()
            && (0..voters.unwrap_or(0).max(1) as u8).all(|slot| self.link_of(slot).is_some());
        for (index, link) in self.links.iter_mut().enumerate() {
            link.is_wanted = if index < seeds {
                !is_complete
            } else {
                wanted.contains(&link.address)
            };
            if index >= seeds && !link.is_wanted && matches!(link.state, State::Down { .. }) {
                link.state = State::Unused;
            }
        }
        // A seed that is still on its first attempt may turn out to serve the slot.
        let is_undecided =
            |link: &Link| !link.is_up() && matches!(link.problem, LinkError::Connecting { .. });
        let at = if self.links[..seeds].iter().any(is_undecided) {
            now + SEED_GRACE
        } else {
            now
        };
        for address in &wanted {
            self.add_link(address, at);
        }
    }

    /// Believes the best-informed server about each slot. A replaced node may not know that it is.
    fn merge_topologies(&mut self) {
        for (slot, advertised) in self.advertised.iter_mut().enumerate() {
            let claims = self.links.iter().filter_map(|link| {
                let address = link
                    .topology
                    .addresses
                    .get(slot)
                    .filter(|it| !it.is_empty())?;
                Some((
                    link.term,
                    link.topology.config_index,
                    link.is_up(),
                    *address == link.topology.own_address,
                    address,
                ))
            });
            if let Some((.., address)) = claims.max() {
                *advertised = Some(address.as_str().into());
            }
        }
        for link in &mut self.links {
            let advertised = link
                .slot
                .and_then(|slot| self.advertised[usize::from(slot)].as_deref());
            let own = &link.topology.own_address;
            link.is_replaced = !own.is_empty() && advertised.is_some_and(|it| it != own);
        }
    }

    fn add_link(&mut self, address: &Arc<str>, at: Time) {
        if self
            .links
            .iter()
            .any(|link| link.address == *address && link.state != State::Unused)
        {
            return;
        }
        let mut link = Link::new(address);
        link.state = State::Down {
            retry_at: at,
            urgent_at: at,
        };
        if let Some(unused) = self
            .links
            .iter_mut()
            .find(|link| link.state == State::Unused)
        {
            *unused = link;
        } else if self.links.len() < self.config.addresses.len() + DISCOVERED_LINKS_MAX {
            self.links.push(link);
        }
    }

    /// Whether a discovered link is no longer needed, and can close without losing a reply.
    pub(super) fn is_drained(&self, index: usize) -> bool {
        let link = &self.links[index];
        index >= self.config.addresses.len() && !link.is_wanted && link.requests.is_empty()
    }
}
