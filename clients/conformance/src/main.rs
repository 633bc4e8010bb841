//! The Rust client's driver. `README.md` describes its protocol.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ticketing_client::{
    AcquireError, AcquireOptions, Client, NotAcquired, QueuePosition, Released, Ticket, TicketSet,
};
use tokio::sync::oneshot;

enum Held {
    Key(Ticket),
    Set(TicketSet),
}

/// Evaluates an expression on either kind of ticket.
macro_rules! with_ticket {
    ($held:expr, $ticket:ident => $body:expr) => {
        match $held {
            Held::Key($ticket) => $body,
            Held::Set($ticket) => $body,
        }
    };
}

struct Driver {
    client: Client,
    tickets: Mutex<HashMap<String, Held>>,
}

#[tokio::main(worker_threads = 1)]
async fn main() {
    let path = std::env::args()
        .nth(1)
        .expect("usage: rust-driver CLIENT_TOML");
    let client = match Client::from_config_file(path) {
        Ok(client) => client,
        Err(error) => return println!("0\terror\tinvalid_argument\t{error}"),
    };
    println!("0\tstarted");
    let tickets = Mutex::default();
    let driver = Arc::new(Driver { client, tickets });
    // Dropping a sender cancels its command.
    let mut running = HashMap::new();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let fields: Vec<String> = line.split('\t').map(str::to_owned).collect();
        if fields[1] == "cancel" {
            running.remove(&fields[2]);
            continue;
        }
        let (sender, canceled) = oneshot::channel::<()>();
        running.insert(fields[0].clone(), sender);
        let driver = Arc::clone(&driver);
        tokio::spawn(async move {
            let event = tokio::select! {
                event = driver.run(&fields[0], &fields[1], &fields[2..]) => event,
                _ = canceled => "error\tcanceled\tthe future was dropped".to_owned(),
            };
            println!("{}\t{event}", fields[0]);
        });
    }
}

impl Driver {
    async fn run(&self, id: &str, command: &str, args: &[String]) -> String {
        match command {
            "acquire" => {
                let result = self.acquire(id, args).await;
                result.unwrap_or_else(|error| format!("error\t{}\t{error}", kind(&error)))
            }
            "release" => match with_ticket!(self.take(&args[0]), it => it.release().await) {
                Ok(Released::Released) => "released".to_owned(),
                Ok(_) => "not_current".to_owned(),
                Err(error) => format!("error\tunconfirmed\t{error}"),
            },
            "ending" => {
                let held = self.take(&args[0]);
                with_ticket!(&held, it => it.ending(millis(&args[1])).await);
                let left = with_ticket!(&held, it => it.time_left());
                self.keep(&args[0], held);
                format!("ending\t{}", left.as_millis())
            }
            "close" => {
                self.client.close().await;
                "closed".to_owned()
            }
            _ => panic!("unknown command {command}"),
        }
    }

    async fn acquire(&self, id: &str, args: &[String]) -> Result<String, AcquireError> {
        let options = AcquireOptions::lease(millis(&args[1]))
            .wait(millis(&args[0]))
            .min_work(millis(&args[2]));
        let queued = |position: QueuePosition| println!("{id}\tqueued\t{}", position.ahead);
        let client = &self.client;
        let held = match &args[3..] {
            [key] => Held::Key(client.acquire_with_position(key, options, queued).await?),
            keys => Held::Set(
                client
                    .acquire_set_with_position(keys, options, queued)
                    .await?,
            ),
        };
        let (token, left) = with_ticket!(&held, it => (it.token(), it.time_left()));
        self.keep(id, held);
        Ok(format!("acquired\t{token}\t{}", left.as_millis()))
    }

    fn keep(&self, id: &str, held: Held) {
        let mut tickets = self.tickets.lock().expect("lock mutex");
        tickets.insert(id.to_owned(), held);
    }

    fn take(&self, id: &str) -> Held {
        let mut tickets = self.tickets.lock().expect("lock mutex");
        tickets.remove(id).expect("the ticket is held")
    }
}

fn millis(field: &str) -> Duration {
    Duration::from_millis(field.parse().expect("a number"))
}

fn kind(error: &AcquireError) -> &'static str {
    match error {
        AcquireError::NotAcquired(NotAcquired::Busy) => "busy",
        AcquireError::NotAcquired(NotAcquired::TimedOut) => "timed_out",
        AcquireError::NotAcquired(NotAcquired::LeaseTooShort { .. }) => "lease_too_short",
        AcquireError::NotAcquired(NotAcquired::Closed) => "closed",
        AcquireError::NotAcquired(_) => "unavailable",
        AcquireError::Indeterminate(_) => "indeterminate",
        AcquireError::InvalidArgument(_) => "invalid_argument",
    }
}
