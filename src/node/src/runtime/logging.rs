//! The server's diagnostic log: filtered by `RUST_LOG`, rate-limited, and written to stderr
//! without blocking ([`ticketing_console`]).

use std::io::{self, IsTerminal as _};
use std::sync::atomic::{AtomicU64, Ordering};

use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use ticketing_console::{Priority, Stderr, stderr};
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, fmt};

use crate::limits::{LOG_BURST_LINES, LOG_LINES_PER_SECOND};

static SUPPRESSED: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Format {
    Text,
    Json,
}

/// Installs the global subscriber and starts the writer thread. Call it once.
pub fn init(format: Format) {
    let default = Targets::new()
        .with_default(Level::WARN)
        .with_target("ticketing", Level::INFO);
    let directives = std::env::var("RUST_LOG").ok().filter(|it| !it.is_empty());
    let (filter, invalid) = match directives.map(|it| it.parse::<Targets>()) {
        Some(Ok(filter)) => (filter, None),
        other => (default, other.and_then(Result::err)),
    };
    let quota = Quota::per_second(LOG_LINES_PER_SECOND).allow_burst(LOG_BURST_LINES);
    // Start the writer thread now: one that an executor started would inherit its pinning.
    let _ = stderr(Priority::Info);
    let output = fmt::layer()
        .with_writer(Output)
        .with_ansi(io::stderr().is_terminal())
        // The layer reports its own errors with `eprintln!`, which can block.
        .log_internal_errors(false);
    let subscriber = tracing_subscriber::registry()
        .with(filter)
        .with(RateLimit(RateLimiter::keyed(quota)));
    match format {
        Format::Text => subscriber.with(output).init(),
        Format::Json => subscriber.with(output.json()).init(),
    }
    if let Some(error) = invalid {
        tracing::warn!("ignoring RUST_LOG: {error}; use a form such as warn,ticketing=debug");
    }
}

/// Lines that the rate limit has suppressed since startup.
pub(crate) fn suppressed_lines() -> u64 {
    SUPPRESSED.load(Ordering::Relaxed)
}

/// Logs a warning when diagnostic lines have been rate-limited or dropped.
#[derive(Default)]
pub(crate) struct LossReporter {
    suppressed: u64,
    dropped: u64,
}

impl LossReporter {
    /// Warns with the numbers of rate-limited and dropped log lines, if either has grown.
    pub(crate) fn report(&mut self) {
        let (suppressed, dropped) = (suppressed_lines(), ticketing_console::dropped_lines());
        if suppressed > self.suppressed || dropped > self.dropped {
            tracing::warn!(suppressed, dropped, "log lines lost since startup");
            *self = Self {
                suppressed,
                dropped,
            };
        }
    }
}

/// Writes each event to stderr with the priority of its level.
struct Output;

impl fmt::MakeWriter<'_> for Output {
    type Writer = Stderr;

    fn make_writer(&self) -> Stderr {
        stderr(Priority::Info)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Stderr {
        stderr(match *metadata.level() {
            Level::ERROR => Priority::Error,
            Level::WARN => Priority::Warning,
            Level::INFO => Priority::Info,
            _ => Priority::Debug,
        })
    }
}

/// Limits each logging statement separately, so that a flood of one message hides no other.
struct RateLimit(DefaultKeyedRateLimiter<Identifier>);

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Do not limit debug and trace lines: an operator who enables them wants all of them.
        let is_verbose = matches!(*metadata.level(), Level::DEBUG | Level::TRACE);
        let allowed = is_verbose || self.0.check_key(&metadata.callsite()).is_ok();
        if !allowed {
            SUPPRESSED.fetch_add(1, Ordering::Relaxed);
        }
        allowed
    }
}
