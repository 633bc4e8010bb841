//! The cost of an acquire/release pair, by client library and by key set size.

use ticketing_client::Client;
use ticketing_loadgen::local::{Launcher, LocalService};

use crate::measure::{KeyOrder, LEASE, Length, Measured, Workload};
use crate::published_client::PublishedClient;
use crate::throughput::System;
use crate::{Result, median};

/// Measured rounds. Round 0 is an additional warm-up.
const ROUNDS: usize = 3;
const SET_COST_RATIO_MAX: f64 = 2.0;

/// Compares the CPU time of `ticketing-client` and the crates.io client. Both talk to the same
/// minimal in-memory server.
pub async fn client_cpu(launcher: &Launcher, pairs: u64) -> Result<()> {
    let service = System::Ceiling("memory").start(launcher)?;
    // The minimal server does not implement the protocol extension.
    let client = Client::single(&service.target.addresses[0])
        .plain_v3()
        .connect()?;
    client.ready(LEASE).await?;
    let published = PublishedClient::connect(&service.target).await?;
    let workload = workload(32, KeyOrder::RoundRobin, 1);
    let (length, pids) = (Length::Pairs(pairs), service.pids());
    for round in 0..=ROUNDS {
        let before = client.stats();
        let measured = workload.run(vec![client.clone()], length, &pids).await?;
        let after = client.stats();
        let reference = workload.run(vec![published.clone()], length, &pids).await?;
        if round > 0 {
            println!("published client {reference}");
            println!(
                "ticketing-client {measured}; {:.1} requests/write, {:.1} replies/read",
                2.0 * pairs as f64 / (after.writes - before.writes) as f64,
                2.0 * pairs as f64 / (after.reads - before.reads) as f64
            );
        }
    }
    Ok(())
}

/// Fails if a set of four keys takes more than twice the CPU or wall time of a single key.
pub async fn set_cost(launcher: &Launcher, pairs: u64) -> Result<()> {
    let mut worst = 0.0_f64;
    for durability in ["sync", "memory"] {
        let service = System::Single(durability).start(launcher)?;
        let (client, pids) = (connect(&service).await?, service.pids());
        for (name, keys, order) in [
            ("contended", 32, KeyOrder::RoundRobin),
            ("uncontended", 64, KeyOrder::PerTask),
        ] {
            let length = Length::Pairs(pairs);
            let run = |size| workload(keys, order, size).run(vec![client.clone()], length, &pids);
            let cpu_us = |run: &Measured| run.client_cpu_us + run.total_server_cpu_us();
            let (mut cpu, mut time) = (Vec::new(), Vec::new());
            for round in 0..=ROUNDS {
                let (key, set) = (run(1).await?, run(4).await?);
                if round > 0 {
                    println!("  1 key  {key}\n  4 keys {set}");
                    cpu.push(cpu_us(&set) / cpu_us(&key));
                    time.push(key.pairs_per_s / set.pairs_per_s);
                }
            }
            let [cpu, time] = [cpu, time].map(median);
            println!(
                "{durability}, {name}: locking 4 keys takes {cpu:.2}x the CPU and {time:.2}x the \
             time of locking 1 key"
            );
            worst = worst.max(cpu).max(time);
        }
    }
    if worst > SET_COST_RATIO_MAX {
        return Err(format!(
            "acquiring a key set costs {worst:.2}x as much as a single key (limit \
         {SET_COST_RATIO_MAX}x)"
        )
        .into());
    }
    Ok(())
}

fn workload(keys: u32, order: KeyOrder, set_size: u32) -> Workload {
    Workload {
        keys,
        order,
        set_size,
        yields: false,
        ..Workload::contended(0)
    }
}

async fn connect(service: &LocalService) -> Result<Client> {
    let client = Client::single(&service.target.addresses[0]).connect()?;
    client.ready(LEASE).await?;
    Ok(client)
}
