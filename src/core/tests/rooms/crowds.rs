//! Whole sales with visitors that are slow or leave, at 600 calls a minute.

use std::collections::BTreeMap;

use super::*;

const VISITORS: u64 = 30_000;
const SALE_MS: u64 = 900_000;

#[derive(Clone, Copy)]
struct Behavior {
    /// The least time between polls.
    interval_ms: u64,
    leaves_at_ms: u64,
}

const PATIENT: Behavior = Behavior {
    interval_ms: 0,
    leaves_at_ms: u64::MAX,
};

/// Returns the time of each number's entry.
fn sale(behavior_of: impl Fn(u64) -> Behavior) -> BTreeMap<u64, u64> {
    let mut cluster = Cluster::new(Settings::new(600));
    cluster.join(VISITORS as usize);
    let mut polls = BTreeMap::<u64, Vec<u64>>::new();
    for number in 1..=VISITORS {
        polls
            .entry(behavior_of(number).interval_ms.max(2_000))
            .or_default()
            .push(number);
    }
    let mut entries = BTreeMap::new();
    while let Some((now_ms, numbers)) = polls.pop_first().filter(|it| it.0 <= SALE_MS) {
        cluster.run(now_ms - cluster.now.ms);
        for number in numbers
            .into_iter()
            .filter(|&it| now_ms < behavior_of(it).leaves_at_ms)
        {
            match cluster.poll(number) {
                RoomReply::Called { delay_ms, .. } => {
                    entries.insert(number, now_ms + u64::from(delay_ms));
                }
                RoomReply::Waiting { ahead, .. } => {
                    let advised_ms = (u64::from(ahead) * 100 / 4)
                        .clamp(2_000, 30_000)
                        .next_multiple_of(500);
                    polls
                        .entry(now_ms + advised_ms.max(behavior_of(number).interval_ms))
                        .or_default()
                        .push(number);
                }
                other => panic!("number {number} got {other:?}"),
            }
        }
    }
    entries
}

#[test]
fn visitors_that_poll_once_a_minute_enter_and_waste_no_rate() {
    let entries = sale(|it| Behavior {
        interval_ms: if it % 10 < 3 { 60_000 } else { 0 },
        ..PATIENT
    });
    assert!((1..=8_900).all(|it| entries.contains_key(&it)));
    assert!(entries.len() <= 9_020);
}

#[test]
fn visitors_that_leave_waste_little_rate() {
    let entries = sale(|it| match it % 10 {
        ..7 => Behavior {
            leaves_at_ms: fastrand::Rng::with_seed(it).u64(..600_000),
            ..PATIENT
        },
        _ => PATIENT,
    });
    let in_ten_minutes = entries.values().filter(|&&it| it <= 600_000).count();
    assert!(in_ten_minutes >= 4_800, "{in_ten_minutes}");
}

#[test]
fn visitors_that_ask_once_cost_ten_seconds() {
    let entries = sale(|it| match it {
        ..=5_000 => Behavior {
            leaves_at_ms: 0,
            ..PATIENT
        },
        _ => PATIENT,
    });
    assert!(entries.len() >= 8_880, "{}", entries.len());
}
