//! The Rust client's driver. `README.md` describes its protocol. A second argument selects the fake.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ticketing_client::limits::MAX_PENDING_MAX;
use ticketing_client::{
    AcquireError, AcquireOptions, Builder, Client, ConfigError, ConfigFile, Dismiss, ErrorCode,
    Event, Fake, FakeFailure, InvalidArgument, Key, LockLost, MaxHolders, NotAcquired,
    QueuePosition, ReleaseError, Released, Ticket, TicketSet,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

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

mod crowd;

/// An error's kind and message.
struct Failure(&'static str, String);

struct Driver {
    client: Client,
    fake: Fake,
    tickets: Mutex<HashMap<String, Held>>,
}

#[tokio::main(worker_threads = 1)]
async fn main() {
    let fake = Fake::new();
    let client = match connect(&fake) {
        Ok(client) => client,
        Err(error) => return println!("0\terror\tinvalid_argument\t{error}"),
    };
    println!("0\tstarted");
    let tickets = Mutex::default();
    let driver = Arc::new(Driver {
        client,
        fake,
        tickets,
    });
    // Dropping a sender cancels its command, or fails the work of its scope.
    let (mut cancels, mut finishes) = (HashMap::new(), HashMap::<_, oneshot::Sender<()>>::new());
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let fields: Vec<String> = line.split('\t').map(str::to_owned).collect();
        if fields[1] == "cancel" {
            cancels.remove(&fields[2]);
            continue;
        }
        if fields[1] == "finish" {
            if let Some(finish) = finishes.remove(&fields[2]).filter(|_| fields[3] == "ok") {
                let _ = finish.send(());
            }
            continue;
        }
        let [(cancel, canceled), (finish, finished)] = [(); 2].map(|()| oneshot::channel());
        cancels.insert(fields[0].clone(), cancel);
        finishes.insert(fields[0].clone(), finish);
        let driver = Arc::clone(&driver);
        tokio::spawn(async move {
            if fields[1] == "crowd" {
                let event = crowd::run(driver.client.clone(), &fields[2..], canceled).await;
                return println!("{}\t{event}", fields[0]);
            }
            let result = tokio::select! {
                result = driver.run(&fields[0], &fields[1], &fields[2..], finished) => result,
                _ = canceled => Err(Failure("canceled", "the future was dropped".into())),
            };
            match result {
                Ok(event) => println!("{}\t{event}", fields[0]),
                Err(Failure(kind, message)) => println!("{}\terror\t{kind}\t{message}", fields[0]),
            }
        });
    }
}

fn connect(fake: &Fake) -> Result<Client, ConfigError> {
    let builder = match &Vec::from_iter(std::env::args())[1..] {
        [path] => builder_from(path)?,
        [_, flag] if flag == "--fake" => fake.builder(),
        _ => panic!("usage: rust-driver CLIENT_TOML [--fake]"),
    };
    let builder = builder.max_pending(MAX_PENDING_MAX);
    match std::env::var("DRIVER_HOOK") {
        Ok(behavior) => builder
            .on_event(move |event| hook(&behavior, event))
            .connect(),
        Err(_) => builder.connect(),
    }
}

fn builder_from(path: &str) -> Result<Builder, ConfigError> {
    Ok(ConfigFile::load(path)?.builder()?.token_from_env())
}

fn hook(behavior: &str, event: Event) {
    let timed = |name, outcome, time: Duration, keys: Vec<Key>| {
        let keys = Vec::from_iter(keys.iter().map(Key::as_str)).join("\t");
        println!("hook\t{name}\t{outcome}\t{}\t{keys}", time.as_millis());
    };
    match event {
        Event::AcquireEnded {
            keys,
            outcome,
            wait,
        } => timed("acquire_ended", outcome, wait, keys),
        Event::LockEnded {
            keys,
            outcome,
            hold,
        } => timed("lock_ended", outcome, hold, keys),
        Event::Connected { address } => println!("hook\tconnected\t{address}"),
        Event::Disconnected { address, cause } => {
            println!("hook\tdisconnected\t{address}\t{cause}")
        }
        _ => {}
    }
    match behavior {
        "throw" => panic!("the hook failed"),
        "block" => std::thread::sleep(Duration::MAX),
        _ => {}
    }
}

impl Driver {
    async fn run(
        &self,
        id: &str,
        command: &str,
        args: &[String],
        finished: oneshot::Receiver<()>,
    ) -> Result<String, Failure> {
        let on_queued = |position| print_position(id, position);
        Ok(match command {
            "acquire" => {
                let held = acquire(&self.client, args, on_queued).await?;
                let event = acquired(&held);
                self.keep(id, held);
                event
            }
            "scope" => {
                let held = acquire(&self.client, args, on_queued).await?;
                println!("{id}\t{}", acquired(&held));
                let work = async {
                    finished
                        .await
                        .map_err(|_| Failure("work_failed", "as requested".into()))
                };
                with_ticket!(held, it => it.scope(async |_| work.await).await)?;
                "done".into()
            }
            "release" => released(with_ticket!(self.take(&args[0]), it => it.release().await)?),
            "dismiss" => {
                let dismiss = Dismiss::new(&args[2]).lasting(millis(&args[1]));
                released(match self.take(&args[0]) {
                    Held::Key(it) => it.release_and_dismiss(dismiss).await?,
                    Held::Set(it) => it.release_and_dismiss(&args[3..], dismiss).await?,
                })
            }
            "reopen" => released(match self.take(&args[0]) {
                Held::Key(it) => it.release_and_reopen().await?,
                Held::Set(it) => it.release_and_reopen(&args[1..]).await?,
            }),
            "release_token" => released(match (args[0].parse().expect("a token"), &args[1..]) {
                (token, [key]) => self.client.release(key, token).await?,
                (token, keys) => self.client.release_set(keys, token).await?,
            }),
            "detach" => {
                let _ = with_ticket!(self.take(&args[0]), it => it.into_token());
                "detached".into()
            }
            "ending" => {
                let held = self.take(&args[0]);
                with_ticket!(&held, it => it.ending(millis(&args[1])).await);
                let left = with_ticket!(&held, it => it.time_left());
                self.keep(&args[0], held);
                format!("ending\t{}", left.as_millis())
            }
            "close" => {
                self.client.close().await;
                "closed".into()
            }
            "try_config" => {
                try_config(&args[0]).await?;
                "done".into()
            }
            "pairs" => {
                let end = Instant::now() + millis(&args[1]);
                let tasks = (0..args[0].parse().expect("a number"))
                    .map(|task| repeat_pairs(self.client.clone(), task, end));
                let counts = JoinSet::from_iter(tasks).join_all().await;
                format!("pairs\t{}", counts.into_iter().sum::<Result<u64, _>>()?)
            }
            "fail_next" => {
                self.fake.fail_next(match &*args[0] {
                    "held" => FakeFailure::Held,
                    "overloaded" => FakeFailure::Overloaded,
                    _ => FakeFailure::Indeterminate,
                });
                "done".into()
            }
            "lose" => {
                self.fake.lose(&args[0]);
                "done".into()
            }
            _ => panic!("unknown command {command}"),
        })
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

async fn acquire(
    client: &Client,
    args: &[String],
    queued: impl FnMut(QueuePosition) + Send,
) -> Result<Held, AcquireError> {
    let mut options = AcquireOptions::lease(millis(&args[1]))
        .wait(millis(&args[0]))
        .min_work(millis(&args[2]));
    if args[3].contains("dismissible") {
        options = options.dismissible();
    }
    let has_callback = args[3].contains("on_queued");
    if let [mode, key] = &args[4..] {
        let options = permits(mode).map_or(options.shared(), |count| options.permits(count));
        let result = match has_callback {
            true => client.acquire_with_position(key, options, queued).await,
            false => client.acquire(key, options).await,
        };
        return result.map(Held::Key);
    }
    let mut keys = Vec::new();
    for [mode, key] in args[4..].as_chunks().0 {
        let limited = |count| MaxHolders::permits(count).ok_or(InvalidArgument::Permits(count));
        keys.push((key, permits(mode).map_or(Ok(MaxHolders::SHARED), limited)?));
    }
    let result = match has_callback {
        true => {
            client
                .acquire_mixed_with_position(&keys, options, queued)
                .await
        }
        false => client.acquire_mixed(&keys, options).await,
    };
    result.map(Held::Set)
}

fn print_position(id: &str, position: QueuePosition) {
    let wait_ms = position
        .estimated_wait
        .map(|wait| wait.as_millis().to_string());
    println!(
        "{id}\tqueued\t{}\t{}",
        position.ahead,
        wait_ms.unwrap_or_default()
    );
}

async fn try_config(path: &str) -> Result<(), Failure> {
    let client = builder_from(path)
        .and_then(Builder::connect)
        .map_err(|error| Failure("invalid_argument", error.to_string()))?;
    let limit = Duration::from_secs(30);
    let options = AcquireOptions::lease(limit).wait(limit);
    let result = async { Ok(client.acquire("k", options).await?.release().await?) }.await;
    client.close().await;
    result.map(drop)
}

async fn repeat_pairs(client: Client, task: u32, end: Instant) -> Result<u64, Failure> {
    let (key, limit, mut pairs) = (format!("pairs/{task}"), Duration::from_secs(30), 0);
    while Instant::now() < end {
        let options = AcquireOptions::lease(limit).wait(limit);
        client.acquire(&key, options).await?.release().await?;
        pairs += 1;
    }
    Ok(pairs)
}

fn millis(field: &str) -> Duration {
    Duration::from_millis(field.parse().expect("a number"))
}

fn permits(mode: &str) -> Option<u32> {
    match mode {
        "shared" => None,
        "exclusive" => Some(1),
        count => Some(count.parse().expect("a number")),
    }
}

fn acquired(held: &Held) -> String {
    let (token, left, domain) = with_ticket!(held, it => (it.token(), it.time_left(), it.domain()));
    format!("acquired\t{token}\t{}\t{domain}", left.as_millis())
}

fn released(result: Released) -> String {
    match result {
        Released::Released => "released".into(),
        _ => "not_current".into(),
    }
}

impl From<AcquireError> for Failure {
    fn from(error: AcquireError) -> Self {
        let message = match &error {
            AcquireError::NotAcquired(NotAcquired::Dismissed { key, reason }) => {
                format!("{key}\t{reason}")
            }
            _ => error.to_string(),
        };
        Self(error.outcome(), message)
    }
}

impl From<ReleaseError> for Failure {
    fn from(error: ReleaseError) -> Self {
        let kind = match error {
            ReleaseError::Unconfirmed(_) => "unconfirmed",
            ReleaseError::Rejected(ErrorCode::PermissionDenied) => "permission_denied",
            _ => "invalid_argument",
        };
        Self(kind, error.to_string())
    }
}

impl From<LockLost> for Failure {
    fn from(error: LockLost) -> Self {
        Self("lock_lost", error.to_string())
    }
}
