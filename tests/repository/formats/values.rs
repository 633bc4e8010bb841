//! The parts that the samples of several formats share. Each `n` gives other values.

use std::num::NonZeroU32;

use ticketing_core::locks::{Attempt, ClientId, KeySet, MaxHolders, Modes, Owner};
use ticketing_core::rooms::{Closer, Header, NumberState, Settings};
use ticketing_protocol::extension::{HealthCheck, HealthFailure, SigningKey};
use ticketing_raftlog::admission::Reason;
use ticketing_raftlog::raft::{Config, ConfigEntry, EntryId, Exclusion, Replacement, Slot};
use ticketing_raftlog::{ClusterId, LogIndex, NodeId, Term};

pub const CLUSTER: ClusterId = ClusterId([0xc1; 16]);

/// Takes its items in a cycle.
pub fn pick<T: Clone>(items: &[T], n: u32) -> T {
    items[n as usize % items.len()].clone()
}

pub fn is_odd(n: u32) -> bool {
    n % 2 == 1
}

/// Counts up from `first`, so that no two bytes are equal.
pub fn bytes<const N: usize>(first: u32) -> [u8; N] {
    std::array::from_fn(|at| (first as usize + at) as u8)
}

pub fn node(n: u32) -> NodeId {
    NodeId(bytes(n))
}

pub fn term(n: u32) -> Term {
    Term(n.into())
}

pub fn index(n: u32) -> LogIndex {
    LogIndex(n.into())
}

pub fn entry(n: u32) -> EntryId {
    EntryId {
        term: term(n + 1),
        index: index(n + 70),
    }
}

pub fn exclusion(n: u32) -> Exclusion {
    Exclusion {
        after: entry(n),
        slots: 1 << (n % 5),
    }
}

/// One voter, then three with a learner, then five. The last two replace a voter.
pub fn config(n: u32) -> Config {
    let nodes = [1, 2, 3, 4, 5, 6, 7].map(|first| node(n + 16 * first));
    let replacement = (!n.is_multiple_of(3)).then_some(Replacement {
        slot: Slot(n as u8 % 3),
        new: nodes[5],
    });
    let learners = &nodes[6..][..is_odd(n).into()];
    Config::joint(&nodes[..pick(&[1, 3, 5], n)], replacement, learners).unwrap()
}

pub fn config_entry(n: u32) -> ConfigEntry {
    ConfigEntry {
        index: index(n + 61),
        config: config(n),
    }
}

pub fn reasons() -> Vec<Reason> {
    Vec::from(every_variant!(Reason:
        OtherCluster, NotAMember, IncarnationMismatch, StaleStartCounter, LogLost, DuplicateProcess, Replaced, Forked,
    ))
}

pub fn key(n: u32) -> &'static [u8] {
    pick(&[b"a".as_slice(), b"seat/A-12"], n)
}

pub fn keys(n: u32) -> KeySet<'static> {
    let encoded = pick(&[b"\x02\x01a\x02bc".as_slice(), b"\x03\x01a\x01b\x01c"], n);
    KeySet::parse(encoded).unwrap()
}

/// With [`credential`] and [`max_holders`], the first 6 values of `n` give every combination of the optional parts.
pub fn attempt(n: u32) -> Option<Attempt> {
    let (acquire_id, sender) = pick(&[None, Some((n + 21, 0)), Some((0, n + 22))], n)?;
    Some(Attempt {
        owner: Owner {
            client: ClientId(bytes(n + 0x30)),
            acquire_id: acquire_id.into(),
        },
        number: NonZeroU32::new(n + 23).unwrap(),
        sender,
    })
}

pub fn credential(n: u32) -> u32 {
    pick(&[0, n + 24], n)
}

pub fn max_holders(n: u32) -> MaxHolders {
    let permits = MaxHolders::permits(3).unwrap();
    pick(&[MaxHolders::EXCLUSIVE, MaxHolders::SHARED, permits], n / 2)
}

pub fn modes(n: u32) -> Modes {
    Modes::from_iter([MaxHolders::EXCLUSIVE, max_holders(n)])
}

pub fn number_states() -> Vec<NumberState> {
    every_variant!(NumberState: Present, Absent, Abandoned, Called).into()
}

/// A room for each cause of a suspension, and one that is not suspended.
pub fn room_headers() -> impl Iterator<Item = Header> {
    let failures = every_variant!(HealthFailure: Unreachable, Error, Timeout, TextMissing);
    let suspensions = [None].into_iter().chain(failures.map(Some));
    suspensions.zip(0..).map(|(suspension, n)| Header {
        id: u64::from(n) + 31,
        key: SigningKey(bytes(n + 0x40)),
        settings: settings(n, suspension),
        issued: u64::from(n) + 2_000,
        called: u64::from(n) + 33,
        highest_called: u64::from(n) + 340,
        generation: n + 36,
        invited_generation: n + 35,
        invitations: u64::from(n) + 37..u64::from(n) + 38,
        last_session_end_s: n + 39,
        former_domain_until_s: n + 40,
    })
}

pub fn settings(n: u32, suspension: Option<HealthFailure>) -> Settings {
    let networks = ["192.0.2.0/24", "2001:db8::/48"].map(|text| text.parse().unwrap());
    let text = |text: &str| pick(&["", text], n).to_owned();
    Settings {
        rate_per_min: n + 600,
        session_s: n + 1_800,
        opens_at_unix_ms: u64::from(n) + 1_800_000_000_000,
        is_scheduled: is_odd(n),
        is_paused: is_odd(n / 2),
        closed_by: is_odd(n / 3).then_some(if is_odd(n / 2) {
            Closer::Operator
        } else {
            Closer::Shop
        }),
        draw: None,
        suspension,
        health_check: HealthCheck {
            url: text("http://a.test"),
            expect: text("ok"),
            timeout_ms: n + 2_000,
        },
        network_share_per_mille: n + 10,
        exempt_networks: networks[..pick(&[0, 2], n)].to_vec(),
        pass_limit_per_min: n + 1_200,
        cookie_domain: text("a.test"),
        title: text("Tour"),
        message: text("Tschüss"),
    }
}
