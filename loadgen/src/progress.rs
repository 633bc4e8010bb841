//! Progress output on stderr: a live display on a terminal, otherwise one line per second.

use std::io::{self, IsTerminal};
use std::time::Duration;

use console::Term;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use crate::stats::Stats;

const REDRAW_INTERVAL: Duration = Duration::from_millis(500);
const REDRAWS_PER_SECOND_MAX: u8 = 20;
const PRINT_INTERVAL: Duration = Duration::from_secs(1);

/// The progress display.
pub struct Progress {
    screen: Option<Screen>,
}

struct Screen {
    all: MultiProgress,
    bar: ProgressBar,
    lines: [ProgressBar; 2],
}

impl Default for Progress {
    fn default() -> Self {
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb" || term.is_empty());
        let is_terminal = io::stderr().is_terminal() && !is_dumb;
        Self {
            screen: is_terminal.then(Screen::new),
        }
    }
}

impl Screen {
    fn new() -> Self {
        // Disable colors if `NO_COLOR` is set and not empty (https://no-color.org).
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let bar = if is_plain { "" } else { ":.cyan" };
        let style = |template: &str| match ProgressStyle::with_template(template) {
            Ok(style) => style,
            Err(_) => unreachable!("the templates are valid"),
        };
        // Draw through the non-blocking writer, so that a paused terminal does not pause the load.
        let terminal = Term::read_write_pair(io::stdin(), ticketing_diagnostics::stderr());
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::term(
            terminal,
            REDRAWS_PER_SECOND_MAX,
        ));
        // `wide_msg` truncates lines to the terminal width.
        let line = |template: &str| all.add(ProgressBar::new(0).with_style(style(template)));
        Self {
            bar: line(&format!("{{wide_bar{bar}}} {{msg}}")),
            lines: [line("{wide_msg}"), line("{wide_msg}")],
            all,
        }
    }
}

impl Progress {
    /// Prints a line above the live display.
    pub fn print(&self, text: &str) {
        match &self.screen {
            Some(screen) => drop(screen.all.println(text)),
            None => ticketing_diagnostics::report(text),
        }
    }

    /// Updates the display until the future is dropped. `length` is the planned duration of the
    /// run if known, and `extra` supplies additional status text.
    pub async fn show(
        &self,
        stats: &Stats,
        length: Option<Duration>,
        extra: impl Fn() -> Option<String>,
    ) {
        let interval = if self.screen.is_some() {
            REDRAW_INTERVAL
        } else {
            PRINT_INTERVAL
        };
        let began = Instant::now();
        let mut ticks = tokio::time::interval(interval);
        // The first tick completes immediately.
        ticks.tick().await;
        let mut last = began;
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let (elapsed, since) = (now - began, (now - last).as_secs_f64());
            last = now;
            let recent = stats.recent();
            let rate = recent.granted as f64 / since.max(1e-9);
            let throughput = match recent.granted {
                0 => "no grants".to_owned(),
                _ => format!(
                    "{rate:.0} grants/s, p50 {:.1} ms, p99 {:.1} ms",
                    recent.p50_ms, recent.p99_ms
                ),
            };
            recent
                .first_errors
                .iter()
                .for_each(|error| self.print(error));
            let failed = recent
                .failed
                .iter()
                .map(|(outcome, count)| format!("{count} {outcome}"));
            let failed = match recent.failed.len() {
                0 => "no failures".to_owned(),
                _ => failed.collect::<Vec<_>>().join(", "),
            };
            let extra = extra();
            let time = match length.map(|length| length.checked_sub(elapsed)) {
                Some(Some(left)) => format!("{} s left", left.as_secs()),
                Some(None) => format!("{} s, draining", elapsed.as_secs()),
                None => format!("{} s so far", elapsed.as_secs()),
            };
            match &self.screen {
                Some(screen) => {
                    if let Some(length) = length {
                        screen.bar.set_length(length.as_millis() as u64);
                        screen
                            .bar
                            .set_position(elapsed.min(length).as_millis() as u64);
                    }
                    screen.bar.set_message(time);
                    screen.lines[0].set_message(throughput);
                    screen.lines[1].set_message(match extra {
                        Some(extra) => format!("{extra}; {failed}"),
                        None => failed,
                    });
                }
                None => {
                    let extra = extra.map_or(String::new(), |extra| format!("; {extra}"));
                    let elapsed = elapsed.as_secs();
                    self.print(&format!(
                        "{elapsed:>4} s: {throughput}{extra}; {failed}; {time}"
                    ));
                }
            }
        }
    }

    /// Clears the live display, keeping the printed lines.
    pub fn done(&self) {
        if let Some(screen) = &self.screen {
            screen.bar.finish_and_clear();
            screen.lines.iter().for_each(ProgressBar::finish_and_clear);
        }
    }
}
