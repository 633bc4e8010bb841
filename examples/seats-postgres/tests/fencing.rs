//! A sale with holders that are stopped past their lease and a lock server that is killed: with fenced
//! writes each seat is sold once; in each of the other ways the same sale sells seats twice.
//!
//! `make fencing`: it needs Debian's package `postgresql`.

mod postgres;

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use postgres::Postgres;
use seats_postgres::{OPEN, SCHEMA, SELL, Way, put_up};
use ticketing_harness::{Options, Process, Server, Signal, TIMEOUT};

const SEATS: i64 = 8;
/// A server that starts again begins every lease anew, so this is well above a buyer's lease.
const KILLED_EVERY: Duration = Duration::from_secs(5);
/// Of the buyers, every so many-th is stopped in the middle of its turn.
const STOPPED_EVERY: usize = 3;

/// A buyer: a process of its own. Dropped, it is killed and reaped.
struct Buyer {
    process: Process,
    stdin: ChildStdin,
    says: Receiver<String>,
}

impl Buyer {
    fn start(server: &str, database: &str, hall: &str, buyer: &str, way: Way) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_seats-postgres"))
            .args(["buy", server, database, hall, buyer, &way.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("it starts");
        let stdin = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let (sender, says) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self {
            process: Process(child),
            stdin,
            says,
        }
    }

    /// Its next line; empty if it ended without one.
    fn line(&self) -> String {
        use std::sync::mpsc::RecvTimeoutError::{Disconnected, Timeout};
        match self.says.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(Disconnected) => String::new(),
            Err(Timeout) => panic!("a buyer says nothing"),
        }
    }

    fn press_enter(&mut self) {
        self.stdin.write_all(b"\n").expect("it reads");
    }
}

/// What came of a sale.
#[derive(Debug, Default)]
struct Sale {
    /// Writes of buyers that were stopped until a later buyer's turn had begun: refused, and made.
    stale_refused: usize,
    stale_made: usize,
    /// Seat and token, in the order of the sales.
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

/// Sells a hall out. A stopped buyer goes on once the next one's turn has begun: by turns before and
/// after that one has bought.
fn sell_out(server: &str, database: &Postgres, hall: &str, way: Way) -> Sale {
    let mut sale = Sale::default();
    let mut stopped: Option<Buyer> = None;
    let mut turns = 0;
    let began = Instant::now();
    loop {
        assert!(began.elapsed() < TIMEOUT * 4, "never sold out: {sale:?}");
        let name = format!("buyer {turns}");
        let mut buyer = Buyer::start(server, &database.address(), hall, &name, way);
        let line = buyer.line();
        if line == "sold out" {
            break;
        }
        if !line.starts_with("seat ") {
            // No turn: the server is gone just now, or a stopped buyer's lease goes on.
            assert!(line.starts_with("no turn: "), "{way}: {line:?}");
            continue;
        }
        turns += 1;
        if stopped.is_none() && turns % STOPPED_EVERY == 1 {
            buyer.process.signal(Signal::STOP);
            stopped = Some(buyer);
            continue;
        }
        let late = stopped.take();
        let goes_first = turns % 2 == 0;
        let late = match late {
            Some(late) if goes_first => {
                wake(late, &mut sale);
                None
            }
            late => late,
        };
        buyer.press_enter();
        let line = buyer.line();
        assert!(line.starts_with("sold seat "), "{way}: {line}");
        if let Some(late) = late {
            wake(late, &mut sale);
        }
        // It gives the key back before it ends.
        let _ = buyer.process.wait();
    }
    sale.sold = database.pairs(&format!(
        "SELECT seat, token FROM sales WHERE hall = '{hall}' ORDER BY id"
    ));
    sale
}

/// Has a stopped buyer go on, and counts what became of its write.
fn wake(mut late: Buyer, sale: &mut Sale) {
    late.press_enter();
    late.process.signal(Signal::CONT);
    match late.line() {
        line if line.starts_with("refused: ") => sale.stale_refused += 1,
        line if line.starts_with("sold seat ") => sale.stale_made += 1,
        line => panic!("a stopped buyer ended with {line:?}"),
    }
}

fn domain_of(server: &str) -> ticketing_client::Domain {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = ticketing_client::Client::single(server).connect();
        client.expect("a valid configuration").domain()
    })
}

#[test]
#[ignore = "make fencing: needs postgresql"]
fn fenced_writes_never_oversell_and_every_other_way_does() {
    let database = &Postgres::start();
    let mut server = Server::start(Options::in_memory());
    let address = &server.address.to_string();
    let domain = domain_of(address);
    let ways: Vec<(String, Way)> = [Way::Fenced; 2]
        .into_iter()
        .chain(Way::UNSAFE)
        .enumerate()
        .map(|(number, way)| (format!("hall-{number}"), way))
        .collect();
    for (hall, _) in &ways {
        database.with(async |client| put_up(client, hall, SEATS, &domain).await);
    }
    let is_over = AtomicBool::new(false);
    let mut kills = 0;
    let sales: Vec<(Way, Sale)> = std::thread::scope(|scope| {
        let sellers: Vec<_> = ways
            .iter()
            .map(|(hall, way)| scope.spawn(move || (*way, sell_out(address, database, hall, *way))))
            .collect();
        let killer = scope.spawn(|| {
            let mut kills = 0;
            while !is_over.load(Ordering::Relaxed) {
                std::thread::sleep(KILLED_EVERY);
                server.kill();
                server.restart();
                kills += 1;
            }
            kills
        });
        let sales: Vec<_> = sellers.into_iter().map(|seller| seller.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        kills = killer.join().expect("the server comes back");
        sales
            .into_iter()
            .map(|sale| sale.expect("it sold out"))
            .collect()
    });
    assert!(kills >= 2, "the server was killed {kills} times");
    for (way, sale) in &sales {
        println!(
            "{way:>12}: {SEATS} seats, {} sold, {} of them twice; {} stale writes refused, {} made",
            sale.sold.len(),
            sale.oversold(),
            sale.stale_refused,
            sale.stale_made
        );
    }
    for (way, sale) in sales {
        if way == Way::Fenced {
            let seats: Vec<i64> = sale.sold.iter().map(|(seat, _)| *seat).collect();
            assert_eq!(seats, (1..=SEATS).collect::<Vec<_>>(), "each seat once");
            assert!(sale.sold.is_sorted_by(|one, next| one.1 < next.1));
            assert!(sale.stale_refused >= 2 && sale.stale_made == 0, "{sale:?}");
        } else {
            assert!(sale.oversold() > 0, "{way} did not oversell: {sale:?}");
        }
    }
}

#[test]
#[ignore = "make fencing: needs postgresql"]
fn a_token_is_compared_within_its_domain_only_and_an_older_one_is_refused() {
    let database = Postgres::start();
    let domain = domain_of("127.0.0.1:5225");
    let own = &domain.to_string();
    database.with(async |client| put_up(client, "hall", 10, &domain).await);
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
    assert_eq!(open(own, 7), 0, "a mark is raised, never repeated");
    assert_eq!(open(own, 6), 0);
    assert_eq!(open("single:elsewhere:5225", 8), 0, "another domain's");
    assert_eq!(sell("single:elsewhere:5225", 7, 1), 0, "another domain's");
    assert_eq!(sell(own, 6, 1), 0, "older");
    assert_eq!(sell(own, 8, 1), 0, "never opened");
    assert_eq!(sell(own, 7, 1), 1);
    assert_eq!(open(own, 8), 1);
    assert_eq!(sell(own, 7, 2), 0, "older by now");
}

/// The statements that the guide shows are valid, and each that writes refuses an older token.
#[test]
#[ignore = "make fencing: needs postgresql"]
fn the_guides_statements_are_valid() {
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guide/fencing.md");
    let guide = std::fs::read_to_string(guide).expect("the guide");
    let chapter = guide.split("\n## PostgreSQL").nth(1).expect("the chapter");
    let chapter = chapter.split("\n## ").next().unwrap_or_default();
    let mut blocks = chapter
        .split("```sql\n")
        .skip(1)
        .map(|rest| rest.split("```").next().expect("closed"));
    let database = Postgres::start();
    let schema = blocks.next().expect("the tables");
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
    // What the guide shows is what the program runs.
    let bare = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for shown in [OPEN, SELL] {
        assert!(bare(chapter).contains(&bare(shown)), "{shown}");
    }
    assert!(bare(SCHEMA).contains("domain text NOT NULL"));
    let seat = statements
        .iter()
        .find(|statement| statement.contains("UPDATE seats"))
        .expect("the seat's write");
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
    assert_eq!(written, [0, 0, 0, 1, 0], "the last finds it sold");
}
