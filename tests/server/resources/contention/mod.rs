//! Many clients at once, all asking for one key, with strangers beside them who never mean to:
//! nobody is lost, nobody is granted twice, the order is kept, and nothing is left behind.

mod attackers;
mod clients;

use std::time::{Duration, Instant};

use attackers::Strangers;
use clients::{Crowd, Visit};
use procfs::process::FDTarget;
use ticketing_harness::usage::{anonymous_kib, descriptors, raise_open_files};
use ticketing_harness::{Options, RawClient, Server, wait_until};

use crate::sandbox::inspectable;

/// How much longer the slowest hundredth of the hand-overs may take with strangers than without.
const RATIO_MOST: f64 = 2.0;

/// Rounds of which one must show that: other load on the machine only ever makes it worse.
const ROUNDS: usize = 3;

/// Anonymous memory that may stay behind: the allocator's own reserve.
const LEFT_BEHIND_KIB: u64 = 16 * 1024;

/// Clients that come one by one, each once the one before it is seen in line.
const IN_ORDER: u64 = 200;

const LIMITS: &str = "connections = 19000\nunauthenticated_connections = 16384";

/// In a second's run beside other tests the time of a hand-over says nothing, so
/// only what must never happen is judged here.
#[test]
fn a_crowd_with_strangers_beside_it() {
    assemble(1_000, 500, None);
}

#[test]
#[ignore = "make crowds"]
fn ten_thousand_clients_with_five_thousand_strangers_beside_them() {
    assemble(10_000, 5_000, Some(RATIO_MOST));
}

fn assemble(clients: usize, strangers: usize, ratio_most: Option<f64>) {
    let needed = (clients + strangers + 256) as u64;
    let open_files = raise_open_files();
    assert!(
        open_files >= needed,
        "needs {needed} open files: ulimit -n {open_files}"
    );
    let server =
        inspectable(|| Server::start(Options::shards(2).durability("memory").limits(LIMITS)));
    let pid = server.pid();
    let sockets = || {
        descriptors(pid)
            .iter()
            .filter(|fd| matches!(fd, FDTarget::Socket(_)))
            .count()
    };
    // Once through, so that what is made at the first use is there.
    check(
        &Crowd::gather(server.address, "warm", clients).visits,
        clients,
    );
    server.wait_metric("connections", 0);
    let (fds_before, memory_before) = (sockets(), anonymous_kib(pid));

    let mut best = f64::INFINITY;
    let mut rounds = 0;
    for round in 1..=ROUNDS {
        rounds = round;
        let alone = Crowd::gather(server.address, "alone", clients);
        let p99_alone = check(&alone.visits, clients);
        drop(alone);
        server.wait_metric("connections", 0);

        let beside = Strangers::let_loose(server.address, strangers);
        let crowd = Crowd::gather(server.address, "beside", clients);
        let p99_beside = check(&crowd.visits, clients);
        drop(crowd);
        let ratio = p99_beside.as_secs_f64() / p99_alone.as_secs_f64();
        println!(
            "{clients} clients: hand-over p99 {p99_alone:?}; with {strangers} strangers \
             {p99_beside:?}: {ratio:.2} x"
        );
        best = best.min(ratio);
        if round == 1 {
            exact_order(&server);
        }
        println!("strangers came {} times", beside.send_away());
        if ratio_most.is_none_or(|most| best <= most) {
            break;
        }
    }

    wait_until("the sockets are closed", || sockets() <= fds_before);
    server.wait_metric("waiting", 0);
    server.wait_metric("locks_held", 0);
    let memory_after = anonymous_kib(pid);
    println!("anonymous memory: {memory_before} KiB before, {memory_after} KiB after");
    assert!(memory_after <= memory_before + LEFT_BEHIND_KIB);
    assert_eq!(server.metric("grants_rejected"), 0);
    if let Some(most) = ratio_most {
        println!(
            "strangers make the slowest hundredth of the hand-overs {best:.2} times as long \
             (at most {most:.1}; the best of {rounds} rounds, of {ROUNDS} at most)"
        );
    }
    assert!(
        ratio_most.is_none_or(|most| best <= most),
        "strangers make hand-overs slow: {best:.2} x"
    );
}

/// Everybody once, one after the other; the 99th percentile of the hand-over times.
fn check(visits: &[Visit], clients: usize) -> Duration {
    assert_eq!(visits.len(), clients, "nobody is lost");
    let mut visits: Vec<&Visit> = visits.iter().collect();
    visits.sort_unstable_by_key(|visit| visit.released);
    let mut hand_overs = Vec::new();
    for pair in visits.windows(2) {
        let (before, after) = (pair[0], pair[1]);
        assert!(before.token < after.token, "tokens grow in release order");
        assert!(
            before.released <= after.granted,
            "{} was granted while {} was held",
            after.token,
            before.token
        );
        hand_overs.push(after.granted - before.released);
    }
    hand_overs.sort_unstable();
    let at = |percent: usize| hand_overs[(hand_overs.len() - 1) * percent / 100];
    let retries: u32 = visits.iter().map(|visit| visit.tries - 1).sum();
    let slowest = visits.iter().map(|visit| visit.connected_after).max();
    println!(
        "{clients} clients: hand-over p50 {:?}, p99 {:?}, most {:?}; slowest connection {slowest:?}; \
         {retries} connections tried again",
        at(50),
        at(99),
        at(100)
    );
    at(99)
}

/// Clients that are seen in line one after the other get their turn in that order.
fn exact_order(server: &Server) {
    let started = Instant::now();
    let mut holder = RawClient::connect(server.address);
    let first = holder.hold("order", 250);
    let mut line: Vec<RawClient> = (0..IN_ORDER)
        .map(|_| RawClient::connect(server.address))
        .collect();
    for (place, client) in line.iter_mut().enumerate() {
        client.send_acquire("order", 255, 250);
        server.wait_metric("waiting", place as u64 + 1);
    }
    holder.release_held("order", first);
    let mut last = first;
    for (place, client) in line.iter_mut().enumerate() {
        // Only the one whose turn it is gets an answer, so waiting for the next in line here
        // fails by itself should somebody else have been chosen.
        match client.reply() {
            ticketing_protocol::Reply::Acquired { token, .. } => {
                assert!(token > last, "place {place}");
                last = token;
                client.release_held("order", token);
            }
            other => panic!("place {place}: {other:?}"),
        }
    }
    println!("{IN_ORDER} in exact order, in {:?}", started.elapsed());
}
