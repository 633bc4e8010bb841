//! The cost of a waiting room's requests, which go straight to one gateway, as a proxy's do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use ticketing_harness::site::{GatewayOptions, ROOM, Site};
use ticketing_harness::{Cluster, TIMEOUT, millis};
use ticketing_loadgen::room::browser::{Accept, Browser, Page};
use ticketing_loadgen::room::origin::Origin;
use tokio::task::JoinSet;

use crate::machine::cpu_time;
use crate::{Result, format_number, median};

const REQUESTS: [&str; 4] = ["join", "poll", "poll by reloading the page", "pass check"];

/// Requests per second, and the gateway's and the leader's CPU time per request in microseconds.
pub type Sample = [f64; 3];

/// The browsers that take turns on each connection.
type Groups = Vec<Vec<Browser>>;

/// Starts `cluster`, and measures each row of the [`table`] with about `visitors` requests.
pub fn round(cluster: Cluster, visitors: u32, connections: u32) -> Result<[Sample; 4]> {
    // One address and a few passes make all requests. The gateway still counts those of each pass.
    let settings = "--rate=10000/s --exempt-network=192.0.2.1 --pass-limit=600000/min";
    let site = Site::start(cluster, GatewayOptions::default(), settings)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut headers = HeaderMap::new();
    headers.insert("x-forwarded-for", "192.0.2.1".parse()?);
    let url = format!("http://{}", site.listeners()[0]).parse()?;
    let origin = Arc::new(Origin::new(&url, None, headers)?);
    let admitted = (0..connections).map(|_| Ok(vec![runtime.block_on(enter(&origin))?]));
    let mut admitted: Groups = admitted.collect::<Result<_>>()?;

    let each = visitors.div_ceil(connections);
    let requests = each * connections;
    let pids = [
        site.gateways[0].process.pid(),
        site.cluster.pid(site.cluster.leader()?),
    ];
    let measure = |groups: &mut Groups, accept| -> Result<Sample> {
        let (before, began) = ([cpu_time(pids[0])?, cpu_time(pids[1])?], Instant::now());
        *groups = runtime.block_on(load(&origin, std::mem::take(groups), each, accept))?;
        let us_each = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(requests);
        Ok([
            f64::from(requests) / began.elapsed().as_secs_f64(),
            us_each(cpu_time(pids[0])?.saturating_sub(before[0])),
            us_each(cpu_time(pids[1])?.saturating_sub(before[1])),
        ])
    };
    site.room("pause")?;
    let group = |_| Vec::from_iter((0..each).map(|_| Browser::default()));
    let mut waiting = Vec::from_iter((0..connections).map(group));
    Ok([
        measure(&mut waiting, Accept::Json)?,
        measure(&mut waiting, Accept::Json)?,
        measure(&mut waiting, Accept::Html)?,
        measure(&mut admitted, Accept::Html)?,
    ])
}

/// The medians of the rounds of each shard count, in Markdown. `None` is the server's default count.
pub fn table(results: &[(Option<u16>, Vec<[Sample; 4]>)]) -> String {
    let mut text = "| request | shards | per second | gateway, CPU us | leader, CPU us |\n\
                    |---|--:|--:|--:|--:|\n"
        .to_owned();
    for (shards, rounds) in results {
        let shards = shards.map_or("default".to_owned(), |it| it.to_string());
        for (row, name) in REQUESTS.iter().enumerate() {
            let cell = |at: usize| format_number(median(rounds.iter().map(|it| it[row][at])));
            text += &format!(
                "| {name} | {shards} | {} |\n",
                [0, 1, 2].map(cell).join(" | ")
            );
        }
    }
    text
}

async fn enter(origin: &Origin) -> Result<Browser> {
    let (mut browser, began) = (Browser::default(), Instant::now());
    loop {
        match browser
            .load(origin, &format!("/rooms/{ROOM}"), Accept::Json)
            .await?
        {
            Page::Shop => return Ok(browser),
            page if began.elapsed() > TIMEOUT => {
                return Err(format!("cannot enter: {page:?}").into());
            }
            _ => tokio::time::sleep(millis(10)).await,
        }
    }
}

/// Sends `each` requests for every group. A refusal would be cheap, so it is an error.
async fn load(
    origin: &Arc<Origin>,
    groups: Groups,
    each: u32,
    accept: Accept,
) -> Result<Groups, String> {
    let tasks = groups.into_iter().map(|mut group| {
        let (origin, target) = (Arc::clone(origin), format!("/rooms/{ROOM}"));
        async move {
            for index in (0..group.len()).cycle().take(each as usize) {
                let browser = &mut group[index];
                match (
                    browser.has_pass(),
                    browser.load(&origin, &target, accept).await?,
                ) {
                    (true, Page::Shop) | (false, Page::Room(None)) => {}
                    (false, Page::Room(Some(status))) if status.uncalled().is_some() => {}
                    (_, page) => return Err(format!("unexpected response: {page:?}")),
                }
            }
            Ok(group)
        }
    });
    JoinSet::from_iter(tasks)
        .join_all()
        .await
        .into_iter()
        .collect()
}
