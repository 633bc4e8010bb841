//! Clients find the nodes and their fencing domain from any one address.

use ticketing_client::{AcquireOptions, Builder, Client};
use ticketing_harness::cluster::edit_config;
use ticketing_harness::{Cluster, Options, Ports, Result, Server, TIMEOUT, eventually, millis};

fn client_of(cluster: &Cluster, slots: &[usize]) -> Builder {
    let seeds = slots
        .iter()
        .map(|&slot| cluster.client_address(slot).to_string());
    Client::cluster(seeds, cluster.fingerprint_hex())
        .token(cluster.token("client"))
        .resume(true)
}

async fn lock_and_release(client: &Client) {
    let ticket = client
        .acquire("seat", AcquireOptions::lease(TIMEOUT).wait(TIMEOUT))
        .await;
    ticket.unwrap().release().await.unwrap();
}

#[tokio::test]
#[ignore = "slow: make slow-tests"]
async fn one_followers_address_outlasts_the_replacement_of_every_node() -> Result {
    let (mut cluster, ports) = (Cluster::create_with(&["--tls"])?, Ports::reserve());
    cluster.start_all()?;
    let follower = (cluster.leader()? + 1) % 3;
    let connect = || {
        client_of(&cluster, &[follower])
            .tls_ca(cluster.root().join("ca.pem"))
            .connect()
            .unwrap()
    };
    let (busy, idle) = (connect(), connect());
    lock_and_release(&busy).await;
    lock_and_release(&idle).await;
    let replaced = tokio::task::spawn_blocking(move || {
        for slot in (follower..follower + 3).map(|it| it % 3) {
            cluster
                .replace_on(slot, [127, 0, 0, 2].into(), ports.first + slot as u16)
                .unwrap();
        }
        (cluster, ports)
    });
    while !replaced.is_finished() {
        lock_and_release(&busy).await;
        tokio::time::sleep(millis(25)).await;
    }
    let _running = replaced.await.unwrap();
    for client in [busy, idle] {
        lock_and_release(&client).await;
        eventually("only the seed and the new nodes remain", || {
            (client.links().len(), client.stats().links_up) == (4, 3)
        })
        .await;
    }
    Ok(())
}

#[tokio::test]
async fn seeds_in_any_order_replace_unreachable_advertised_addresses() -> Result {
    let mut cluster = Cluster::create()?;
    for slot in 0..3 {
        let line = format!("advertise = '127.0.0.1:{}'\ndata_dir", slot + 1);
        edit_config(&cluster.node_dir(slot), &[("data_dir", &line)])?;
    }
    cluster.start_all()?;
    let leader = cluster.leader()?;
    let client = client_of(&cluster, &[(leader + 1) % 3]).connect().unwrap();
    let expected = format!(
        "slot {leader}, is unreachable at 127.0.0.1:{}: Connection refused",
        leader + 1
    );
    let (options, began) = (
        AcquireOptions::lease(TIMEOUT).wait(millis(300)),
        std::time::Instant::now(),
    );
    while let Err(error) = client.acquire("seat", options).await
        && !error.to_string().contains(&expected)
        && cluster.leader()? == leader
    {
        assert!(began.elapsed() < TIMEOUT, "{error}");
    }
    assert!(client.stats().granted == 0 || cluster.leader()? != leader);
    let client = client_of(&cluster, &[1, 2, 0]).connect().unwrap();
    lock_and_release(&client).await;
    cluster.kill(leader)?;
    lock_and_release(&client).await;
    Ok(())
}

#[tokio::test]
async fn single_nodes_domain_belongs_to_its_data_and_not_its_address() {
    let domain = async |host: &str, server: &Server| {
        let client = Client::single(format!("{host}:{}", server.address.port()))
            .connect()
            .unwrap();
        let ticket = client
            .acquire(host, AcquireOptions::lease(TIMEOUT).wait(TIMEOUT))
            .await
            .unwrap();
        assert_eq!(client.domain(), Some(ticket.domain()));
        ticket.domain()
    };
    let [mut server, other] = [(); 2].map(|()| Server::start(Options::shards(2)));
    let first = domain("127.0.0.1", &server).await;
    server.kill();
    server.restart();
    assert_ne!(domain("127.0.0.1", &other).await, first);
    if !ticketing_harness::skips_without("localhost") {
        assert_eq!(domain("localhost", &server).await, first);
    }
}
