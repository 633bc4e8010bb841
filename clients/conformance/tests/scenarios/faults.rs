//! Real servers that crash, freeze or become unreachable.

use ticketing_harness::admin::metric;
use ticketing_harness::fake::Handshake;
use ticketing_harness::{
    Cluster, FaultProxy, NetworkFault, Options, RawClient, Result, Server, Signal, wait_until,
};

use crate::driver::{Driver, LEASE_MS, command};
use crate::script::Script;
use crate::{block_on, start_server};

const WAITERS: usize = 6;

/// Interleaves the waiters of two clients, so that only sequence numbers can restore their order.
/// `fault` must return once they have all resumed.
fn assert_order_survives(clients: &[Driver; 2], fault: impl FnOnce()) {
    let held = clients[0].acquire(&["k"]).ticket();
    let waiters: [_; WAITERS] = std::array::from_fn(|ahead| {
        let client = &clients[ahead % 2];
        let keys: &[&str] = if ahead % 3 == 0 { &["k", "z"] } else { &["k"] };
        let call = client.acquire(keys);
        assert_eq!(call.queued(), ahead);
        (client, call, keys)
    });
    fault();
    clients[0].release_across_faults(&held, &["k"]);
    for (client, call, keys) in waiters {
        client.release_across_faults(&call.ticket(), keys);
    }
}

fn assert_order_survives_signal(signal: Signal) -> Result {
    let cluster = Cluster::start()?;
    let clients = [(); 2].map(|()| Driver::start(&mut command(&cluster.root().join("client"))));
    assert_order_survives(&clients, || {
        let leader = cluster.leader().expect("a leader");
        cluster.signal(leader, signal).expect("send signal");
        let has_all = |slot| metric(cluster.admin(slot), "waiting") == WAITERS as u64;
        wait_until("all waiters have resumed", || {
            (0..3).filter(|&slot| slot != leader).any(has_all)
        });
    });
    Ok(())
}

#[test]
fn waiters_keep_their_order_across_leader_faults() -> Result {
    [Signal::KILL, Signal::STOP, Signal::TERM]
        .into_iter()
        .try_for_each(assert_order_survives_signal)
}

#[test]
fn waiters_keep_their_order_across_a_restart() {
    let mut server = Server::start(Options::shards(2));
    let clients = [(); 2].map(|()| Driver::single(server.address, true));
    assert_order_survives(&clients, || {
        server.kill();
        server.restart();
        server.wait_metric("waiting", WAITERS as u64);
    });
}

#[test]
fn lost_grant_does_not_block_the_key() {
    for (resume, keys) in [
        (false, &["k"][..]),
        (false, &["k", "z"]),
        (true, &["k"]),
        (true, &["k", "z"]),
    ] {
        let server = start_server();
        let mut other = RawClient::connect(server.address);
        let token = other.hold("k", 200);
        let proxy = block_on(FaultProxy::to(server.address));
        let client = Driver::single(proxy.address, resume);
        let waiter = client.acquire(keys);
        waiter.queued();
        server.wait_metric("waiting", 1);
        proxy.set(NetworkFault::BlackHole);
        other.release_held("k", token);
        server.wait_metric("waiting", 0);
        server.wait_metric("locks_held", keys.len() as u64);
        proxy.reset_and_heal();
        if resume {
            client.release(&waiter.ticket()).expect("released");
        } else {
            waiter.fails("indeterminate", &[]);
        }
        server.wait_metric("locks_held", 0);
    }
}

/// The server is scripted, because a real one would close the silent connection itself.
#[test]
fn silent_or_truncated_connection_is_indeterminate_without_resume() {
    for fault in [
        NetworkFault::BlackHole,
        NetworkFault::TruncateReplies(2),
        NetworkFault::TruncateReplies(22),
    ] {
        let script = Script::start([Handshake::single()]);
        let proxy = block_on(FaultProxy::to(script.servers[0].address));
        let client = Driver::single(proxy.address, false);
        let call = client.acquire_with(&["k"], 255_000, LEASE_MS, 0);
        let request = script.next();
        proxy.set(fault);
        request.grant(7, 0);
        call.fails("indeterminate", &[&proxy.address.to_string()]);
        proxy.reset_and_heal();
        script.wait_cancel(0, &request);
        assert_eq!(script.servers[0].received().len(), 1);
    }
}

#[test]
fn resuming_client_rides_out_random_resets() {
    let server = start_server();
    let proxy = block_on(FaultProxy::to(server.address));
    proxy.set(NetworkFault::Chaos {
        seed: 7,
        below: 3_000,
    });
    let client = Driver::single(proxy.address, true);
    let last_token = std::sync::Mutex::new(0);
    let contend = || {
        for _ in 0..40 {
            let ticket = client.acquire(&["k"]).ticket();
            let mut last_token = last_token.try_lock().expect("a single holder");
            assert!(ticket.token > *last_token);
            *last_token = ticket.token;
            std::thread::sleep(ticketing_harness::millis(1));
            drop(last_token);
            client.release_across_faults(&ticket, &["k"]);
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(contend))));
    server.wait_metric("locks_held", 0);
}

#[test]
fn silence_of_one_connection_makes_the_client_probe_the_idle_ones() {
    let (script, client) = Script::cluster(true);
    client.acquire_with(&["k"], 255_000, LEASE_MS, 0);
    let slot = script.next().slot;
    let [active, alive, dead] = [0, 1, 2].map(|it| &script.servers[(slot + it) % 3]);
    dead.mute();
    active.mute();
    wait_until("both dead connections are replaced", || {
        active.hellos().len() > 1 && dead.hellos().len() > 1
    });
    assert_eq!(alive.hellos().len(), 1);
}

#[test]
fn hook_reports_connection_changes() {
    let mut server = start_server();
    let (client, address) = (Driver::with_hook(server.address, "print"), server.address);
    let is_up = |event: &str| event == format!("connected\t{address}");
    client.hook_event(is_up);
    server.kill();
    let event = client.hook_event(|it| it.starts_with(&format!("disconnected\t{address}\t")));
    assert!(!event.ends_with('\t'), "the cause is missing");
    server.restart();
    client.hook_event(is_up);
}

#[test]
fn close_frees_no_held_lock() {
    let server = crate::start_server();
    let [holder, other] = [(); 2].map(|()| Driver::single(server.address, false));
    let ticket = holder.acquire(&["k"]).ticket();
    holder.close().expect("closed");
    other.release_token(ticket.token, &["k"]).expect("released");
}
