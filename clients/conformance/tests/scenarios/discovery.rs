//! Seeds, advertised addresses and fencing domains.

use ticketing_harness::fake::Handshake;
use ticketing_harness::{Cluster, Result, wait_until};

use crate::driver::{Config, Driver};
use crate::script::{Script, cluster_config};

/// Nothing listens on these ports.
const DEAD: [&str; 3] = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];

/// Redirects an acquire to `slot` until it arrives at the script's server number `server`.
#[track_caller]
fn assert_reaches(script: &Script, client: &Driver, slot: u8, server: usize) {
    let call = client.acquire(&["k"]);
    let mut request = script.next();
    while request.slot != server {
        request.reply(b'M', &[slot]);
        request = script.next();
    }
    request.grant(7, 0);
    call.ticket();
}

#[test]
fn one_followers_address_leads_to_every_node_over_tls() -> Result {
    let mut cluster = Cluster::create_with(&["--tls"])?;
    cluster.start_all()?;
    let (seed, identity) = ((cluster.leader()? + 1) % 3, cluster.fingerprint_hex());
    let ca = cluster.root().join("ca.pem");
    let upper = identity.to_uppercase();
    let extra = format!("identity = {upper:?}\ntls_ca = {ca:?}\ntoken_file = 't'\nresume = true");
    let config = Config::single(cluster.client_address(seed), &extra)
        .with_file("t", &cluster.token("client"));
    let client = config.start();
    assert_eq!(
        client.acquire(&["a"]).ticket().domain,
        format!("cluster:{identity}")
    );
    cluster.kill(seed)?;
    client.acquire(&["b"]).ticket();
    Ok(())
}

#[test]
fn rotated_seeds_are_preferred_to_advertised_addresses() {
    let script = Script::start([1, 2, 0].map(Handshake::slot));
    for (server, slot) in [1, 2, 0].into_iter().enumerate() {
        script.advertise(server, slot, 1, DEAD);
    }
    let client = script.cluster_config(true).start();
    script.wait_hellos(1);
    client.acquire(&["k"]);
    let mut server = script.next().slot;
    for term in 2..5 {
        // A client that takes positions for slots would choose the server after this one.
        server = (server + 1) % 3;
        script.announce(server, (server + 1) % 3, term);
        assert_eq!(script.next().slot, server);
    }
}

#[test]
fn follows_a_replacement_and_leaves_the_replaced_node() {
    let script = Script::start([0, 1, 1].map(Handshake::slot));
    let [seed, old, new] = [0, 1, 2].map(|it| script.servers[it].address.to_string());
    script.advertise(0, 0, 1, [&seed, &old, ""]);
    script.advertise(1, 1, 1, [&seed, &old, ""]);
    script.advertise(2, 1, 2, [&seed, &new, ""]);
    let client = cluster_config(&[&seed], true).start();
    assert_reaches(&script, &client, 1, 1);
    script.advertise(0, 0, 2, [&seed, &new, ""]);
    assert_reaches(&script, &client, 1, 2);
    wait_until("the old node is left", || script.servers[1].open() == 0);
}

#[test]
fn unreachable_leader_is_named_with_its_address() {
    let script = Script::redirecting(0, 2);
    script.advertise(0, 0, 1, DEAD);
    let client = script.cluster_config(true).start();
    client.wait_unavailable(&["slot 2", DEAD[2]]);
}

#[test]
fn single_nodes_domain_is_its_cluster_id() {
    let script = Script::start([Handshake::single()]);
    script.advertise(0, 0, 0, []);
    let client = Driver::single(script.servers[0].address, false);
    assert_eq!(
        script.hold(&client, "k").domain,
        format!("single:{}", "0c".repeat(16))
    );
}
