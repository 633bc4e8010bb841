//! A single-mode server process.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use serde_json::Value;
use tempfile::TempDir;

use crate::admin::{http_get, metric};
use crate::ports::Ports;
use crate::process::{clean_command, stdout_of, temp_dir, ticketing};
use crate::{Memlock, Process, Result, Signal, crashes, try_wait_for};

/// By default, an idle server zero-fills over 300 MiB of segments, and its scrubber rereads them.
pub(crate) const SMALL_LOG: [&str; 2] = ["segment_bytes = 1048576", "retired_segments_max = 2"];

/// Sections and lines that keep a busy machine from causing shed acquires or a hung-disk report.
pub(crate) const TOLERANT: [(&str, &str); 2] = [
    ("limits", "queue_delay_ms = 60000"),
    ("raft", "disk_timeout_ms = 30000"),
];

/// The key of a `key = value` line.
pub(crate) fn key_of(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Adds `line` to `section`, unless `sections` sets its key already.
fn with_default(sections: String, (section, line): (&str, &str)) -> String {
    let header = format!("[{section}]\n");
    match sections.split_once(&header) {
        _ if sections.contains(key_of(line)) => sections,
        Some((before, after)) => format!("{before}{header}{line}\n{after}"),
        None => format!("{sections}\n{header}{line}\n"),
    }
}

/// Settings for a [`Server`]. It uses small log segments unless given its own `[log]` section.
#[derive(Clone, Debug, Default)]
pub struct Options {
    shards: u16,
    durability: &'static str,
    listen: Option<String>,
    token: Option<&'static str>,
    admin_token: Option<&'static str>,
    settings: String,
    sections: String,
    default_log: bool,
    data_dir: Option<PathBuf>,
    launcher: Vec<OsString>,
}

impl Options {
    /// A server with `shards` shards and `sync` durability.
    pub fn shards(shards: u16) -> Self {
        Self {
            shards,
            durability: "sync",
            ..Self::default()
        }
    }

    /// A server with two shards and `memory` durability, for tests of clients.
    pub fn in_memory() -> Self {
        Self::shards(2).durability("memory")
    }

    /// Selects `sync` or `memory` durability.
    pub fn durability(mut self, durability: &'static str) -> Self {
        self.durability = durability;
        self
    }

    /// Sets the client address. The default is a reserved port that is kept across restarts.
    pub fn listen(mut self, listen: &str) -> Self {
        self.listen = Some(listen.to_owned());
        self
    }

    /// Sets the client token, through the environment.
    pub fn token(mut self, token: &'static str) -> Self {
        self.token = Some(token);
        self
    }

    /// Sets the admin token, through the environment.
    pub fn admin_token(mut self, admin_token: &'static str) -> Self {
        self.admin_token = Some(admin_token);
        self
    }

    /// Sets top-level lines of the config file.
    pub fn settings(mut self, settings: &str) -> Self {
        self.settings = settings.to_owned();
        self
    }

    /// Uses this data directory instead of a temporary one.
    pub fn data_dir(mut self, data_dir: PathBuf) -> Self {
        self.data_dir = Some(data_dir);
        self
    }

    /// Runs this program and its leading arguments in place of the default binary.
    pub fn launcher(mut self, launcher: Vec<OsString>) -> Self {
        self.launcher = launcher;
        self
    }

    /// Keeps the server's default log settings. Unless another option requires a config file, the
    /// server then runs with command-line flags only.
    pub fn default_log(mut self) -> Self {
        self.default_log = true;
        self
    }

    /// Appends TOML sections to the config file.
    pub fn sections(mut self, sections: &str) -> Self {
        self.sections += sections;
        self
    }

    /// Appends a `[limits]` section with these lines to the config file.
    pub fn limits(self, lines: &str) -> Self {
        self.sections(&format!("\n[limits]\n{lines}\n"))
    }
}

/// A server and its files. On drop the process is killed; a failing test also prints its stderr.
pub struct Server {
    /// The client address.
    pub address: SocketAddr,
    /// The admin address, which changes on every start.
    pub admin: SocketAddr,
    /// Each start writes the config file from these.
    pub options: Options,
    process: Option<Process>,
    dir: TempDir,
    ports: Ports,
    memlock: Memlock,
}

impl Server {
    /// Prepares a server without starting it. Waits for its [`Memlock`].
    pub fn new(options: Options) -> Self {
        let unbound = SocketAddr::from(([127, 0, 0, 1], 0));
        Self {
            memlock: Memlock::reserve(usize::from(options.shards) + 1),
            address: unbound,
            admin: unbound,
            options,
            process: None,
            dir: temp_dir(),
            ports: Ports::reserve(),
        }
    }

    /// Starts a server and waits until it is ready.
    pub fn start(options: Options) -> Self {
        let mut server = Self::new(options);
        server.restart();
        server
    }

    /// Like [`Server::try_start`], but panics on failure.
    pub fn restart(&mut self) {
        self.try_start().unwrap_or_else(|error| panic!("{error}"));
    }

    /// Starts the stopped server on its existing data directory and waits until it is ready.
    pub fn try_start(&mut self) -> Result {
        self.spawn();
        let stdout = try_wait_for("the server is ready", || {
            let stdout = self.read("stdout");
            (stdout.ends_with('\n') || self.process.as_mut()?.exit_status().is_some())
                .then_some(stdout)
        });
        let stdout = stdout.unwrap_or_else(|timeout| timeout);
        (self.address, self.admin) = self
            .parse_ready_line(&stdout)
            .ok_or_else(|| format!("the server did not start: {stdout}\n{}", self.stderr()))?;
        Ok(())
    }

    /// Starts the stopped server without waiting.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the server is already running");
        let file = |name| File::create(self.dir.path().join(name)).expect("create output file");
        let process = Process::spawn(self.command().stdout(file("stdout")).stderr(file("stderr")));
        crashes::watch(&process, self.dir.path().join("stderr"));
        self.process = Some(process);
    }

    /// The `serve` command for this server. Writes the config file if one is needed.
    pub fn command(&self) -> Command {
        let Options {
            shards,
            durability,
            listen,
            token,
            admin_token,
            settings,
            sections,
            data_dir,
            ..
        } = &self.options;
        let listen = listen
            .clone()
            .unwrap_or_else(|| format!("127.0.0.1:{}", self.ports.first));
        let mut command = self.program();
        command.arg("serve");
        command.envs(token.map(|token| ("TICKETING_CLIENT_TOKEN", token)));
        command.envs(admin_token.map(|token| ("TICKETING_ADMIN_TOKEN", token)));
        let keep_log = self.options.default_log || sections.contains("[log]");
        if keep_log && settings.is_empty() && sections.is_empty() {
            command.args(["--listen", &listen, "--admin", "127.0.0.1:0"]);
            command.args(["--durability", durability, "--shards", &shards.to_string()]);
            command.arg("--data-dir").arg(self.data_dir());
        } else {
            let data_dir = data_dir.as_deref().unwrap_or("data".as_ref());
            let file = self.dir.path().join("ticketing.toml");
            let log = SMALL_LOG
                .map(|line| ("log", line))
                .into_iter()
                .filter(|_| !keep_log);
            let sections = log.chain(TOLERANT).fold(sections.clone(), with_default);
            let text = format!(
                "mode = \"single\"\nlisten = \"{listen}\"\nadmin = \"127.0.0.1:0\"\n\
                 data_dir = {data_dir:?}\nshards = {shards}\ndurability = \"{durability}\"\n\
                 {settings}\n{sections}"
            );
            fs::write(&file, text).expect("write config");
            command.arg("--config").arg(file);
        }
        command
    }

    /// Changes the shard count for the next start.
    pub fn set_shards(&mut self, shards: u16) {
        self.options.shards = shards;
        self.memlock.grow_to(usize::from(shards) + 1);
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("server is running").pid()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.options
            .data_dir
            .clone()
            .unwrap_or_else(|| self.dir.path().join("data"))
    }

    /// The stderr output since the last start.
    pub fn stderr(&self) -> String {
        self.read("stderr")
    }

    /// Sends `signal` without waiting for its effect.
    pub fn signal(&self, signal: Signal) {
        self.process
            .as_ref()
            .expect("server is running")
            .signal(signal);
    }

    /// Sends SIGHUP and waits until the reload has succeeded or failed.
    pub fn reload(&self) {
        let count =
            || ["reloaded tokens", "reload failed"].map(|it| self.stderr().matches(it).count());
        let before = count();
        self.signal(Signal::HUP);
        crate::wait_until("the config is reloaded", || count() != before);
    }

    /// Runs `credential add` with the space-separated `flags`, reloads, and returns the token.
    pub fn add_credential(&self, name: &str, flags: &str) -> String {
        let (args, config) = (
            ["credential", "add", name, "--config"],
            self.dir.path().join("ticketing.toml"),
        );
        stdout_of(self.program().args(args).arg(config).args(flags.split(' ')))
            .expect("add credential");
        self.reload();
        self.read(&format!("client-{name}/client.token"))
            .trim_end()
            .to_owned()
    }

    /// Begins a graceful shutdown by sending SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits for the process to exit and returns its status and stderr.
    pub fn wait_exit(&mut self) -> (ExitStatus, String) {
        let status = self.process.take().expect("server is running").wait();
        (status.expect("server exits"), self.stderr())
    }

    /// The body of `/metrics`.
    pub fn metrics(&self) -> String {
        http_get(self.admin, "/metrics").expect("scrape metrics")
    }

    /// Scrapes one metric; see [`metric`].
    pub fn metric(&self, name: &str) -> u64 {
        metric(self.admin, name)
    }

    /// The number of requests or connections refused for `reason`.
    pub fn refusals(&self, reason: &str) -> u64 {
        self.metric(&format!("refusals{{reason=\"{reason}\"}}"))
    }

    /// Waits until a metric equals `value`. Gauges can lag slightly behind replies.
    #[track_caller]
    pub fn wait_metric(&self, name: &str, value: u64) {
        let result = try_wait_for(name, || (self.metric(name) == value).then_some(()));
        assert!(
            result.is_ok(),
            "{name} is {}, expected {value}",
            self.metric(name)
        );
    }

    /// Runs `ticketing log ARGS DATA_DIR` and returns its stdout.
    pub fn log_command(&self, args: &[&str]) -> Result<String> {
        stdout_of(self.program().arg("log").args(args).arg(self.data_dir()))
    }

    /// The report of `log verify --json`. Panics if the log is corrupt.
    pub fn verify_log(&self) -> Value {
        let report = self.log_command(&["verify", "--json"]).expect("verify log");
        serde_json::from_str(&report).expect("valid JSON")
    }

    /// The records printed by `log dump --json ARGS`.
    pub fn dump_log(&self, args: &[&str]) -> Vec<Value> {
        let text = self
            .log_command(&[&["dump", "--json"], args].concat())
            .expect("dump log");
        text.lines()
            .map(|line| serde_json::from_str(line).expect("valid JSON"))
            .collect()
    }

    /// Kills the server and returns its Raft log as text, one entry per line.
    pub fn kill_and_dump_log(&mut self) -> String {
        self.kill();
        self.log_command(&["dump"]).expect("dump log")
    }

    fn program(&self) -> Command {
        let Some((program, args)) = self.options.launcher.split_first() else {
            return ticketing();
        };
        let mut command = clean_command(program);
        command.args(args);
        command
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// Matches the whole line exactly, because users' scripts depend on its format.
    fn parse_ready_line(&self, line: &str) -> Option<(SocketAddr, SocketAddr)> {
        let (shards, durability) = (self.options.shards, self.options.durability);
        let tls = if self.options.sections.contains("[tls]") {
            ", TLS"
        } else {
            ""
        };
        let plural = if shards == 1 { "" } else { "s" };
        let middle = format!(" (single, {durability}, {shards} shard{plural}{tls}, admin ");
        let rest = line.strip_prefix("ticketing ready: listening on ")?;
        let (address, admin) = rest.strip_suffix(")\n")?.split_once(&middle)?;
        Some((address.parse().ok()?, admin.parse().ok()?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("server stderr:\n{}", self.stderr());
        }
    }
}
