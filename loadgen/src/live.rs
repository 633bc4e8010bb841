//! What is told while a run goes on, on standard error: on a terminal some lines that are drawn anew, elsewhere a line a
//! second. What happens once is told in a line of its own, above them.

use std::io::{self, IsTerminal};
use std::time::Duration;

use console::Term;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use crate::tally::Tally;

const DRAWN_EVERY: Duration = Duration::from_millis(500);
const REDRAWS_PER_SECOND_MAX: u8 = 20;
const TOLD_EVERY: Duration = Duration::from_secs(1);

/// See the module.
pub struct Live {
    screen: Option<Screen>,
}

struct Screen {
    all: MultiProgress,
    bar: ProgressBar,
    lines: [ProgressBar; 2],
}

impl Default for Live {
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
        // https://no-color.org: set and not empty, it means what it says.
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let bar = if is_plain { "" } else { ":.cyan" };
        let style = |template: &str| match ProgressStyle::with_template(template) {
            Ok(style) => style,
            Err(_) => unreachable!("the templates are right"),
        };
        // Drawn through the queue, so that a paused terminal does not pause the load.
        let terminal = Term::read_write_pair(io::stdin(), ticketing_diagnostics::stderr());
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::term(
            terminal,
            REDRAWS_PER_SECOND_MAX,
        ));
        // Lines that are longer than the terminal is wide are cut off at its edge.
        let line = |template: &str| all.add(ProgressBar::new(0).with_style(style(template)));
        Self {
            bar: line(&format!("{{wide_bar{bar}}} {{msg}}")),
            lines: [line("{wide_msg}"), line("{wide_msg}")],
            all,
        }
    }
}

impl Live {
    /// Something has happened.
    pub fn say(&self, text: &str) {
        match &self.screen {
            Some(screen) => drop(screen.all.println(text)),
            None => ticketing_diagnostics::report(text),
        }
    }

    /// Shows how it goes, for ever: dropping the future ends it. `length` is how long it is planned to last, and `also`
    /// gives a further line.
    pub async fn show(&self, tally: &Tally, length: Duration, also: impl Fn() -> Option<String>) {
        let every = if self.screen.is_some() {
            DRAWN_EVERY
        } else {
            TOLD_EVERY
        };
        let began = Instant::now();
        let mut ticks = tokio::time::interval(every);
        // The first tick is at once.
        ticks.tick().await;
        let mut last = began;
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let (passed, since) = (now - began, (now - last).as_secs_f64());
            last = now;
            let recent = tally.recent();
            let rate = recent.granted as f64 / since.max(1e-9);
            let how = match recent.granted {
                0 => "nothing granted".to_owned(),
                _ => format!(
                    "{rate:.0} locks granted a second, p50 {:.1} ms, p99 {:.1} ms",
                    recent.p50_ms, recent.p99_ms
                ),
            };
            recent.news.iter().for_each(|news| self.say(news));
            let failed = recent
                .failed
                .iter()
                .map(|(how, count)| format!("{count} {how}"));
            let failed = match recent.failed.len() {
                0 => "none refused".to_owned(),
                _ => failed.collect::<Vec<_>>().join(", "),
            };
            let also = also();
            let time = match length.saturating_sub(passed).as_secs() {
                0 if passed > length => format!("{} s, the last ones", passed.as_secs()),
                left => format!("{left} s left"),
            };
            match &self.screen {
                Some(screen) => {
                    screen.bar.set_length(length.as_millis() as u64);
                    screen
                        .bar
                        .set_position(passed.min(length).as_millis() as u64);
                    screen.bar.set_message(time);
                    screen.lines[0].set_message(how);
                    screen.lines[1].set_message(match also {
                        Some(also) => format!("{also}; {failed}"),
                        None => failed,
                    });
                }
                None => {
                    let also = also.map_or(String::new(), |also| format!("; {also}"));
                    let passed = passed.as_secs();
                    self.say(&format!("{passed:>4} s: {how}{also}; {failed}; {time}"));
                }
            }
        }
    }

    /// The run is over: what was drawn goes, what was said stays.
    pub fn done(&self) {
        if let Some(screen) = &self.screen {
            screen.bar.finish_and_clear();
            screen.lines.iter().for_each(ProgressBar::finish_and_clear);
        }
    }
}
