//! All libraries contend for the same keys while leaders fail. Porcupine checks the history.

use std::fmt::Write;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use published::{BrokerMode, ReleaseOutcome, TicketBroker};
use ticketing_harness::process::{stdout_of, temp_dir};
use ticketing_harness::{Cluster, Result, Signal, millis, secs};

use crate::block_on;
use crate::driver::{Driver, LEASE_MS, command_of, split_mode};

const FAULTS: usize = 20;
const WORKERS_PER_DRIVER: usize = 2;
const TARGETS: [&[&str]; 8] = [
    &["a"],
    &["a=shared"],
    &["a=shared", "b"],
    &["a=shared", "c=2"],
    &["a", "b"],
    &["b=shared"],
    &["c=2"],
    &["c=3"],
];
const HOLD: Duration = millis(3);
const PUBLISHED: &str = "ticketing-0.4";
/// The published client cannot cancel, so each grant that it loses blocks a key for this long.
const PUBLISHED_LEASE: Duration = secs(2);

/// A successful acquire of one key, and its release. Times count from the start of the run.
#[derive(Clone)]
struct Hold<'a> {
    client: &'a str,
    key: &'a str,
    mode: &'a str,
    token: u64,
    lease: Duration,
    acquire: [Duration; 2],
    release: [Duration; 2],
    outcome: String,
}

struct Run<'a> {
    started: Instant,
    is_over: AtomicBool,
    history: Mutex<Vec<Hold<'a>>>,
}

#[test]
#[ignore = "needs Go and the drivers: make test-clients STEPS=mixed"]
fn history_is_linearizable_across_leader_faults() -> Result {
    let names = std::env::var("DRIVERS").unwrap_or("rust".to_owned());
    let mut names: Vec<_> = names.split_whitespace().collect();
    let mut cluster = Cluster::start()?;
    let start = |name| {
        (
            name,
            Driver::start(&mut command_of(name, &cluster.root().join("client"))),
        )
    };
    let drivers: Vec<_> = names.iter().copied().map(start).collect();
    let broker = connect_published(&cluster);
    names.push(PUBLISHED);
    let run = Run {
        started: Instant::now(),
        is_over: AtomicBool::new(false),
        history: Mutex::default(),
    };
    thread::scope(|scope| {
        let _stop = SetOnDrop(&run.is_over);
        for (name, driver) in &drivers {
            for _ in 0..WORKERS_PER_DRIVER {
                let worker = thread::Builder::new().name((*name).to_owned());
                worker
                    .spawn_scoped(scope, || run.work(name, driver))
                    .expect("spawn thread");
            }
        }
        scope.spawn(|| run.work_published(&broker));
        run.inject_faults(&mut cluster, &names)
    })?;

    let history = run.history.into_inner().expect("lock mutex");
    for name in names {
        let holds = history.iter().filter(|hold| hold.client == name).count();
        println!("{name}: {holds} locks held");
    }
    assert_eq!(verdict(&history)?, "Ok");
    for (defect, broken) in broken_copies(&history) {
        assert_eq!(verdict(&broken)?, "Illegal", "{defect}");
    }
    Ok(())
}

/// Stops the workers even if the fault injection panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<'a> Run<'a> {
    /// Panics on the first failed call.
    fn work(&self, client: &'a str, driver: &Driver) {
        while !self.is_over.load(Ordering::Relaxed) {
            let keys = TARGETS[fastrand::usize(..TARGETS.len())];
            let (ticket, acquire) = self.timed(|| driver.acquire(keys).ticket());
            sleep(HOLD);
            let (outcome, release) = self.timed(|| driver.release_across_faults(&ticket, keys));
            for (key, mode) in keys.iter().map(|key| split_mode(key)) {
                self.record(Hold {
                    client,
                    key,
                    mode,
                    token: ticket.token,
                    lease: millis(LEASE_MS),
                    acquire,
                    release,
                    outcome: outcome.clone(),
                });
            }
        }
    }

    /// The published client cannot resume, so its calls may fail.
    fn work_published(&self, broker: &TicketBroker) {
        while !self.is_over.load(Ordering::Relaxed) {
            let (key, _) = split_mode(TARGETS[fastrand::usize(..TARGETS.len())][0]);
            let (result, acquire) =
                self.timed(|| block_on(broker.acquire(key, secs(1), PUBLISHED_LEASE, HOLD)));
            sleep(HOLD);
            let Ok(ticket) = result else { continue };
            let token = ticket.token();
            let (outcome, release) = self.timed(|| match block_on(ticket.release()) {
                Ok(ReleaseOutcome::Released) => "released",
                Ok(_) => "not_current",
                Err(_) => "unconfirmed",
            });
            self.record(Hold {
                client: PUBLISHED,
                key,
                mode: "exclusive",
                token,
                lease: PUBLISHED_LEASE,
                acquire,
                release,
                outcome: outcome.to_owned(),
            });
        }
    }

    /// Alternates kills and freezes. Every client must make progress between two faults.
    fn inject_faults(&self, cluster: &mut Cluster, clients: &[&str]) -> Result {
        let resuming: Vec<_> = clients
            .iter()
            .copied()
            .filter(|&it| it != PUBLISHED)
            .collect();
        for fault in 0..FAULTS {
            self.wait_for_progress(cluster, clients)?;
            let leader = cluster.leader()?;
            if fault % 2 == 0 {
                cluster.kill(leader)?;
                self.wait_for_progress(cluster, &resuming)?;
                cluster.spawn(leader)?;
                cluster.wait_listening(leader)?;
            } else {
                cluster.signal(leader, Signal::STOP)?;
                self.wait_for_progress(cluster, &resuming)?;
                cluster.signal(leader, Signal::CONT)?;
                cluster.wait_until("the old leader steps down", || !cluster.is_leader(leader))?;
            }
            cluster.wait_caught_up(leader)?;
        }
        self.wait_for_progress(cluster, clients)
    }

    fn wait_for_progress(&self, cluster: &Cluster, clients: &[&str]) -> Result {
        let now = self.started.elapsed();
        clients.iter().try_for_each(|&client| {
            cluster.wait_until(&format!("{client} acquires a lock"), || {
                let history = self.history.lock().expect("lock mutex");
                let last = history.iter().rfind(|hold| hold.client == client);
                last.is_some_and(|hold| hold.acquire[0] > now)
            })
        })
    }

    fn timed<T>(&self, call: impl FnOnce() -> T) -> (T, [Duration; 2]) {
        let called_at = self.started.elapsed();
        (call(), [called_at, self.started.elapsed()])
    }

    fn record(&self, hold: Hold<'a>) {
        self.history.lock().expect("lock mutex").push(hold);
    }
}

fn connect_published(cluster: &Cluster) -> TicketBroker {
    let builder = TicketBroker::builder()
        .addrs(cluster.client_addresses())
        .token(cluster.token("client"))
        .mode(BrokerMode::Cluster {
            identity_fingerprint: cluster.fingerprint(),
        });
    block_on(async { builder.connect() }).expect("valid config")
}

/// Returns parts of the history with one defect each.
fn broken_copies<'a>(history: &[Hold<'a>]) -> [(&'static str, Vec<Hold<'a>>); 5] {
    let select = |key, mode| {
        let mut holds = history.to_vec();
        holds.retain(|it| (it.key, it.mode) == (key, mode) && it.client != PUBLISHED);
        holds.sort_by_key(|hold| hold.token);
        holds
    };
    let overlapping = |holds: &[Hold<'a>]| {
        let end = holds.iter().map(|it| it.release[1]).max().expect("a hold");
        Vec::from_iter(holds.iter().map(|it| Hold {
            release: [end; 2],
            ..it.clone()
        }))
    };
    let (mut writers, mut readers) = (select("a", "exclusive"), select("a", "shared"));
    let two_writers = overlapping(&writers[..2]);
    let writer_and_reader = overlapping(&[writers[0].clone(), readers[0].clone()]);
    (writers[0].token, writers[1].token) = (writers[1].token, writers[0].token);
    // This copy is illegal only if the run really had concurrent shared holders.
    readers.iter_mut().for_each(|it| it.mode = "exclusive");
    [
        ("two exclusive holders", two_writers),
        ("an exclusive and a shared holder", writer_and_reader),
        (
            "three holders of two permits",
            overlapping(&select("c", "2")[..3]),
        ),
        ("a token decreases", writers),
        ("shared holders taken as exclusive", readers),
    ]
}

/// Runs `checker/main.go`, which documents the file format.
fn verdict(history: &[Hold<'_>]) -> Result<String> {
    let mut text = String::new();
    for hold in history {
        let _ = write!(
            text,
            "{} {} {} {}",
            hold.key, hold.mode, hold.token, hold.outcome
        );
        for time in [&[hold.lease][..], &hold.acquire, &hold.release].concat() {
            let _ = write!(text, " {}", time.as_nanos());
        }
        text.push('\n');
    }
    let dir = temp_dir();
    let path = dir.path().join("history");
    std::fs::write(&path, text).expect("write history");
    let output = stdout_of(
        Command::new("go")
            .args(["run", "-C", "checker", "."])
            .arg(path),
    )?;
    Ok(output.trim().to_owned())
}
