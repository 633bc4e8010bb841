//! The runner's side of the driver protocol.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tempfile::{NamedTempFile, TempDir};
use ticketing_harness::process::{clean_command, temp_dir};
use ticketing_harness::{Process, Signal, TIMEOUT, millis, secs, wait_until};

/// The default wait. The default lease is longer, so a leaked grant fails the scenario.
pub const WAIT_MS: u64 = 30_000;
pub const LEASE_MS: u64 = 200_000;
/// A library retries a release for 5 s, less its last pause.
const RELEASE_RETRY_MIN: Duration = secs(4);

/// The recipients of events, by command id.
type Routes = Mutex<HashMap<u64, Sender<String>>>;

/// A temporary directory with a `client.toml`.
pub struct Config(TempDir);

impl Config {
    pub fn new(text: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        Self(temp_dir()).with_file("client.toml", text)
    }

    /// A config for a single node, followed by the `extra` lines.
    pub fn single(address: impl Display, extra: &str) -> Self {
        Self::new(&format!("connect = [\"{address}\"]\n{extra}\n"))
    }

    pub fn with_file(self, name: &str, text: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        // A temporary file is private, as the gateway requires of a token.
        let file = NamedTempFile::new_in(&self.0).expect("create file");
        std::fs::write(&file, text).expect("write file");
        file.persist(self.path(name)).expect("rename file");
        self
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn command(&self) -> Command {
        command(self.0.path())
    }

    pub fn start(&self) -> Driver {
        Driver::start(&mut self.command())
    }
}

/// The command that starts the selected driver with the `client.toml` in `dir`.
pub fn command(dir: &Path) -> Command {
    command_of(std::env::var("DRIVER").as_deref().unwrap_or("rust"), dir)
}

pub fn command_of(driver: &str, dir: &Path) -> Command {
    let mut command = clean_command(Path::new("drivers").join(driver));
    command.env("RUST_DRIVER", env!("CARGO_BIN_EXE_rust-driver"));
    command.arg(dir.join("client.toml"));
    command
}

/// A driver process, which is killed on drop. A failing scenario also prints its stderr.
pub struct Driver {
    process: Mutex<Process>,
    stderr: NamedTempFile,
    routes: Arc<Routes>,
    next_id: AtomicU64,
    hook_events: Mutex<Receiver<String>>,
}

impl Driver {
    /// Starts a client of a single node.
    pub fn single(address: impl Display, resume: bool) -> Self {
        Config::single(address, &format!("resume = {resume}")).start()
    }

    pub fn with_hook(address: impl Display, behavior: &str) -> Self {
        Self::start(
            Config::single(address, "")
                .command()
                .env("DRIVER_HOOK", behavior),
        )
    }

    pub fn start(command: &mut Command) -> Self {
        let (driver, startup) = Self::spawn(command);
        startup.expect("started");
        driver
    }

    /// Also returns the call that reports whether the client was created.
    pub fn spawn(command: &mut Command) -> (Self, Call) {
        let stderr = NamedTempFile::new().expect("create temporary file");
        command.stderr(stderr.reopen().expect("open file"));
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let stdout = process.0.stdout.take().expect("piped stdout");
        let (hook, hook_events) = channel();
        let driver = Self {
            hook_events: hook_events.into(),
            process: Mutex::new(process),
            stderr,
            routes: Arc::default(),
            next_id: AtomicU64::new(0),
        };
        let startup = driver.register("start");
        let routes = Arc::clone(&driver.routes);
        std::thread::spawn(move || route_events(stdout, &routes, &hook));
        (driver, startup)
    }

    /// Each key is `KEY`, or `KEY=MODE` if it is not exclusive.
    pub fn acquire(&self, keys: &[&str]) -> Call {
        self.acquire_with(keys, WAIT_MS, LEASE_MS, 0)
    }

    pub fn acquire_with(
        &self,
        keys: &[&str],
        wait_ms: u64,
        lease_ms: u64,
        min_work_ms: u64,
    ) -> Call {
        self.send_keys(
            &format!("acquire\t{wait_ms}\t{lease_ms}\t{min_work_ms}\ton_queued"),
            keys,
        )
    }

    /// Unlike the others, this acquire uses the frames `a` and `s` if its keys are exclusive.
    pub fn without_callback(&self, keys: &[&str]) -> Call {
        self.send_keys(&format!("acquire\t{WAIT_MS}\t{LEASE_MS}\t0\t"), keys)
    }

    pub fn dismissible(&self, keys: &[&str]) -> Call {
        self.send_keys(
            &format!("acquire\t{WAIT_MS}\t{LEASE_MS}\t0\tdismissible,on_queued"),
            keys,
        )
    }

    pub fn scope(&self, keys: &[&str], lease_ms: u64) -> Call {
        self.send_keys(&format!("scope\t{WAIT_MS}\t{lease_ms}\t0\t"), keys)
    }

    /// Starts `calls` acquires whose callbacks block. Each releases its lock at once.
    pub fn crowd(&self, calls: usize, callback_ms: u64, wait_ms: u64, key: &str) -> Call {
        let command = format!("crowd\t{calls}\t{callback_ms}\t{wait_ms}\t{LEASE_MS}\t0\ton_queued");
        self.send_keys(&command, &[key])
    }

    pub fn finish(&self, scope: &Call, result: &str) {
        self.send(&format!("finish\t{}\t{result}", scope.id));
    }

    #[track_caller]
    pub fn assert_held(&self, keys: &[&str]) {
        self.acquire_with(keys, 0, LEASE_MS, 0).fails("held", &[]);
    }

    /// Repeats a short acquire until it is unavailable for a reason that has all of `words`.
    #[track_caller]
    pub fn wait_unavailable(&self, words: &[&str]) {
        wait_until(&format!("the error names {words:?}"), || {
            let error = self.acquire_with(&["k"], 1, LEASE_MS, 0).expect("error");
            println!("{error}");
            assert!(!error.starts_with("invalid_argument"));
            error.starts_with("unavailable") && words.iter().all(|word| error.contains(word))
        });
    }

    /// Acquires and releases `key`.
    #[track_caller]
    pub fn assert_usable(&self, key: &str) {
        self.release(&self.without_callback(&[key]).ticket())
            .expect("released");
    }

    pub fn cancel(&self, acquire: &Call) {
        self.send(&format!("cancel\t{}", acquire.id));
    }

    pub fn release(&self, ticket: &Ticket) -> Call {
        self.send(&format!("release\t{}", ticket.id))
    }

    /// Releases a ticket while servers fail, and returns `released` or `not_current`. A retry may
    /// find the lock released already.
    ///
    /// A stalled disk can make a failover outlast the library's retries. The release is then
    /// repeated by token, as an application would.
    #[track_caller]
    pub fn release_across_faults(&self, ticket: &Ticket, keys: &[&str]) -> String {
        let keys = Vec::from_iter(keys.iter().map(|key| split_mode(key).0));
        let started = Instant::now();
        let mut event = self.release(ticket).result();
        while event.starts_with("error\tunconfirmed") {
            let elapsed = started.elapsed();
            let may_repeat = (RELEASE_RETRY_MIN..TIMEOUT).contains(&elapsed);
            assert!(may_repeat, "after {elapsed:?}: {event}");
            println!("repeating a release after {elapsed:?}");
            event = self.release_token(ticket.token, &keys).result();
        }
        assert!(matches!(&*event, "released" | "not_current"), "{event}");
        event
    }

    pub fn dismiss(&self, ticket: &Ticket, duration_ms: u64, reason: &str, keys: &[&str]) -> Call {
        let command = format!("dismiss\t{}\t{duration_ms}\t{reason}", ticket.id);
        self.send(&[&[&*command], keys].concat().join("\t"))
    }

    pub fn reopen(&self, ticket: &Ticket, keys: &[&str]) -> Call {
        let command = format!("reopen\t{}", ticket.id);
        self.send(&[&[&*command], keys].concat().join("\t"))
    }

    pub fn detach(&self, ticket: &Ticket) {
        self.send(&format!("detach\t{}", ticket.id))
            .expect("detached");
    }

    pub fn forget(&self, ticket: &Ticket) {
        self.send(&format!("forget\t{}", ticket.id)).expect("done");
    }

    pub fn release_token(&self, token: u64, keys: &[&str]) -> Call {
        self.send(&format!("release_token\t{token}\t{}", keys.join("\t")))
    }

    /// Skips the hook's events until one matches.
    #[track_caller]
    pub fn hook_event(&self, matches: impl Fn(&str) -> bool) -> String {
        let events = self.hook_events.lock().expect("lock mutex");
        let mut events = std::iter::from_fn(|| events.recv_timeout(TIMEOUT).ok());
        events.find(|event| matches(event)).expect("a hook event")
    }

    /// Checks the hook's next event about a call, and returns its duration.
    #[track_caller]
    pub fn call_event(&self, name: &str, outcome: &str, keys: &str) -> Duration {
        let event = self.hook_event(|event| event.contains("_ended\t"));
        let fields = Vec::from_iter(event.splitn(4, '\t'));
        assert_eq!([fields[0], fields[1], fields[3]], [name, outcome, keys]);
        millis(fields[2].parse().expect("whole milliseconds"))
    }

    pub fn ending(&self, ticket: &Ticket, margin_ms: u64) -> Call {
        self.send(&format!("ending\t{}\t{margin_ms}", ticket.id))
    }

    pub fn try_config(&self, config: &Config) -> Call {
        let path = config.path("client.toml");
        self.send(&format!("try_config\t{}", path.display()))
    }

    pub fn close(&self) -> Call {
        self.send("close")
    }

    pub fn signal(&self, signal: Signal) {
        self.process.lock().expect("lock mutex").signal(signal);
    }

    pub fn send(&self, command: &str) -> Call {
        let call = self.register(command);
        let mut process = self.process.lock().expect("lock mutex");
        let stdin = process.0.stdin.as_mut().expect("piped stdin");
        let line = format!("{}\t{command}\n", call.id);
        stdin
            .write_all(line.as_bytes())
            .expect("write to the driver");
        call
    }

    fn send_keys(&self, command: &str, keys: &[&str]) -> Call {
        let mut fields = vec![command];
        for (key, mode) in keys.iter().map(|key| split_mode(key)) {
            fields.extend([mode, key]);
        }
        self.send(&fields.join("\t"))
    }

    fn register(&self, command: &str) -> Call {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, events) = channel();
        self.routes.lock().expect("lock mutex").insert(id, sender);
        Call {
            id,
            command: command.to_owned(),
            events,
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = std::fs::read_to_string(&self.stderr).unwrap_or_default();
            eprintln!("driver stderr:\n{text}");
        }
    }
}

/// Splits `KEY=MODE`.
pub fn split_mode(key: &str) -> (&str, &str) {
    key.split_once('=').unwrap_or((key, "exclusive"))
}

fn route_events(stdout: ChildStdout, routes: &Routes, hook: &Sender<String>) {
    for line in BufReader::new(stdout).lines().map_while(Result::ok) {
        let (id, event) = line.split_once('\t').unwrap_or_default();
        let routes = routes.lock().expect("lock mutex");
        match id.parse().ok().and_then(|id| routes.get(&id)) {
            Some(route) => drop(route.send(event.to_owned())),
            None if id == "hook" => drop(hook.send(event.to_owned())),
            None => eprintln!("unexpected output from the driver: {line}"),
        }
    }
    // Fail the pending calls now instead of at their timeout.
    routes.lock().expect("lock mutex").clear();
}

/// A running command. Its methods wait for an event, and panic if it is not the expected one.
pub struct Call {
    id: u64,
    command: String,
    events: Receiver<String>,
}

pub struct Ticket {
    id: u64,
    pub token: u64,
    pub domain: String,
    pub time_left_ms: u64,
}

impl Call {
    /// Waits until the acquire is in the queue.
    #[track_caller]
    pub fn waiting(self) -> Self {
        self.queued();
        self
    }

    #[track_caller]
    pub fn assert_pending(&self) {
        let result = self.events.try_iter().find(|it| !it.starts_with("queued"));
        assert_eq!(result, None, "{}", self.command);
    }

    /// Returns the number of waiters ahead.
    #[track_caller]
    pub fn queued(&self) -> usize {
        self.position().0
    }

    /// Returns the number of waiters ahead, and the estimated wait in milliseconds.
    #[track_caller]
    pub fn position(&self) -> (usize, Option<u32>) {
        let fields = self.fields(&self.next_event(), "queued");
        let (ahead, wait_ms) = fields.split_once('\t').expect("two fields");
        let wait_ms = (!wait_ms.is_empty()).then(|| wait_ms.parse().expect("whole milliseconds"));
        (ahead.parse().expect("a number"), wait_ms)
    }

    #[track_caller]
    pub fn ticket(&self) -> Ticket {
        self.parse_ticket(&self.result())
    }

    /// Like [`Call::ticket`], but tolerates one kind of error.
    #[track_caller]
    pub fn ticket_unless(&self, kind: &str) -> Option<Ticket> {
        let event = self.result();
        (!event.starts_with(&format!("error\t{kind}"))).then(|| self.parse_ticket(&event))
    }

    /// Expects an error of this kind whose message contains all of `words`.
    #[track_caller]
    pub fn fails(&self, kind: &str, words: &[&str]) -> String {
        let message = self.expect(&format!("error\t{kind}"));
        for word in words {
            assert!(message.contains(word), "`{message}` lacks `{word}`");
        }
        message
    }

    /// Expects all the calls of a crowd to end in the same way.
    #[track_caller]
    pub fn all_end_as(&self, kind: &str, calls: usize) {
        let fields = self.expect("crowd");
        let (_positions, kinds) = fields.split_once('\t').expect("the counts");
        assert_eq!(kinds, format!("{kind}\t{calls}"));
    }

    /// Expects the final event to have this name, and returns its other fields.
    #[track_caller]
    pub fn expect(&self, name: &str) -> String {
        self.fields(&self.result(), name)
    }

    /// Returns the final event.
    #[track_caller]
    pub fn result(&self) -> String {
        loop {
            let event = self.next_event();
            if !event.starts_with("queued") {
                return event;
            }
        }
    }

    #[track_caller]
    fn next_event(&self) -> String {
        match self.events.recv_timeout(2 * TIMEOUT) {
            Ok(event) => event,
            Err(error) => panic!("`{}` got no event: {error}", self.command),
        }
    }

    #[track_caller]
    fn fields(&self, event: &str, name: &str) -> String {
        match event.strip_prefix(name) {
            Some(fields) => fields.trim_start().to_owned(),
            None => panic!("`{}`: expected `{name}`, got `{event}`", self.command),
        }
    }

    #[track_caller]
    fn parse_ticket(&self, event: &str) -> Ticket {
        let fields = self.fields(event, "acquired");
        let [token, time_left_ms, domain] = Vec::from_iter(fields.split('\t'))[..] else {
            panic!("expected three fields: {event}")
        };
        Ticket {
            id: self.id,
            domain: domain.to_owned(),
            token: token.parse().expect("an unsigned token"),
            time_left_ms: time_left_ms.parse().expect("whole milliseconds"),
        }
    }
}
