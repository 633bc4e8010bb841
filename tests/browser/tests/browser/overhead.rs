//! Measures how much the dashboard and a metrics scrape add to lock handoff latency with 10,000
//! contended keys.
//!
//! A browser on the same machine would distort the result, so the test replays the dashboard's HTTP
//! requests itself. It interleaves phases with and without them and takes the median p99 ratio. It
//! then opens the real dashboard to confirm that the replay matches its requests.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::Reply;

use crate::browser::Browser;

const KEYS: usize = 10_000;
const WAITERS_PER_KEY: usize = 2;
const BATCH_LEN: usize = 500;
/// Paces the handoffs well below the server's capacity.
const HANDOFF_INTERVAL: Duration = Duration::from_micros(500);

/// The paths that the dashboard polls, with requests per second.
const POLLED_PATHS: [(&str, usize); 5] = [
    ("/status", 2),
    ("/history", 1),
    ("/events", 1),
    ("/rooms", 1),
    ("/locks?prefix=&top=20", 1),
];
const SCRAPE: &str = "/metrics";

/// How many times to compare latency with and without dashboard polling. Many samples are needed,
/// because the ratio varies by a third or more.
const PAIRS: usize = 60;
/// One full polling cycle of the dashboard.
const PHASE: Duration = Duration::from_secs(1);
/// The allowed ratio of p99 latency with polling to p99 latency without it.
const RATIO_MAX: f64 = 1.1;
const BROWSER_DURATION: Duration = Duration::from_secs(10);
const REQUEST_SHARE_MIN: f64 = 0.7;

/// A client that holds every key and has more acquires queued for each, so that every release
/// immediately grants the lock to a waiter.
struct HotKeys {
    client: RawClient,
    tokens: Vec<u64>,
    next: usize,
}

impl HotKeys {
    fn acquire(server: &Server) -> Self {
        let mut client = RawClient::connect(server.address);
        let mut tokens = Vec::new();
        for first in (0..KEYS).step_by(BATCH_LEN) {
            let all = first..(first + BATCH_LEN).min(KEYS);
            let mut bytes = Vec::new();
            for key in all.clone() {
                for _ in 0..=WAITERS_PER_KEY {
                    bytes.extend(acquire(client.new_id(), &name(key), 250, 250));
                }
            }
            client.send_bytes(&bytes);
            // With one shard, the grants arrive in key order.
            tokens.extend(all.map(|_| granted(client.reply())));
        }
        Self {
            client,
            tokens,
            next: 0,
        }
    }

    /// Releases and re-requests keys for `duration`. Returns the p99 time from a release to the
    /// next grant.
    fn run_handoffs(&mut self, duration: Duration) -> Duration {
        let started = Instant::now();
        let mut latencies = Vec::new();
        while started.elapsed() < duration {
            let key = self.next;
            self.next = (key + 1) % KEYS;
            let mut bytes = release(self.client.new_id(), &name(key), self.tokens[key]);
            bytes.extend(acquire(self.client.new_id(), &name(key), 250, 250));
            let sent = Instant::now();
            self.client.send_bytes(&bytes);
            let mut next = None;
            let mut released = false;
            while next.is_none() || !released {
                match self.client.reply() {
                    Reply::Released { .. } => released = true,
                    reply => {
                        next = Some(granted(reply));
                        latencies.push(sent.elapsed());
                    }
                }
            }
            self.tokens[key] = next.expect("the loop above ends only after a grant");
            sleep(HANDOFF_INTERVAL.saturating_sub(sent.elapsed()));
        }
        latencies.sort_unstable();
        latencies[latencies.len() * 99 / 100]
    }
}

fn name(key: usize) -> String {
    format!("seat/{key}")
}

fn granted(reply: Reply) -> u64 {
    match reply {
        Reply::Acquired { token, .. } => token,
        other => panic!("not granted: {other:?}"),
    }
}

/// Replays the dashboard's requests, plus one scrape per second, while `running` is set.
fn poll(agent: &ureq::Agent, url: &str, running: &AtomicBool) {
    let get = |path: &str| {
        let (agent, url) = (agent.clone(), format!("{url}{path}"));
        spawn(move || {
            let mut response = agent.get(url).call().expect("reply");
            let into = &mut std::io::sink();
            std::io::copy(&mut response.body_mut().as_reader(), into).expect("read body")
        })
    };
    while running.load(Ordering::Relaxed) {
        let second = Instant::now();
        let mut requests = vec![get(SCRAPE)];
        for half in 0..2 {
            // Imitate the dashboard: send requests concurrently, and poll `/status` twice per
            // second.
            let due = POLLED_PATHS.iter().filter(|(_, times)| *times > half);
            requests.extend(due.map(|(path, _)| get(path)));
            let next = Duration::from_millis(500) * (half as u32 + 1);
            sleep(next.saturating_sub(second.elapsed()));
        }
        for response in requests {
            let bytes = response.join().expect("join thread");
            assert!(bytes > 0);
        }
    }
}

/// Disables deep CPU idle states while the file is open, because their wake-up latency would swamp
/// the measurement. Requires root.
fn keep_cores_awake() -> Option<File> {
    let mut latency = File::options()
        .write(true)
        .open("/dev/cpu_dma_latency")
        .ok()?;
    latency.write_all(&0_i32.to_ne_bytes()).ok()?;
    Some(latency)
}

#[test]
#[ignore = "benchmark: make system-test SUITE=dashboard-cost"]
fn polling_does_not_slow_lock_handoffs() {
    let _awake = keep_cores_awake();
    // Use memory durability, so that disk latency does not mask the overhead.
    let server = Server::start(Options::shards(1).durability("memory").default_log());
    let mut keys = HotKeys::acquire(&server);
    let url = format!("http://{}", server.admin);
    let agent = ureq::Agent::new_with_defaults();
    keys.run_handoffs(PHASE);

    let median = median_ratio(&mut keys, &agent, &url);
    println!(
        "p99 latency with dashboard polling is {median:.2}x that without (median of {PAIRS} \
     comparisons; limit {RATIO_MAX}x)"
    );
    check_real_dashboard(&url, &mut keys);
    assert!(median <= RATIO_MAX, "{median:.2}x");
}

/// The median of (p99 lock handoff latency while `url` is polled) / (p99 without polling).
fn median_ratio(keys: &mut HotKeys, agent: &ureq::Agent, url: &str) -> f64 {
    let mut ratios = Vec::new();
    for pair in 0..PAIRS {
        let mut baseline = Duration::ZERO;
        let mut polled = Duration::ZERO;
        // Alternate which measurement runs first, so that gradual changes in machine speed cancel
        // out.
        for polls in [pair % 2 == 0, pair % 2 != 0] {
            if !polls {
                baseline = keys.run_handoffs(PHASE);
                continue;
            }
            let running = AtomicBool::new(true);
            std::thread::scope(|scope| {
                scope.spawn(|| poll(agent, url, &running));
                polled = keys.run_handoffs(PHASE);
                running.store(false, Ordering::Relaxed);
            });
        }
        let ratio = polled.as_secs_f64() / baseline.as_secs_f64();
        println!("p99 {baseline:?} without polling, {polled:?} with: {ratio:.2}x");
        ratios.push(ratio);
    }
    ratios.sort_by(f64::total_cmp);
    ratios[PAIRS / 2]
}

fn check_real_dashboard(url: &str, keys: &mut HotKeys) {
    let browser = Browser::start();
    browser.open(&format!("{url}/"));
    wait_until("the page shows a key", || browser.text().contains("seat/"));
    browser.run("performance.clearResourceTimings()");
    let p99 = keys.run_handoffs(BROWSER_DURATION);
    let requests = browser.run(
        "return performance.getEntriesByType('resource').map((one) => one.name.slice(location.origin.length))",
    );
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for path in requests.as_array().expect("list") {
        // The replay omits `after_ms`, so it fetches the whole history and overstates the cost.
        let path = path.as_str().expect("path").split("?after_ms=").next();
        *counts.entry(path.expect("path")).or_default() += 1;
    }
    println!("p99 with Chromium running: {p99:?}; requests in {BROWSER_DURATION:?}: {counts:?}");
    assert_eq!(
        counts.len(),
        POLLED_PATHS.len(),
        "the dashboard should request exactly the paths in POLLED_PATHS"
    );
    for (path, times) in POLLED_PATHS {
        let count = counts.get(path).copied().unwrap_or_default() as f64;
        let wanted = times as f64 * BROWSER_DURATION.as_secs_f64();
        assert!(
            count >= REQUEST_SHARE_MIN * wanted,
            "{path}: {count} requests, expected about {wanted}"
        );
        assert!(
            count <= wanted + 2.0,
            "{path}: the browser sent {count} requests, but the overhead test assumes only \
             {wanted}"
        );
    }
    let shown = browser.run(
        "return [document.body.classList.contains('stale'), document.getElementById('held').textContent, \
         document.querySelectorAll('#locks tr').length]",
    );
    let held = shown[1]
        .as_str()
        .expect("valid string")
        .replace([',', '.', ' '], "");
    assert_eq!(
        (&shown[0], held.as_str()),
        (&false.into(), "10000"),
        "{shown}"
    );
    assert_eq!(shown[2], 20, "the dashboard should list 20 locks");
}
