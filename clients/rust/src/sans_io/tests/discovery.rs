//! The choice between seeds and advertised addresses. The seeds are proxies for slots 0 to 2.

use ticketing_protocol::extension::Topology;

use super::*;
use crate::limits::DISCOVERED_LINKS_MAX;

impl Script {
    fn discovered() -> Self {
        let mut s = Self::cluster(Recovery::Resume);
        for (link, own) in ["a:1", "b:1", "c:1"].iter().enumerate() {
            s.topology(link, 1, own, "a:1");
        }
        assert_eq!(s.events(), []);
        s
    }

    fn topology(&mut self, link: usize, config_index: u64, own: &str, slot_0: &str) {
        let (addresses, mut bytes) = ([slot_0, "b:1", "c:1"].map(String::from).into(), Vec::new());
        Topology {
            cluster_id: [1; 16],
            config_index,
            own_address: own.into(),
            addresses,
        }
        .encode(&mut bytes);
        self.core.received(self.now, link, &bytes);
        self.advance(Duration::ZERO);
    }

    fn connect_to_leader(&mut self, link: usize) {
        self.core.connected(self.now, link, 0);
        self.sent(link);
        self.reply(
            link,
            ExtReply::Hello {
                version: VERSION,
                term: 1,
                slot: 0,
            },
        );
    }
}

#[test]
fn advertised_address_stands_in_for_a_seed_and_closes_once_drained() {
    let mut s = Script::discovered();
    s.disconnect(0);
    s.advance(millis(100));
    assert!(s.events().contains(&Event::Connect(3, "a:1".into())));
    s.connect_to_leader(3);
    s.acquire(secs(10));
    let request_id = s.expect_attempt(3).request_id;
    s.connect_to_leader(0);
    s.acquire(secs(10));
    s.expect_attempt(0);
    s.advance(millis(1));
    assert_eq!(s.core.links().len(), 4);
    s.grant(3, request_id, 7);
    s.advance(millis(1));
    assert_eq!(s.core.links().len(), 3);
}

#[test]
fn replaced_node_that_is_still_connected_is_bypassed() {
    let mut s = Script::discovered();
    s.topology(1, 9, "b:1", "new:1");
    s.topology(0, 1, "a:1", "a:1");
    assert_eq!(s.events(), [Event::Connect(3, "new:1".into())]);
    s.connect_to_leader(3);
    s.acquire(secs(10));
    s.expect_attempt(3);
}

#[test]
fn discovered_links_are_bounded() {
    let mut s = Script::discovered();
    for n in 0..=DISCOVERED_LINKS_MAX {
        s.topology(1, 9, "b:1", &format!("new-{n}:1"));
        if n < DISCOVERED_LINKS_MAX {
            s.connect_to_leader(3 + n);
        }
        s.acquire(secs(10));
        s.expect_attempt(s.core.route().unwrap());
        s.core.links.last_mut().unwrap().topology.own_address = "old:1".into();
    }
    assert_eq!(s.core.links().len(), 3 + DISCOVERED_LINKS_MAX);
    s.disconnect(3);
    assert_eq!(
        *s.core.links()[3].address,
        format!("new-{DISCOVERED_LINKS_MAX}:1")
    );
}
