//! Who looks at a node costs its clients nothing: hand-overs of 10,000 hot keys take as long while the page is open
//! and the metrics are scraped as while nobody looks. `make page-cost` runs it, with an optimised server.
//!
//! A browser takes a core to itself while it draws, and what that costs clients on the same machine says nothing of
//! the server. So the page's requests are made by this process, which throws the answers away, and a scrape with them;
//! phases with and without them take turns, and the median of the pairs' ratios counts. Then the real page is opened
//! beside the same load, to see that it makes these requests and no others, as often, and shows what is there.

use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use ticketing_harness::raw::{acquire, release};
use ticketing_harness::{Options, RawClient, Server};
use ticketing_protocol::Reply;

const KEYS: usize = 10_000;
const WAITERS_PER_KEY: usize = 2;
/// Requests sent before their answers are read.
const AT_ONCE: usize = 500;
/// A hand-over begins so often: steady, and far from all that the server can do.
const EVERY: Duration = Duration::from_micros(500);

/// What the page asks for in a second, and how often.
const PAGE_ASKS: [(&str, usize); 4] = [
    ("/status", 2),
    ("/metrics", 1),
    ("/events", 1),
    ("/locks?top=20", 1),
];
const SCRAPE: &str = "/metrics";

/// Other work on the machine moves single ratios by a third and more, so there are many.
const PAIRS: usize = 60;
/// All that the page asks for comes once in it.
const PHASE: Duration = Duration::from_secs(1);
/// What the 99th percentile may be, as a multiple of that while nobody looks.
const AT_MOST: f64 = 1.1;
/// How long the real page is open, and which part of its requests it must have been able to make.
const PAGE_OPEN: Duration = Duration::from_secs(10);
const KEEPS_UP: f64 = 0.7;

/// A client that holds every key and stands in line for it, and hands one over after the other.
struct HotKeys {
    client: RawClient,
    tokens: Vec<u64>,
    next: usize,
}

impl HotKeys {
    fn gather(server: &Server) -> Self {
        let mut client = RawClient::connect(server.address);
        let mut tokens = Vec::new();
        for first in (0..KEYS).step_by(AT_ONCE) {
            let all = first..(first + AT_ONCE).min(KEYS);
            let mut bytes = Vec::new();
            for key in all.clone() {
                for _ in 0..=WAITERS_PER_KEY {
                    bytes.extend(acquire(client.new_id(), &name(key), 250, 250));
                }
            }
            client.send_bytes(&bytes);
            // One core, one line after the other: the first of each key is granted in their order.
            tokens.extend(all.map(|_| granted(client.reply())));
        }
        Self {
            client,
            tokens,
            next: 0,
        }
    }

    /// Hands keys over for so long, each to the first in its line, and stands in line again; gives what 99 in 100
    /// took at most, from the release to the next one's grant.
    fn hand_over_for(&mut self, how_long: Duration) -> Duration {
        let began = Instant::now();
        let mut took = Vec::new();
        while began.elapsed() < how_long {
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
                        took.push(sent.elapsed());
                    }
                }
            }
            self.tokens[key] = next.expect("waited for it");
            sleep(EVERY.saturating_sub(sent.elapsed()));
        }
        took.sort_unstable();
        took[took.len() * 99 / 100]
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

/// Asks for what the page asks for, at its pace, and for a scrape, while `wanted`.
fn look(agent: &ureq::Agent, url: &str, wanted: &AtomicBool) {
    let ask = |path: &str| {
        let (agent, url) = (agent.clone(), format!("{url}{path}"));
        spawn(move || {
            let mut answer = agent.get(url).call().expect("an answer");
            let into = &mut std::io::sink();
            std::io::copy(&mut answer.body_mut().as_reader(), into).expect("all of it")
        })
    };
    while wanted.load(Ordering::Relaxed) {
        let second = Instant::now();
        let mut asked = vec![ask(SCRAPE)];
        for turn in 0..2 {
            // As the page: all at once, the status twice.
            let due = PAGE_ASKS.iter().filter(|(_, times)| *times > turn);
            asked.extend(due.map(|(path, _)| ask(path)));
            let next = Duration::from_millis(500) * (turn as u32 + 1);
            sleep(next.saturating_sub(second.elapsed()));
        }
        for answer in asked {
            let bytes = answer.join().expect("answered");
            assert!(bytes > 0);
        }
    }
}

/// Keeps idle cores awake while it is held, which root can: waking one takes longer than what is measured here, and
/// another time each time.
fn keep_cores_awake() -> Option<File> {
    let mut latency = File::options()
        .write(true)
        .open("/dev/cpu_dma_latency")
        .ok()?;
    latency.write_all(&0_i32.to_ne_bytes()).ok()?;
    Some(latency)
}

#[test]
#[ignore = "measures, and needs chromium and chromium-driver: `make page-cost`"]
fn looking_at_ten_thousand_hot_keys_costs_their_clients_nothing() {
    let _awake = keep_cores_awake();
    // In memory, so that no disk hides what the server itself takes.
    let server = Server::start(Options::shards(1).durability("memory"));
    let mut keys = HotKeys::gather(&server);
    let url = format!("http://{}", server.admin);
    let agent = ureq::Agent::new_with_defaults();
    keys.hand_over_for(PHASE);

    let median = median_ratio(&mut keys, &agent, &url);
    println!("page-cost: median {median:.2}x of {PAIRS} pairs (bound {AT_MOST}x)");
    the_real_page_keeps_up(&url, &mut keys);
    assert!(median <= AT_MOST, "{median:.2}x");
}

/// How much longer hand-overs take while somebody looks: the median of pairs of phases.
fn median_ratio(keys: &mut HotKeys, agent: &ureq::Agent, url: &str) -> f64 {
    let mut ratios = Vec::new();
    for pair in 0..PAIRS {
        let mut alone = Duration::ZERO;
        let mut looked_at = Duration::ZERO;
        // Who is first changes, so that what drifts hits both.
        for looks in [pair % 2 == 0, pair % 2 != 0] {
            if !looks {
                alone = keys.hand_over_for(PHASE);
                continue;
            }
            let wanted = AtomicBool::new(true);
            std::thread::scope(|scope| {
                scope.spawn(|| look(agent, url, &wanted));
                looked_at = keys.hand_over_for(PHASE);
                wanted.store(false, Ordering::Relaxed);
            });
        }
        let ratio = looked_at.as_secs_f64() / alone.as_secs_f64();
        println!("page-cost: p99 {alone:?} alone, {looked_at:?} looked at: {ratio:.2}x");
        ratios.push(ratio);
    }
    ratios.sort_by(f64::total_cmp);
    ratios[PAIRS / 2]
}

fn the_real_page_keeps_up(url: &str, keys: &mut HotKeys) {
    let browser = Browser::start();
    browser.open(&format!("{url}/"));
    wait_until("the page shows a key", || browser.text().contains("seat/"));
    browser.run("performance.clearResourceTimings()");
    let p99 = keys.hand_over_for(PAGE_OPEN);
    let asked = browser.run(
        "return performance.getEntriesByType('resource').map((one) => one.name.slice(location.origin.length))",
    );
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for path in asked.as_array().expect("a list") {
        *counts.entry(path.as_str().expect("a path")).or_default() += 1;
    }
    println!(
        "page-cost: with Chromium on the same cores p99 {p99:?}; in {PAGE_OPEN:?} it asked {counts:?}"
    );
    assert_eq!(
        counts.len(),
        PAGE_ASKS.len(),
        "what is replayed is what the page asks"
    );
    for (path, times) in PAGE_ASKS {
        let count = counts.get(path).copied().unwrap_or_default() as f64;
        let wanted = times as f64 * PAGE_OPEN.as_secs_f64();
        assert!(count >= KEEPS_UP * wanted, "{path}: {count} of {wanted}");
        assert!(
            count <= wanted + 2.0,
            "{path}: {count}, replayed {wanted} times"
        );
    }
    let shown = browser.run(
        "return [document.body.classList.contains('stale'), document.getElementById('held').textContent, \
         document.querySelectorAll('#locks tr').length]",
    );
    let held = shown[1]
        .as_str()
        .expect("text")
        .replace([',', '.', ' '], "");
    assert_eq!(
        (&shown[0], held.as_str()),
        (&false.into(), "10000"),
        "{shown}"
    );
    assert_eq!(shown[2], 20, "the hottest keys");
}
