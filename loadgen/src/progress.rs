//! Progress output on stderr: one line that is redrawn on a terminal, otherwise a line per second.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use ticketing_console::{Priority, report, stderr};
use tokio::time::{Instant, MissedTickBehavior};

use crate::stats::Stats;

const REDRAW_INTERVAL: Duration = Duration::from_millis(500);
const PRINT_INTERVAL: Duration = Duration::from_secs(1);
const BAR_CELLS: usize = 10;

const ERASE_LINE: &str = "\r\x1b[K";
/// Without wrapping, the line takes one row on a terminal of any width.
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

/// The progress display. It never blocks, so a paused terminal does not pause the load.
pub struct Progress {
    is_live: bool,
}

impl Default for Progress {
    fn default() -> Self {
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb" || term.is_empty());
        Self {
            is_live: io::stderr().is_terminal() && !is_dumb,
        }
    }
}

impl Progress {
    /// Prints a line above the live display.
    pub fn print(&self, text: &str) {
        self.clear();
        report(text);
    }

    /// Names a step of the run. On a terminal, the next output replaces it.
    pub fn step(&self, text: &str) {
        match self.is_live {
            true => draw(&format!("{ERASE_LINE}{WRAP_OFF}{text}{WRAP_ON}")),
            false => report(text),
        }
    }

    /// Updates the display until the future is dropped. `length` is the planned duration of the
    /// run if known, and `sold` describes the stock in a sale.
    pub async fn show(
        &self,
        stats: &Stats,
        length: Option<Duration>,
        sold: impl Fn() -> Option<String>,
    ) {
        let status = |since: f64| {
            let recent = stats.recent();
            let rate = recent.granted as f64 / since.max(1e-9);
            let throughput = match (sold(), recent.granted) {
                (Some(sold), 0) => sold,
                (Some(sold), _) => format!("{sold}, {rate:.0} grants/s"),
                (None, 0) => "no grants".to_owned(),
                (None, _) => format!(
                    "{rate:.0} grants/s, p50 {:.1} ms, p99 {:.1} ms",
                    recent.p50_ms, recent.p99_ms
                ),
            };
            recent.first_errors.iter().for_each(|it| self.print(it));
            let failed = (recent.failed.iter()).map(|(name, count)| format!("{count} {name}"));
            let failed = match recent.failed.len() {
                0 => "no failures".to_owned(),
                _ => failed.collect::<Vec<_>>().join(", "),
            };
            format!("{throughput}; {failed}")
        };
        self.show_status(length, status).await;
    }

    /// Like [`Self::show`], with any text. `status` gets the seconds since its last call.
    pub(crate) async fn show_status(
        &self,
        length: Option<Duration>,
        mut status: impl FnMut(f64) -> String,
    ) {
        let began = Instant::now();
        let mut ticks = tokio::time::interval(match self.is_live {
            true => REDRAW_INTERVAL,
            false => PRINT_INTERVAL,
        });
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick completes immediately.
        ticks.tick().await;
        let mut last = began;
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let (elapsed, since) = (now - began, (now - last).as_secs_f64());
            last = now;
            let status = status(since);
            let time = match length.map(|length| length.checked_sub(elapsed)) {
                Some(Some(left)) => format!("{} s left", left.as_secs()),
                Some(None) => format!("{} s, draining", elapsed.as_secs()),
                None => format!("{} s so far", elapsed.as_secs()),
            };
            self.step(&match length {
                Some(length) if self.is_live => {
                    let share = elapsed.div_duration_f64(length).min(1.0);
                    let bar = "█".repeat((share * BAR_CELLS as f64) as usize);
                    format!("{bar:░<BAR_CELLS$} {time}: {status}")
                }
                _ => format!("{time}: {status}"),
            });
        }
    }

    /// Clears the live display, keeping the printed lines.
    pub fn clear(&self) {
        if self.is_live {
            draw(ERASE_LINE);
        }
    }
}

fn draw(text: &str) {
    let _ = stderr(Priority::Info).write_all(text.as_bytes());
}
