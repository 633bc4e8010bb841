//! Runs the guide's SQL for shared locks. Orders hold the event shared and a seat exclusively, and
//! jobs hold the event exclusively.

use ticketing_client::{AcquireOptions, Client, MaxHolders};
use ticketing_harness::{Cluster, TIMEOUT, millis, secs};
use tokio_postgres::{Client as Database, NoTls};

use crate::postgres::Postgres;

/// An order's seat, or `None` for a job.
type Seat = Option<&'static str>;

fn sql(block: usize) -> &'static str {
    let guide = include_str!("../../../../docs/guide/fencing.md");
    let (_, section) = guide.split_once("\n## Shared locks").unwrap();
    section
        .split("```sql\n")
        .nth(block + 1)
        .unwrap()
        .split_once("```")
        .unwrap()
        .0
}

async fn connect(postgres: &Postgres) -> Database {
    let (database, connection) = tokio_postgres::connect(&postgres.address(), NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    database
}

fn start() -> Postgres {
    let postgres = Postgres::start();
    let rows = "INSERT INTO events VALUES ('e', 'd'); \
                INSERT INTO event_seats VALUES ('e', 'a'), ('e', 'b')";
    postgres.with(async |database| database.batch_execute(&[sql(0), rows].concat()).await);
    postgres
}

/// Begins a transaction, and returns whether the fences admit it. If so, it stays open.
async fn begin(database: &Database, seat: Seat, token: i64) -> bool {
    database.batch_execute("BEGIN").await.unwrap();
    let is_admitted = match seat {
        Some(seat) => {
            database
                .execute(sql(1), &[&"e", &"d", &token, &vec![seat]])
                .await
                .unwrap()
                == 1
        }
        None => {
            database
                .execute(sql(2), &[&"e", &"d", &token])
                .await
                .unwrap()
                == 1
                && database
                    .query_one(sql(3), &[&"e", &token])
                    .await
                    .unwrap()
                    .get::<_, bool>(0)
        }
    };
    if !is_admitted {
        database.batch_execute("ROLLBACK").await.unwrap();
    }
    is_admitted
}

async fn commits(database: &Database, seat: Seat, token: i64) -> bool {
    begin(database, seat, token).await && database.batch_execute("COMMIT").await.is_ok()
}

/// Takes a lock and never releases it, like a holder that is paused past its lease.
async fn acquire(client: &Client, seat: Seat) -> i64 {
    let options = AcquireOptions::lease(secs(2)).wait(secs(120));
    let token = match seat {
        Some(seat) => {
            let keys = [("e", MaxHolders::SHARED), (seat, MaxHolders::EXCLUSIVE)];
            client
                .acquire_mixed(&keys, options)
                .await
                .unwrap()
                .into_token()
        }
        None => client.acquire("e", options).await.unwrap().into_token(),
    };
    token as i64
}

#[test]
#[ignore = "needs PostgreSQL: make system-test SUITE=fencing"]
fn paused_holders_cannot_write_after_a_conflicting_holder() {
    let (postgres, mut cluster) = (start(), Cluster::start().unwrap());
    postgres.with(async |database| {
        let client = Client::from_config_file(cluster.root().join("client/client.toml")).unwrap();
        let mut paused: Vec<(Seat, i64, bool)> = Vec::new();
        for seat in [
            Some("a"),
            Some("b"),
            Some("a"),
            None,
            None,
            Some("b"),
            Some("a"),
            None,
        ] {
            let token = acquire(&client, seat).await;
            if paused.len() % 3 == 1 {
                let leader = cluster.leader().unwrap();
                cluster.kill(leader).unwrap();
                cluster.start_node(leader).unwrap();
            }
            assert!(commits(database, seat, token).await);
            for (old_seat, old_token, is_stale) in &mut paused {
                *is_stale |= seat.is_none() || old_seat.is_none() || seat == *old_seat;
                let committed = commits(database, *old_seat, *old_token).await;
                assert_eq!(committed, !*is_stale, "{old_seat:?} after {seat:?}");
            }
            assert!(commits(database, seat, token).await, "a second transaction");
            paused.push((seat, token, false));
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs PostgreSQL: make system-test SUITE=fencing"]
fn orders_overlap_and_stale_holders_see_concurrent_commits() {
    let postgres = start();
    postgres.with(async |newer| {
        let older = connect(&postgres).await;
        assert!(begin(newer, Some("a"), 2).await);
        let overlapping = tokio::time::timeout(TIMEOUT, commits(&older, Some("b"), 1));
        assert_eq!(overlapping.await, Ok(true));
        newer.batch_execute("COMMIT").await?;

        for (current, stale, token) in [(Some("a"), None, 10), (None, Some("a"), 20)] {
            assert!(begin(newer, current, token).await);
            let commit_once_blocked = async {
                while newer
                    .query("SELECT FROM pg_locks WHERE NOT granted", &[])
                    .await?
                    .is_empty()
                {
                    tokio::time::sleep(millis(5)).await;
                }
                newer.batch_execute("COMMIT").await
            };
            let (committed, waited) = tokio::join!(
                commits(&older, stale, token - 1),
                tokio::time::timeout(TIMEOUT, commit_once_blocked)
            );
            assert!(!committed, "{stale:?} during {current:?}");
            waited.unwrap()?;
        }
        Ok(())
    });
}
