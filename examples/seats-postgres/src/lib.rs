//! Sells the seats of a hall in PostgreSQL, one buyer at a time by a lock of Ticketing: with fenced
//! writes, and in the ways that look right and are not. `docs/guide/fencing.md` says why of each.

use std::fmt;
use std::str::FromStr;

use ticketing_client::Domain;
use tokio_postgres::{Client, Error};

/// The tables. A real one would also have `UNIQUE (hall, seat)` as a second line of defence; here it
/// would hide what a stale write does.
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

/// Raises the mark and reads what the sale is decided on, in one statement: from here on nobody with
/// an older token writes.
pub const OPEN: &str = "
UPDATE halls SET fence = $3
 WHERE hall = $1 AND domain = $2 AND fence < $3
RETURNING sold, capacity";

/// Compares the mark again in the statement that writes: no row if somebody has opened it since.
pub const SELL: &str = "
WITH mine AS (
    UPDATE halls SET sold = $4
     WHERE hall = $1 AND domain = $2 AND fence = $3
    RETURNING hall
)
INSERT INTO sales (hall, seat, buyer, token)
SELECT hall, $4, $5, $3 FROM mine";

const READ: &str = "SELECT sold, capacity, fence FROM halls WHERE hall = $1";

/// The same write without the comparison.
const SELL_UNFENCED: &str = "
WITH mine AS (UPDATE halls SET sold = $3 WHERE hall = $1 RETURNING hall)
INSERT INTO sales (hall, seat, buyer, token)
SELECT hall, $3, $4, $2 FROM mine";

/// How the database is protected from a holder that outslept its lease. All but the first fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// The mark is compared in the statement that writes.
    Fenced,
    /// By the lock alone.
    Unfenced,
    /// The mark is compared, then the write made.
    CheckFirst,
    /// The mark is compared and raised, then the write made.
    MarkFirst,
    /// The holder looks at its own clock, then writes.
    ClientClock,
}

impl Way {
    /// Those that fail.
    pub const UNSAFE: [Self; 4] = [
        Self::Unfenced,
        Self::CheckFirst,
        Self::MarkFirst,
        Self::ClientClock,
    ];
}

impl fmt::Display for Way {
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

impl FromStr for Way {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Fenced]
            .into_iter()
            .chain(Self::UNSAFE)
            .find(|way| way.to_string() == text)
            .ok_or_else(|| format!("no way is called {text:?}"))
    }
}

/// What a buyer finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opened {
    /// This seat is next.
    Seat(i64),
    /// All are sold.
    SoldOut,
    /// Somebody with a newer token was here, or the hall's mark belongs to another domain.
    Refused,
}

/// One buyer's turn: the hall, and the ticket that lets it in.
pub struct Turn<'a> {
    /// The connection to the database.
    pub database: &'a Client,
    /// The hall, which is also the key of the lock.
    pub hall: &'a str,
    /// The domain of the ticket.
    pub domain: &'a str,
    /// The fencing token of the ticket. Tokens stay below 2^53, so they fit the database's type.
    pub token: i64,
    /// How the write is protected.
    pub way: Way,
}

impl Turn<'_> {
    /// Reads which seat is next, and does what its way does before the work.
    ///
    /// # Errors
    /// What the database says.
    pub async fn open(&self) -> Result<Opened, Error> {
        let row = match self.way {
            Way::Fenced | Way::MarkFirst => {
                let (hall, domain, token) = (&self.hall, &self.domain, &self.token);
                self.database
                    .query_opt(OPEN, &[hall, domain, token])
                    .await?
            }
            Way::Unfenced | Way::ClientClock => {
                self.database.query_opt(READ, &[&self.hall]).await?
            }
            Way::CheckFirst => {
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

    /// Sells the seat; false if the database refused the write.
    ///
    /// # Errors
    /// What the database says. If the connection broke, the sale may have been made.
    pub async fn sell(&self, seat: i64, buyer: &str) -> Result<bool, Error> {
        let database = self.database;
        let (hall, token) = (&self.hall, &self.token);
        let written = match self.way {
            Way::Fenced => {
                let domain = &self.domain;
                database
                    .execute(SELL, &[hall, domain, token, &seat, &buyer])
                    .await?
            }
            Way::CheckFirst => {
                // The mark is raised with the write, which does not look at it.
                let raise = "UPDATE halls SET fence = $2 WHERE hall = $1";
                database.execute(raise, &[hall, token]).await?;
                database
                    .execute(SELL_UNFENCED, &[hall, token, &seat, &buyer])
                    .await?
            }
            Way::Unfenced | Way::MarkFirst | Way::ClientClock => {
                database
                    .execute(SELL_UNFENCED, &[hall, token, &seat, &buyer])
                    .await?
            }
        };
        Ok(written == 1)
    }
}

/// Puts up a hall whose mark belongs to this domain.
///
/// # Errors
/// What the database says.
pub async fn put_up(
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
