//! The harness stops waiting for a node that has exited, and names the cause.

use std::fs;

use ticketing_harness::{Cluster, Options, Result, Server, Signal, try_wait_for};

#[track_caller]
fn assert_fails<T>(result: Result<T>, cause: &str) {
    let error = result.err().unwrap_or_default();
    assert!(error.contains(cause), "{error}");
}

#[test]
fn a_crash_ends_every_wait_of_its_test() {
    let server = Server::start(Options::shards(1));
    server.signal(Signal::ABORT);
    assert_fails(try_wait_for("never", || None::<()>), "signal 6");
    assert_eq!(try_wait_for("already", || Some(1)), Ok(1));

    let mut polls = 0..;
    let wait = move || try_wait_for("the second poll", || polls.next().filter(|it| *it > 0));
    assert_eq!(std::thread::spawn(wait).join().unwrap(), Ok(1));
}

#[test]
fn a_node_that_cannot_start_fails_the_wait_with_its_error() -> Result {
    let mut cluster = Cluster::create()?;
    fs::write(cluster.node_dir(0).join("ticketing.toml"), "nonsense").unwrap();
    assert_fails(cluster.start_node(0), "slot 0 is not running");
    assert_fails(cluster.wait_listening(0), "ticketing.toml, line 1");
    assert_fails(cluster.wait_until("never", || false), "code 2");
    Ok(())
}

#[test]
fn no_wait_outlasts_the_killed_nodes_that_it_needs() -> Result {
    let mut cluster = Cluster::start()?;
    let leader = cluster.leader()?;
    cluster.kill(leader)?;
    assert_fails(cluster.wait_listening(leader), "is not running");
    assert_fails(cluster.wait_caught_up(leader), "is not running");
    cluster.signal(cluster.leader()?, Signal::KILL)?;
    try_wait_for("the leader is gone", || cluster.leader().err())
        .map(|error| assert!(error.contains("most nodes have exited"), "{error}"))
}
