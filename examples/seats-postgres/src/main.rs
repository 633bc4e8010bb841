//! Locks a hall, shows its next seat, and buys the seat when Enter is pressed, even if the lease
//! has expired by then.
//!
//! - `seats-postgres init SERVER DATABASE HALL CAPACITY` creates a hall.
//! - `seats-postgres buy SERVER DATABASE HALL BUYER [STRATEGY]` buys a seat.
//!
//! SERVER is the `host:port` of a single-mode server. DATABASE is a `libpq` connection string, such
//! as `host=/var/run/postgresql user=me dbname=me`.

use std::time::Duration;

use seats_postgres::{Opened, Purchase, Strategy, create_hall};
use ticketing_client::{AcquireError, AcquireOptions, Client};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_postgres::NoTls;

/// The lease counts from the grant and must be longer than `WORK`.
const LEASE: Duration = Duration::from_secs(2);
const WAIT: Duration = Duration::from_secs(1);
const WORK: Duration = Duration::from_secs(1);

type Failure = Box<dyn std::error::Error>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["init", server, database, hall, capacity] => {
            let database = connect(database).await?;
            let client = Client::single(server).connect()?;
            client
                .ready(ticketing_client::limits::HANDSHAKE_TIMEOUT)
                .await?;
            let domain = client.domain().ok_or("the server disconnected")?;
            create_hall(&database, hall, capacity.parse()?, &domain).await?;
            Ok(())
        }
        ["buy", server, database, hall, buyer] => {
            buy(server, database, hall, buyer, Strategy::Fenced).await
        }
        ["buy", server, database, hall, buyer, strategy] => {
            buy(server, database, hall, buyer, strategy.parse()?).await
        }
        _ => Err(
            "usage: init SERVER DATABASE HALL CAPACITY | buy SERVER DATABASE HALL BUYER [STRATEGY]"
                .into(),
        ),
    }
}

async fn connect(database: &str) -> Result<tokio_postgres::Client, Failure> {
    let (client, connection) = tokio_postgres::connect(database, NoTls).await?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            eprintln!("database connection failed: {error}");
        }
    });
    Ok(client)
}

async fn buy(
    server: &str,
    database: &str,
    hall: &str,
    buyer: &str,
    strategy: Strategy,
) -> Result<(), Failure> {
    let database = &connect(database).await?;
    let client = Client::single(server).resume(true).connect()?;
    let options = AcquireOptions::lease(LEASE).wait(WAIT).min_work(WORK);
    let ticket = match client.acquire(hall, options).await {
        Ok(ticket) => ticket,
        Err(AcquireError::InvalidArgument(error)) => return Err(error.into()),
        Err(error) => {
            println!("not acquired: {error}");
            return Ok(());
        }
    };
    let purchase = Purchase {
        database,
        hall,
        domain: &ticket.domain().to_string(),
        token: i64::try_from(ticket.token())?,
        strategy,
    };
    match purchase.open().await? {
        Opened::Refused => {
            println!("rejected: the fencing token is stale or comes from a different lock service")
        }
        Opened::SoldOut => println!("sold out"),
        Opened::Seat(seat) if strategy == Strategy::ClientClock && ticket.time_left().is_zero() => {
            println!("rejected: lease expired before seat {seat} could be sold");
        }
        Opened::Seat(seat) => {
            println!("seat {seat}, token {}: press Enter to buy", ticket.token());
            BufReader::new(tokio::io::stdin())
                .read_line(&mut String::new())
                .await?;
            // The lease may have expired by now. Checking it here would narrow the race but not
            // close it.
            if purchase.sell(seat, buyer).await? {
                println!("sold seat {seat}");
            } else {
                println!("rejected: stale token for seat {seat}");
            }
        }
    }
    if let Err(error) = ticket.release().await {
        eprintln!("release failed, so the lease will expire instead: {error}");
    }
    Ok(())
}
