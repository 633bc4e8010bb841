//! Sells the seats of a hall in PostgreSQL, using a Ticketing lock to admit one buyer at a time.
//! Implements fenced writes and four plausible but unsafe alternatives; `docs/guide/fencing.md`
//! explains each.

use std::fmt;
use std::str::FromStr;

use ticketing_client::Domain;
use tokio_postgres::{Client, Error};

/// The tables. A production schema would add `UNIQUE (hall, seat)` as a second defense; here it
/// would hide the effect of stale writes.
pub const SCHEMA: &str = "
CREATE TABLE IF NOT EXISTS halls (
    hall     text   PRIMARY KEY,
    capacity bigint NOT NULL,
    sold     bigint NOT NULL DEFAULT 0,
    domain   text   NOT NULL,
    fence    bigint NOT NULL DEFAULT 0
);
CREATE TABLE IF NOT EXISTS sales (
    id    bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    hall  text   NOT NULL REFERENCES halls,
    seat  bigint NOT NULL,
    buyer text   NOT NULL,
    token bigint NOT NULL
);";

/// Stores the caller's fencing token in the hall's row if it is the highest so far, and reads the
/// seat counts in the same statement. From then on, writes with an older token fail.
pub const OPEN: &str = "
UPDATE halls SET fence = $3
 WHERE hall = $1 AND domain = $2 AND fence < $3
RETURNING sold, capacity";

/// Sells a seat only if the hall's `fence` column still equals the caller's fencing token. Writes
/// nothing if a newer lock holder has stored a higher token.
pub const SELL: &str = "
WITH mine AS (
    UPDATE halls SET sold = $4
     WHERE hall = $1 AND domain = $2 AND fence = $3
    RETURNING hall
)
INSERT INTO sales (hall, seat, buyer, token)
SELECT hall, $4, $5, $3 FROM mine";

const READ: &str = "SELECT sold, capacity, fence FROM halls WHERE hall = $1";

/// [`SELL`] without the fence check.
const SELL_UNFENCED: &str = "
WITH mine AS (UPDATE halls SET sold = $3 WHERE hall = $1 RETURNING hall)
INSERT INTO sales (hall, seat, buyer, token)
SELECT hall, $3, $4, $2 FROM mine";

/// How the database is protected against a holder that is paused past its lease. Only `Fenced` is
/// safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Check the fencing token in the same SQL statement that does the write.
    Fenced,
    /// Rely on the lock alone.
    Unfenced,
    /// Check the fencing token in one SQL statement, then write in another.
    CheckFirst,
    /// Check and update the highest fencing token seen, then write in a separate statement.
    MarkFirst,
    /// Check the lease against the holder's clock, then write.
    ClientClock,
}

impl Strategy {
    /// The strategies that can sell a seat twice.
    pub const UNSAFE: [Self; 4] = [
        Self::Unfenced,
        Self::CheckFirst,
        Self::MarkFirst,
        Self::ClientClock,
    ];
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Fenced => "fenced",
            Self::Unfenced => "unfenced",
            Self::CheckFirst => "check-first",
            Self::MarkFirst => "mark-first",
            Self::ClientClock => "client-clock",
        })
    }
}

impl FromStr for Strategy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Fenced]
            .into_iter()
            .chain(Self::UNSAFE)
            .find(|strategy| strategy.to_string() == text)
            .ok_or_else(|| format!("unknown strategy `{text}`"))
    }
}

/// The result of [`Purchase::open`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opened {
    /// The next available seat.
    Seat(i64),
    /// No seats are left.
    SoldOut,
    /// The database rejected the write: it has seen a newer fencing token for this hall, or expects
    /// tokens from a different lock service.
    Refused,
}

/// One buyer's purchase, made while holding the hall's lock.
pub struct Purchase<'a> {
    /// The connection to the database.
    pub database: &'a Client,
    /// The name of the hall whose seats are being sold. It is also used as the lock key.
    pub hall: &'a str,
    /// The server or cluster that issued the token. Tokens are comparable only within one domain.
    pub domain: &'a str,
    /// The fencing token of the ticket. Tokens stay below 2^53, so they fit the database's type.
    pub token: i64,
    /// How the write is protected.
    pub strategy: Strategy,
}

impl Purchase<'_> {
    /// Reads the next available seat. Depending on the strategy, also checks or updates the highest
    /// fencing token stored for the hall.
    ///
    /// # Errors
    /// Any database error.
    pub async fn open(&self) -> Result<Opened, Error> {
        let row = match self.strategy {
            Strategy::Fenced | Strategy::MarkFirst => {
                let (hall, domain, token) = (&self.hall, &self.domain, &self.token);
                self.database
                    .query_opt(OPEN, &[hall, domain, token])
                    .await?
            }
            Strategy::Unfenced | Strategy::ClientClock => {
                self.database.query_opt(READ, &[&self.hall]).await?
            }
            Strategy::CheckFirst => {
                let row = self.database.query_opt(READ, &[&self.hall]).await?;
                row.filter(|row| row.get::<_, i64>("fence") <= self.token)
            }
        };
        let Some(row) = row else {
            return Ok(Opened::Refused);
        };
        let (sold, capacity): (i64, i64) = (row.get("sold"), row.get("capacity"));
        if sold >= capacity {
            return Ok(Opened::SoldOut);
        }
        Ok(Opened::Seat(sold + 1))
    }

    /// Sells the seat. Returns false if the fence rejected the write.
    ///
    /// # Errors
    /// Any database error. After a connection error the sale may still have been committed.
    pub async fn sell(&self, seat: i64, buyer: &str) -> Result<bool, Error> {
        let database = self.database;
        let (hall, token) = (&self.hall, &self.token);
        let written = match self.strategy {
            Strategy::Fenced => {
                let domain = &self.domain;
                database
                    .execute(SELL, &[hall, domain, token, &seat, &buyer])
                    .await?
            }
            Strategy::CheckFirst => {
                // Deliberately unsafe: stores this fencing token without checking that it is still
                // the newest.
                let raise = "UPDATE halls SET fence = $2 WHERE hall = $1";
                database.execute(raise, &[hall, token]).await?;
                database
                    .execute(SELL_UNFENCED, &[hall, token, &seat, &buyer])
                    .await?
            }
            Strategy::Unfenced | Strategy::MarkFirst | Strategy::ClientClock => {
                database
                    .execute(SELL_UNFENCED, &[hall, token, &seat, &buyer])
                    .await?
            }
        };
        Ok(written == 1)
    }
}

/// Creates a concert hall that accepts fencing tokens only from the lock service identified by
/// `domain`.
///
/// # Errors
/// Any database error.
pub async fn create_hall(
    database: &Client,
    hall: &str,
    capacity: i64,
    domain: &Domain,
) -> Result<(), Error> {
    database.batch_execute(SCHEMA).await?;
    let insert = "INSERT INTO halls (hall, capacity, domain) VALUES ($1, $2, $3)";
    let domain = domain.to_string();
    database
        .execute(insert, &[&hall, &capacity, &domain])
        .await?;
    Ok(())
}
