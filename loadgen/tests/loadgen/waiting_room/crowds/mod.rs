//! Crowds behind a proxy, with two gateways and three nodes of four shards. Each test prints its figures.
//!
//! Unless `FULL_SIZE` is set, the times and sizes that [`scaled`] marks are a fifth of the real ones.

mod cheaters;
mod outages;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Instant;

use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{binary, temp_dir};
use ticketing_harness::room_proxy::{ProxyKind, RoomProxy, Routes, TRUST_CLAIMED_ADDRESS};
use ticketing_harness::site::{GatewayOptions, ROOM, Site};
use ticketing_harness::usage::{anonymous_kib, raise_open_files};
use ticketing_harness::{
    Certificate, Cluster, FaultProxy, NetworkFault, Result, TIMEOUT, millis, secs, try_wait_for,
};

use super::rate::RateChecker;
use super::{Crowd, count, kill_all};

/// Each room's initial rate.
const RATE_PER_S: u64 = 10;

fn scaled(real: u64) -> u64 {
    match std::env::var_os("FULL_SIZE").is_some_and(|it| !it.is_empty() && it != "0") {
        true => real,
        false => real / 5,
    }
}

/// When the shop first saw each `Ticketing-Visitor`.
type Entries = Arc<Mutex<BTreeMap<u64, Instant>>>;
/// The visitors that came from the addresses of loadgen's scripts.
type Scripts = Arc<Mutex<BTreeSet<u64>>>;

struct Sale {
    site: Site,
    proxy: RoomProxy,
    entries: Entries,
    scripts: Scripts,
    is_shop_down: Arc<AtomicBool>,
    rate: RateChecker,
    began: Instant,
    /// The numbers up to this one belong to visitors who keep polling.
    polling: u64,
}

impl Sale {
    fn start() -> Result<Self> {
        Self::with_settings("")
    }

    fn with_settings(settings: &str) -> Result<Self> {
        let edits = [TRUST_CLAIMED_ADDRESS, ProxyKind::Nginx.without_redirect()];
        Self::behind(ProxyKind::Nginx, &edits, settings)
    }

    /// `settings` are the nodes'. Visitors that claim no other address are exempt from the network share.
    fn behind(kind: ProxyKind, edits: &[(&str, &str)], settings: &str) -> Result<Self> {
        raise_open_files();
        let mut cluster = Cluster::with_defaults(temp_dir(), binary(), &["--tls"])?;
        cluster.set_shards(4)?;
        cluster.add_settings(&format!(
            "{settings}\nlimits.room_presence_ms = {}",
            scaled(90_000)
        ))?;
        let options = GatewayOptions {
            certificate: Some(Certificate::new("gateway.internal,127.0.0.1")),
            overrides: format!(
                "room_poll_min_ms = {}\nroom_poll_max_ms = {}",
                scaled(2_000),
                scaled(30_000)
            ),
        };
        let room = format!("--rate={RATE_PER_S}/s --exempt-network=127.0.0.1");
        let site = Site::start(cluster, options, &room)?;
        let (shop, entries) = (
            TcpListener::bind("127.0.0.1:0").unwrap(),
            Entries::default(),
        );
        let routes = Routes {
            room: ROOM,
            shop: shop.local_addr().unwrap(),
            gateways: &site.listeners(),
            certificate: site.options.certificate.as_ref().unwrap(),
            edits,
        };
        let is_shop_down = Arc::default();
        let (recorded, is_down) = (Arc::clone(&entries), Arc::clone(&is_shop_down));
        let scripts = Scripts::default();
        let seen = Arc::clone(&scripts);
        std::thread::spawn(move || serve_shop(&shop, &recorded, &seen, &is_down));
        let (proxy, mut rate) = (RoomProxy::start(kind, &routes), RateChecker::default());
        rate.set_limit(0.0, RATE_PER_S as f64);
        Ok(Self {
            site,
            proxy,
            entries,
            scripts,
            is_shop_down,
            rate,
            began: Instant::now(),
            polling: 0,
        })
    }

    fn crowd(&self, visitors: u64, args: &str) -> Crowd {
        let url = format!("https://{}/tickets?day=1", self.proxy.tls_address);
        Crowd::start(&self.site, &url, &format!("--visitors {visitors} {args}"))
    }

    fn now_s(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Checks the rate and the order of the calls, and returns their total.
    fn check_calls(&mut self) -> Result<u64> {
        let (before_s, status) = (self.now_s(), self.site.status()?);
        let (called, highest) = (count(&status["called"]), count(&status["highest_called"]));
        self.rate.sample(before_s..self.now_s(), called)?;
        assert!(
            called >= highest.min(self.polling),
            "a number was skipped: {status}"
        );
        assert!(
            count(&status["issued"]) >= self.polling,
            "a number was lost: {status}"
        );
        Ok(called)
    }

    /// Checks the calls for `seconds` or until the crowd is done. Returns how many were made.
    fn watch(&mut self, crowd: &mut Crowd, seconds: u64) -> Result<u64> {
        let (began, before) = (Instant::now(), self.check_calls()?);
        loop {
            sleep(millis(500));
            let called = self.check_calls()?;
            if began.elapsed() >= secs(seconds) || !crowd.is_running() {
                return Ok(called - before);
            }
        }
    }

    /// Runs a room command, during which either rate may apply.
    fn operate(&mut self, command: &str, per_s: f64) -> Result {
        self.rate
            .set_limit(self.now_s(), self.rate.limit().max(per_s));
        self.site.room(command)?;
        self.rate.set_limit(self.now_s(), per_s);
        Ok(())
    }

    /// Waits for `seconds`, which must earn the room no calls.
    fn outage(&mut self, seconds: u64) {
        let per_s = self.rate.limit();
        self.rate.set_limit(self.now_s(), 0.0);
        sleep(secs(seconds));
        self.rate.set_limit(self.now_s(), per_s);
    }

    /// The share of the rate that reached the shop in the `seconds` after the first entry.
    fn rate_used(&self, seconds: u64) -> f64 {
        let entries = self.entries.lock().unwrap();
        let end = *entries.values().min().unwrap() + secs(seconds);
        // The room starts with 2 s of unused rate.
        entries.values().filter(|&&it| it < end).count() as f64
            / (RATE_PER_S * (seconds + 2)) as f64
    }

    fn assert_entered(&self, mut numbers: impl Iterator<Item = u64>) {
        let entries = self.entries.lock().unwrap();
        assert_eq!(
            numbers.find(|it| !entries.contains_key(it)),
            None,
            "this number never reached the shop"
        );
    }
}

fn serve_shop(listener: &TcpListener, entries: &Entries, scripts: &Scripts, is_down: &AtomicBool) {
    for mut stream in listener.incoming().flatten() {
        if is_down.load(Ordering::Relaxed) {
            continue;
        }
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
        for line in &head {
            if let Some(number) = line.strip_prefix("Ticketing-Visitor: ") {
                if head.iter().any(|line| line.contains(" 203.0.113.")) {
                    scripts.lock().unwrap().insert(number.parse().unwrap());
                }
                entries
                    .lock()
                    .unwrap()
                    .entry(number.parse().unwrap())
                    .or_insert_with(Instant::now);
            }
        }
        let _ =
            stream.write_all(b"HTTP/1.0 200 OK\r\nset-cookie: cart=1\r\ncontent-length: 0\r\n\r\n");
    }
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn changes_and_faults_keep_the_numbers_the_order_and_the_rate() -> Result {
    let (mut sale, visitors) = (Sale::start()?, scaled(50_000));
    sale.operate("pause", 0.0)?;
    let mut crowd = sale.crowd(visitors, &format!("--seconds {}", scaled(60)));
    sale.watch(&mut crowd, scaled(60))?;
    let all_wait = || {
        sale.site
            .status()
            .ok()
            .filter(|it| it["waiting"] == visitors)
    };
    if let Err(error) = try_wait_for("every visitor waits", all_wait) {
        crowd.stop();
        return Err(format!("{error}: {}", sale.site.status()?));
    }
    sale.polling = visitors;
    // These arrive during the faults, which may cost them the reply with their first number.
    let latecomers = sale.crowd(visitors / 50, &format!("--seconds {}", scaled(400)));

    type Step = fn(&mut Sale) -> Result;
    let steps: [(&str, Step); 9] = [
        ("opened", |it| it.operate("resume", RATE_PER_S as f64)),
        ("rate raised", |it| it.operate("set --rate 100/s", 100.0)),
        ("rate lowered", |it| it.operate("set --rate 50/s", 50.0)),
        ("paused", |it| it.operate("pause", 0.0)),
        ("resumed", |it| it.operate("resume", 50.0)),
        ("token rotated", |it| it.site.rotate_token()),
        ("leader killed", |it| {
            let leader = it.site.cluster.leader()?;
            it.site.cluster.kill(leader)?;
            it.check_calls()?;
            it.site.cluster.start_node(leader)
        }),
        ("gateways killed", |it| {
            it.site.gateways.clear();
            it.outage(15);
            it.site.start_gateways()
        }),
        ("cluster down", |it| {
            kill_all(&mut it.site.cluster)?;
            it.outage(15);
            it.site.cluster.start_all()
        }),
    ];
    for (name, step) in steps {
        step(&mut sale)?;
        let began = Instant::now();
        let per_s = sale.watch(&mut crowd, scaled(40))? as f64 / began.elapsed().as_secs_f64();
        println!(
            "faults: {name}, then {per_s:.1} calls/s of {}",
            sale.rate.limit()
        );
        assert!(per_s >= sale.rate.limit() / 2.0);
    }
    assert!(
        sale.check_calls()? < visitors / 2,
        "most visitors must wait through every fault"
    );
    sale.operate("set --rate 250/s", 250.0)?;
    sale.watch(&mut crowd, visitors / 250)?;
    let report = crowd.finish(TIMEOUT);
    assert_eq!(
        report["visitors"]["absent"], 0,
        "the machine is too slow to check every visitor"
    );
    sale.assert_entered(1..=visitors);
    assert_eq!(
        latecomers.finish(TIMEOUT)["visitors"]["entered"],
        visitors / 50
    );
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room-soak"]
fn slow_pollers_all_enter() -> Result {
    let (mut sale, seconds, interval_s) = (Sale::start()?, scaled(600), scaled(60));
    let visitors = RATE_PER_S * (seconds + 2);
    let mut crowd = sale.crowd(
        visitors,
        &format!("--slow 0.3 --slow-interval {interval_s} --failed-at-most 0"),
    );
    sale.watch(&mut crowd, seconds + interval_s)?;
    crowd.finish(TIMEOUT);
    sale.assert_entered(1..=visitors);
    let used = sale.rate_used(seconds);
    println!("slow pollers: {used:.3} of the rate was used");
    assert!(used >= 0.95);
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room-soak"]
fn visitors_who_leave_waste_little_of_the_rate() -> Result {
    let (mut sale, seconds, visitors) = (Sale::start()?, scaled(600), scaled(30_000));
    let args = format!(
        "--seconds {} --leave 0.7 --leave-within {seconds} --failed-at-most 0",
        scaled(60)
    );
    let mut crowd = sale.crowd(visitors, &args);
    sale.watch(&mut crowd, seconds + 1)?;
    assert!(count(&crowd.stop()["visitors"]["left"]) > visitors / 2);
    let used = sale.rate_used(seconds);
    println!("leaving: {used:.3} of the rate was used");
    assert!(used >= 0.8);
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn one_shot_visitors_cost_little() -> Result {
    let (mut sale, seconds) = (Sale::start()?, scaled(300));
    sale.crowd(5_000, "--seconds 0 --one-shot 1 --failed-at-most 0")
        .finish(TIMEOUT);
    let (visitors, began) = (RATE_PER_S * seconds, Instant::now());
    let mut crowd = sale.crowd(visitors, "--failed-at-most 0");
    sale.watch(&mut crowd, seconds)?;
    crowd.finish(2 * TIMEOUT);
    sale.assert_entered(5_001..=5_000 + visitors);
    let entries = sale.entries.lock().unwrap();
    let times = || entries.range(5_001..).map(|it| *it.1 - began);
    let (first, cost) = (
        times().min().unwrap(),
        times().max().unwrap().saturating_sub(secs(seconds)),
    );
    println!(
        "one-shot: the first visitor after them waited {first:.1?}, and the last {cost:.1?} longer"
    );
    assert!(first <= secs(15) && cost <= secs(15));
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn delayed_replies_only_delay() -> Result {
    let (mut sale, seconds) = (Sale::start()?, scaled(300));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let proxies =
        [0, 1, 2].map(|it| runtime.block_on(FaultProxy::to(sale.site.cluster.client_address(it))));
    kill_all(&mut sale.site.cluster)?;
    let mut config = std::fs::read_to_string(sale.site.client_config()).unwrap();
    for (slot, direct) in sale.site.cluster.client_addresses().iter().enumerate() {
        let address = proxies[slot].address.to_string();
        config = config.replace(direct, &address);
        // Otherwise the gateways could find a way around the proxies.
        let line = format!("advertise = '{address}'\ndata_dir");
        edit_config(&sale.site.cluster.node_dir(slot), &[("data_dir", &line)])?;
    }
    std::fs::write(sale.site.client_config(), config).unwrap();
    sale.site.cluster.start_all()?;
    sale.site.start_gateways()?;
    sale.crowd(10, "--seconds 1").finish(TIMEOUT);
    proxies
        .iter()
        .for_each(|it| it.set(NetworkFault::DelayReplies(secs(2))));

    let visitors = RATE_PER_S * seconds;
    let mut crowd = sale.crowd(
        visitors,
        &format!(
            "--seconds {} --connections 2048 --failed-at-most 0",
            scaled(30)
        ),
    );
    sale.watch(&mut crowd, seconds)?;
    let report = crowd.finish(secs(15));
    assert!(report["poll"]["p50_ms"].as_f64() >= Some(2_000.0));
    sale.assert_entered(1..=10 + visitors);
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room-soak"]
fn estimates_are_accurate_from_the_first_poll() -> Result {
    let (mut sale, seconds) = (Sale::start()?, scaled(600));
    let visitors = RATE_PER_S * seconds;
    let mut crowd = sale.crowd(visitors, "--failed-at-most 0");
    sale.watch(&mut crowd, seconds)?;
    let report = crowd.finish(TIMEOUT);
    for name in ["first_estimates", "estimates"] {
        let counts = ["accurate", "too_short", "too_long"].map(|it| count(&report[name][it]));
        let total: u64 = counts.iter().sum();
        assert!(
            total > visitors / 2 && counts[0] * 10 >= total * 9,
            "{name}: {counts:?}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn the_largest_crowd_takes_little_memory_and_blocks_no_lock() -> Result {
    let (sale, visitors) = (Sale::start()?, scaled(1_000_000));
    let site = &sale.site;
    let nodes_kib = || [0, 1, 2].map(|it| anonymous_kib(site.cluster.pid(it)));
    let gateways_kib = || [0, 1].map(|it| anonymous_kib(site.gateways[it].process.pid()));
    let (nodes_before, mut gateways_before) = (nodes_kib(), gateways_kib());
    let (mut node_growth, mut gateway_growth, mut locks) = (0, 0, 0);
    // Each visitor joins and polls once. As advised, they would poll 37,000 times a second.
    let mut crowd = sale.crowd(
        visitors,
        "--seconds 0 --slow 1 --slow-interval 1h --addresses 100000 --connections 128 --failed-at-most 0",
    );
    let mut issued = 0;
    while issued < visitors {
        sleep(secs(1));
        assert!(crowd.is_running() && sale.began.elapsed() < secs(1_200));
        // The keys vary, so that some share the room's shard.
        let key = format!("shop/seat-{locks}");
        let config = format!("--config={}", site.client_config().display());
        site.cluster
            .command(&["lock", &config, "--wait=0", &key, "--", "true"])?;
        (locks, issued) = (locks + 1, count(&site.status()?["issued"]));
        // A gateway's buffers grow with its connections at first.
        if issued < visitors / 4 {
            gateways_before = gateways_kib();
        }
        node_growth = node_growth.max(growth(nodes_before, nodes_kib()));
        gateway_growth = gateway_growth.max(growth(gateways_before, gateways_kib()));
    }
    let (status, loadgen_mib) = (site.status()?, anonymous_kib(crowd.process.pid()) / 1024);
    assert_eq!(crowd.stop()["visitors"]["arrived"], visitors);
    println!(
        "largest crowd: a node grew by {node_growth} KiB and a gateway by {gateway_growth} KiB; loadgen took \
         {loadgen_mib} MiB; {locks} locks were granted; {status}"
    );
    assert_eq!(
        ["waiting", "absent", "called"]
            .iter()
            .map(|it| count(&status[it]))
            .sum::<u64>(),
        visitors
    );
    assert!(node_growth <= 32 << 10 && gateway_growth <= 4 << 10);
    Ok(())
}

fn growth<const N: usize>(before: [u64; N], after: [u64; N]) -> u64 {
    (0..N)
        .map(|it| after[it].saturating_sub(before[it]))
        .max()
        .unwrap()
}
