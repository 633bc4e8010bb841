//! Crowds of full size behind HAProxy, on default settings. Each test prints its figures.

use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{scope, sleep};
use std::time::Instant;

use serde_json::{Value, json};
use ticketing_harness::gateway::{Caller, post};
use ticketing_harness::process::{binary, dying_with_parent, temp_dir};
use ticketing_harness::{Cluster, Process, Signal, raw, secs, usage, wait_until};

use super::{ANY_ORDER, Site, buyers, finish};

const CROWD: &str = "--buyers 50000 --seconds 0 --open-late --permits 200 --hold 100";

/// The tests that need the whole machine take turns. The others mostly sleep.
fn alone() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::new(());
    MACHINE.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Proxied {
    site: Site,
    front: SocketAddr,
    _proxy: Process,
}

impl Proxied {
    fn start() -> Self {
        let cluster = Cluster::with_defaults(temp_dir(), binary(), &["--tls"]).unwrap();
        let site = Site::start(cluster, None);
        let front = SocketAddr::from(([127, 0, 0, 1], site.ports.first + 2));
        let [first, second] = [0, 1].map(|it| site.gateways[it].address);
        let config = site.cluster.root().join("haproxy.cfg");
        let text = format!(
            "listen gateways\n bind {front}\n mode http\n balance roundrobin\n timeout connect 2s\n \
             timeout client 270s\n timeout server 270s\n retry-on conn-failure\n option redispatch 1\n \
             server first {first}\n server second {second}\n"
        );
        std::fs::write(&config, text).unwrap();
        let _proxy = Process::spawn(dying_with_parent("haproxy").args(["-db", "-f"]).arg(config));
        wait_until("the proxy listens", || TcpStream::connect(front).is_ok());
        Self {
            site,
            front,
            _proxy,
        }
    }

    fn spawn(&self, args: &str) -> Process {
        let log = std::fs::File::create(self.site.cluster.root().join("loadgen.log")).unwrap();
        Process::spawn(
            buyers(&format!(
                "--gateway http://{} --connections 256 {args}",
                self.front
            ))
            .stderr(log),
        )
    }
}

/// Checks that a queue of `places_min` formed.
fn figures(name: &str, places_min: u64, loadgen: Process) -> Value {
    let report = finish(loadgen);
    let [seconds, outcomes, queues, room] =
        ["measured_s", "outcomes", "queues", "room"].map(|it| &report[it]);
    println!("{name}: {seconds} s, {outcomes}\n  {queues}\n  {room}");
    assert!(room["peak_places"].as_u64() >= Some(places_min));
    report
}

/// Runs `step` for each number below `count`, on 32 connections. Returns the steps per second.
fn rate(address: SocketAddr, count: usize, step: impl Fn(&mut Caller, usize) + Sync) -> f64 {
    let (began, step) = (Instant::now(), &step);
    scope(|scope| {
        for first in 0..32 {
            let mut caller = Caller(std::io::BufReader::new(raw::open(address).unwrap()));
            scope.spawn(move || {
                (first..count)
                    .step_by(32)
                    .for_each(|it| step(&mut caller, it))
            });
        }
    });
    count as f64 / began.elapsed().as_secs_f64()
}

fn call(caller: &mut Caller, operation: &str, body: &Value) -> Value {
    caller
        .call(&post(operation, "host: localhost\r\n", body))
        .json()
}

fn place(number: usize) -> Value {
    json!({"key": "room-0", "id": number.to_string(), "permits": 200, "lease_s": 250, "wait_s": 7200,
        "block_s": 0, "dismissible": true})
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn a_crowd_is_admitted_in_order() {
    let (_alone, it) = (alone(), Proxied::start());
    let report = figures(
        "in order",
        50_000,
        it.spawn(&format!("{CROWD} --failed-at-most 0")),
    );
    assert_eq!(report["outcomes"]["granted"], 50_000);
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn a_crowd_survives_the_leader_and_the_gateways() {
    let (_alone, mut it) = (alone(), Proxied::start());
    let (began, loadgen) = (Instant::now(), it.spawn(&format!("{CROWD} {ANY_ORDER}")));
    let log = it.site.cluster.root().join("loadgen.log");
    while !std::fs::read_to_string(&log).unwrap().contains("is open") {
        assert!(began.elapsed() < secs(300), "the room should open");
        sleep(secs(1));
    }
    let faults = [
        ("leader killed", Site::kill_leader as fn(&mut Site)),
        ("gateway restarted", |it| {
            it.replace_gateway(0, Signal::TERM)
        }),
        ("gateway killed", |it| it.replace_gateway(1, Signal::KILL)),
    ];
    for (name, inject) in faults {
        sleep(secs(15));
        let (second, waiting) = (began.elapsed().as_secs(), it.site.metric("waiting"));
        println!("faults: {name} in second {second}, with {waiting} waiters");
        inject(&mut it.site);
    }
    assert_eq!(
        figures("faults", 50_000, loadgen)["outcomes"]["granted"],
        50_000
    );
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn buyers_that_leave_waste_few_permits() {
    let it = Proxied::start();
    let report = figures(
        "leaving",
        6_000,
        it.spawn("--buyers 8000 --open-late --permits 200 --hold 5s --leave 0.2"),
    );
    assert!(report["room"]["utilization"].as_f64() >= Some(0.7));
    assert!(report["room"]["left"].as_u64() > Some(1_400));
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn a_place_outlasts_the_longest_attempt() {
    let it = Proxied::start();
    let report = figures(
        "long wait",
        50,
        it.spawn("--buyers 53 --seconds 1 --permits 1 --hold 5s"),
    );
    let longest_ms = report["acquire"]["max_ms"].as_f64().unwrap();
    println!("long wait: the last buyer waited {longest_ms} ms");
    assert!(longest_ms > 255_000.0 && report["outcomes"]["granted"] == 53);
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn lost_responses_cost_no_permit() {
    let (_alone, it) = (alone(), Proxied::start());
    let args = "--buyers 5000 --seconds 0 --open-late --hold 100 --lose-responses 1 --double-click 0.2 --sleep 0.05 --sleep-for 5";
    assert_eq!(
        figures("lost responses", 1_000, it.spawn(args))["outcomes"]["granted"],
        5_000
    );
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn a_sold_out_room_writes_nothing() {
    let (_alone, it) = (alone(), Proxied::start());
    figures(
        "sold out",
        100,
        it.spawn("--buyers 1000 --seconds 0 --open-late --hold 100 --stock 400"),
    );
    let before = it.site.metric("last_index");
    let per_s = rate(it.front, 50_000, |caller, number| {
        assert_eq!(call(caller, "acquire", &place(number))["code"], "dismissed");
    });
    let entries = it.site.metric("last_index") - before;
    println!("sold out: 50000 acquires, at {per_s:.0}/s, added {entries} log entries");
    assert_eq!(entries, 0);
}

#[test]
#[ignore = "needs HAProxy: make system-test SUITE=waiting-room"]
fn a_gateway_holds_100k_places() {
    let (_alone, mut it) = (alone(), Proxied::start());
    // This test polls as fast as it can, not as advised.
    it.site.constants = "lateness_ms = 600000";
    it.site.replace_gateway(0, Signal::KILL);
    let (cluster, gateway) = (&it.site.cluster, &it.site.gateways[0]);
    for slot in 0..cluster.slots() {
        let path = cluster.node_dir(slot).join("credentials.toml");
        std::fs::write(
            &path,
            std::fs::read_to_string(&path).unwrap() + "acquires = 131072\n",
        )
        .unwrap();
        cluster.signal(slot, Signal::HUP).unwrap();
    }
    let pairs_per_s = rate(gateway.address, 20_000, |caller, number| {
        let key = format!("room/{number}");
        let grant = call(caller, "acquire", &json!({"key": key, "lease_s": 9}));
        assert_eq!(
            call(
                caller,
                "release",
                &json!({"key": key, "token": grant["token"]})
            )["released"],
            true
        );
    });

    gateway.hold("room-0");
    let count = 100_000;
    let places = Vec::from_iter((0..count).map(|_| Mutex::new(Value::Null)));
    let poll = |caller: &mut Caller, number: usize| {
        let (mut request, mut latest) = (place(number), places[number].lock().unwrap());
        request["place"] = latest.take();
        let mut response = call(caller, "acquire", &request);
        *latest = response["place"].take();
        assert!(latest.is_string(), "{response}");
    };
    rate(gateway.address, count, poll);
    let polls_per_s = rate(gateway.address, count, poll);
    let (waiting, status) = (
        it.site.metric("waiting"),
        usage::inspect(gateway.process.pid()).status(),
    );
    let mib = status.unwrap().vmhwm.unwrap() / 1024;
    println!(
        "memory: {waiting} places, at most {mib} MiB; {polls_per_s:.0} polls/s; {pairs_per_s:.0} plain acquire/release pairs/s"
    );
    assert!(waiting >= 100_000 && mib < 200);
}
