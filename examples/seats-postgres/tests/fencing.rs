//! Runs a sale while buyers are paused past their lease and the lock server is killed. Fenced
//! writes must sell each seat once, and every other strategy must oversell.
//!
//! Run with `make system-test SUITE=fencing`; requires PostgreSQL.

mod postgres;
mod shared;

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use postgres::Postgres;
use seats_postgres::{OPEN, SCHEMA, SELL, Strategy, create_hall};
use ticketing_harness::{Options, Process, Server, Signal, TIMEOUT};

const SEATS: i64 = 8;
/// Time between server kills.
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Every nth buyer is paused with SIGSTOP between its read and its write.
const STOPPED_EVERY: usize = 3;

struct Buyer {
    process: Process,
    stdin: ChildStdin,
    lines: Receiver<String>,
}

impl Buyer {
    fn start(server: &str, database: &str, hall: &str, buyer: &str, strategy: Strategy) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_seats-postgres"))
            .args(["buy", server, database, hall, buyer, &strategy.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("spawn");
        let stdin = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self {
            process: Process(child),
            stdin,
            lines,
        }
    }

    /// The buyer's next line of output, or an empty string if it has exited.
    fn line(&self) -> String {
        use std::sync::mpsc::RecvTimeoutError::{Disconnected, Timeout};
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(Disconnected) => String::new(),
            Err(Timeout) => panic!("timed out waiting for the buyer's output"),
        }
    }

    fn press_enter(&mut self) {
        self.stdin.write_all(b"\n").expect("write to stdin");
    }
}

#[derive(Debug, Default)]
struct Sale {
    /// Writes from paused buyers that the database rejected because of a stale fencing token.
    stale_rejected: usize,
    stale_applied: usize,
    /// The (seat, fencing token) of each sale, in order.
    sold: Vec<(i64, i64)>,
}

impl Sale {
    fn oversold(&self) -> usize {
        let mut seats: Vec<i64> = self.sold.iter().map(|(seat, _)| *seat).collect();
        seats.sort_unstable();
        seats.dedup();
        self.sold.len() - seats.len()
    }
}

/// Sells every seat, pausing some buyers past their lease. Each paused buyer is resumed while the
/// next buyer holds the lock. The test alternates between resuming before and after the new
/// holder's write.
fn sell_out(server: &str, database: &Postgres, hall: &str, strategy: Strategy) -> Sale {
    let mut sale = Sale::default();
    let mut stopped: Option<Buyer> = None;
    let mut purchases = 0;
    let started = Instant::now();
    loop {
        assert!(started.elapsed() < TIMEOUT * 4, "never sold out: {sale:?}");
        let name = format!("buyer {purchases}");
        let mut buyer = Buyer::start(server, &database.address(), hall, &name, strategy);
        let line = buyer.line();
        if line == "sold out" {
            break;
        }
        if !line.starts_with("seat ") {
            // The buyer did not get the lock, so try again. This is expected while the server
            // restarts or a paused buyer still holds the lock.
            assert!(line.starts_with("not acquired: "), "{strategy}: {line:?}");
            continue;
        }
        purchases += 1;
        if stopped.is_none() && purchases % STOPPED_EVERY == 1 {
            buyer.process.signal(Signal::STOP);
            stopped = Some(buyer);
            continue;
        }
        let late = stopped.take();
        let goes_first = purchases % 2 == 0;
        let late = match late {
            Some(late) if goes_first => {
                wake(late, &mut sale);
                None
            }
            late => late,
        };
        buyer.press_enter();
        let line = buyer.line();
        assert!(line.starts_with("sold seat "), "{strategy}: {line}");
        if let Some(late) = late {
            wake(late, &mut sale);
        }
        // Let the buyer release the lock and exit.
        let _ = buyer.process.wait();
    }
    sale.sold = database.pairs(&format!(
        "SELECT seat, token FROM sales WHERE hall = '{hall}' ORDER BY id"
    ));
    sale
}

/// Resumes a paused buyer and records whether its stale write succeeded.
fn wake(mut late: Buyer, sale: &mut Sale) {
    late.press_enter();
    late.process.signal(Signal::CONT);
    match late.line() {
        line if line.starts_with("rejected: ") => sale.stale_rejected += 1,
        line if line.starts_with("sold seat ") => sale.stale_applied += 1,
        line => panic!("unexpected output from a resumed buyer: {line:?}"),
    }
}

fn domain_of(server: &str) -> ticketing_client::Domain {
    let runtime = tokio::runtime::Runtime::new().expect("start runtime");
    runtime.block_on(async {
        let client = ticketing_client::Client::single(server).connect();
        let client = client.expect("valid config");
        client
            .ready(ticketing_harness::TIMEOUT)
            .await
            .expect("connect");
        client.domain().expect("connected")
    })
}

#[test]
#[ignore = "needs PostgreSQL: make system-test SUITE=fencing"]
fn only_fenced_writes_never_oversell() {
    let database = &Postgres::start();
    let mut server = Server::start(Options::in_memory());
    let address = &server.address.to_string();
    let domain = domain_of(address);
    let strategies: Vec<(String, Strategy)> = [Strategy::Fenced; 2]
        .into_iter()
        .chain(Strategy::UNSAFE)
        .enumerate()
        .map(|(number, strategy)| (format!("hall-{number}"), strategy))
        .collect();
    for (hall, _) in &strategies {
        database.with(async |client| create_hall(client, hall, SEATS, &domain).await);
    }
    let is_over = AtomicBool::new(false);
    let mut kills = 0;
    let sales: Vec<(Strategy, Sale)> = std::thread::scope(|scope| {
        let sellers: Vec<_> = strategies
            .iter()
            .map(|(hall, strategy)| {
                scope.spawn(move || (*strategy, sell_out(address, database, hall, *strategy)))
            })
            .collect();
        let killer = scope.spawn(|| {
            let mut kills = 0;
            while !is_over.load(Ordering::Relaxed) {
                std::thread::sleep(KILL_INTERVAL);
                server.kill();
                server.restart();
                kills += 1;
            }
            kills
        });
        let sales: Vec<_> = sellers.into_iter().map(|seller| seller.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        kills = killer.join().expect("server restarts");
        sales
            .into_iter()
            .map(|sale| sale.expect("sale completes"))
            .collect()
    });
    assert!(
        kills >= 2,
        "expected at least 2 server kills during the sale, got {kills}"
    );
    for (strategy, sale) in &sales {
        println!(
            "{strategy:>12}: {SEATS} seats, {} sold, {} oversold; stale writes: {} rejected, {} applied",
            sale.sold.len(),
            sale.oversold(),
            sale.stale_rejected,
            sale.stale_applied
        );
    }
    for (strategy, sale) in sales {
        if strategy == Strategy::Fenced {
            let seats: Vec<i64> = sale.sold.iter().map(|(seat, _)| *seat).collect();
            assert_eq!(
                seats,
                (1..=SEATS).collect::<Vec<_>>(),
                "each seat must be sold once"
            );
            assert!(sale.sold.is_sorted_by(|one, next| one.1 < next.1));
            assert!(
                sale.stale_rejected >= 2 && sale.stale_applied == 0,
                "{sale:?}"
            );
        } else {
            assert!(sale.oversold() > 0, "{strategy} did not oversell: {sale:?}");
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL: make system-test SUITE=fencing"]
fn fence_rejects_stale_and_foreign_tokens() {
    let database = Postgres::start();
    let domain = ticketing_client::Domain::Single(1);
    let own = &domain.to_string();
    database.with(async |client| create_hall(client, "hall", 10, &domain).await);
    let open = |domain: &str, token: i64| {
        let rows =
            database.with(async |client| client.query(OPEN, &[&"hall", &domain, &token]).await);
        rows.len()
    };
    let sell = |domain: &str, token: i64, seat: i64| {
        database.with(async |client| {
            client
                .execute(SELL, &[&"hall", &domain, &token, &seat, &"buyer"])
                .await
        })
    };
    assert_eq!(open(own, 7), 1);
    assert_eq!(open(own, 7), 0, "a token must not be accepted twice");
    assert_eq!(open(own, 6), 0);
    assert_eq!(
        open("single:elsewhere:5225", 8),
        0,
        "a token from another domain must be rejected"
    );
    assert_eq!(
        sell("single:elsewhere:5225", 7, 1),
        0,
        "a token from another domain must be rejected"
    );
    assert_eq!(sell(own, 6, 1), 0, "an older token must be rejected");
    assert_eq!(
        sell(own, 8, 1),
        0,
        "SELL must reject a token that OPEN has not yet stored in halls.fence"
    );
    assert_eq!(sell(own, 7, 1), 1);
    assert_eq!(open(own, 8), 1);
    assert_eq!(sell(own, 7, 2), 0, "a superseded token must be rejected");
}

/// The SQL in the fencing guide must be valid and must reject stale tokens.
#[test]
#[ignore = "needs PostgreSQL: make system-test SUITE=fencing"]
fn guide_sql_is_valid() {
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guide/fencing.md");
    let guide = std::fs::read_to_string(guide).expect("read guide");
    let section = guide
        .split("\n## PostgreSQL")
        .nth(1)
        .expect("section exists");
    let section = section.split("\n## ").next().unwrap_or_default();
    let mut blocks = section
        .split("```sql\n")
        .skip(1)
        .map(|rest| rest.split("```").next().expect("code block"));
    let database = Postgres::start();
    let schema = blocks.next().expect("schema block");
    database.with(async |client| client.batch_execute(schema).await);
    let statements: Vec<&str> = blocks
        .flat_map(|block| block.split(';'))
        .map(str::trim)
        .filter(|statement| !statement.is_empty())
        .collect();
    assert!(statements.len() >= 3, "{statements:?}");
    for statement in &statements {
        database.with(async |client| client.prepare(statement).await.map(drop));
    }
    // The guide must show the same statements that the example runs.
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for sql in [OPEN, SELL] {
        assert!(normalize(section).contains(&normalize(sql)), "{sql}");
    }
    assert!(normalize(SCHEMA).contains("domain text NOT NULL"));
    let seat = statements
        .iter()
        .find(|statement| statement.contains("UPDATE seats"))
        .expect("UPDATE seats statement");
    database.with(async |client| {
        let insert = "INSERT INTO seats (seat, domain, fence) VALUES ('A-12', 'd', 5)";
        client.batch_execute(insert).await
    });
    let write = |domain: &str, token: i64| {
        database.with(async |client| {
            client
                .execute(*seat, &[&"A-12", &domain, &token, &"buyer"])
                .await
        })
    };
    let written = [("d", 5), ("d", 4), ("e", 6), ("d", 6), ("d", 7)]
        .map(|(domain, token)| write(domain, token));
    assert_eq!(
        written,
        [0, 0, 0, 1, 0],
        "only the first write with the right domain and a newer token should sell the seat"
    );
}
