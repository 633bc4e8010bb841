//! How an invocation of `loadgen` ended. The exit code and every output derive from one [`Assessment`].

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;

use serde::Serialize;
use ticketing_console::{escape, report_fatal};

use crate::capacity::Capacity;
use crate::html;
use crate::report::Report;
use crate::room::Rehearsal;

/// The exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "u8")]
pub(crate) enum Status {
    Passed = 0,
    Failed = 1,
    BadUsage = 2,
    /// Nothing failed, but loadgen could not take the requested measurement.
    Inconclusive = 3,
}

impl From<Status> for u8 {
    fn from(status: Status) -> Self {
        status as Self
    }
}

/// Where an assessment goes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outputs<'a> {
    pub html: Option<&'a Path>,
    pub json: Option<&'a Path>,
    /// Whether stdout gets JSON instead of text.
    pub prints_json: bool,
}

/// Whether the invocation passed, every reason why not, and its measurements if it has any.
#[derive(Debug, Serialize)]
pub struct Assessment {
    passed: bool,
    exit_code: Status,
    failures: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    story: Vec<String>,
    #[serde(flatten)]
    report: Option<Measurements>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Measurements {
    Locks(Box<Report>),
    Room(Box<Rehearsal>),
}

impl Assessment {
    /// Fails a run that had a violation or lost the service. A search that loadgen limited is inconclusive.
    #[must_use]
    pub fn judge(report: Report) -> Self {
        let (violations, lost_service) = (report.violations, report.lost_service);
        let inconclusive = report
            .capacity
            .as_ref()
            .and_then(Capacity::why_inconclusive);
        let mut assessment = Self::new(Some(Measurements::Locks(report.into())));
        if let Some(reason) = inconclusive {
            assessment.fail(reason);
            assessment.exit_code = Status::Inconclusive;
        }
        if violations > 0 {
            assessment.fail(format!("{violations} violations"));
        }
        if lost_service {
            assessment.fail("the service stopped replying; check the servers' logs".to_owned());
        }
        assessment
    }

    /// A failure without measurements.
    #[must_use]
    pub fn error(reason: String) -> Self {
        let mut assessment = Self::new(None);
        assessment.fail(reason);
        assessment
    }

    #[must_use]
    pub fn bad_usage(reason: String) -> Self {
        Self {
            exit_code: Status::BadUsage,
            ..Self::error(reason)
        }
    }

    pub(crate) fn new(report: Option<Measurements>) -> Self {
        Self {
            passed: true,
            exit_code: Status::Passed,
            failures: Vec::new(),
            story: match &report {
                Some(Measurements::Locks(it)) => it.story(),
                Some(Measurements::Room(it)) => it.story(),
                None => Vec::new(),
            },
            report,
        }
    }

    pub fn fail(&mut self, reason: String) {
        self.passed = false;
        if self.exit_code != Status::BadUsage {
            self.exit_code = Status::Failed;
        }
        self.failures
            .push(ticketing_console::redact::scrub(&reason).into_owned());
    }

    /// Fails if `count` of `what` exceeds `max`, the value of `flag`.
    pub(crate) fn limit(&mut self, count: u64, what: &str, flag: &str, max: Option<u64>) {
        if let Some(max) = max.filter(|&max| count > max) {
            let doubt = match self.is_machine_slow() {
                true => "; loadgen was short of CPU, so the service may not be at fault",
                false => "",
            };
            self.fail(format!("{count} {what}, but {flag} is {max}{doubt}"));
        }
    }

    #[must_use]
    pub fn passed(&self) -> bool {
        self.passed
    }

    pub(crate) fn status(&self) -> Status {
        self.exit_code
    }

    fn is_machine_slow(&self) -> bool {
        self.report.as_ref().is_some_and(|report| match report {
            Measurements::Locks(locks) => locks.scheduling.slow_machine,
            Measurements::Room(room) => room.scheduling.slow_machine,
        })
    }

    pub(crate) fn report(&self) -> Option<&Measurements> {
        self.report.as_ref()
    }

    /// The last lines of the text report, with one for each failure.
    pub(crate) fn headline(&self) -> String {
        let failures = self.failures.iter().map(|it| format!("FAILED: {it}"));
        match self.exit_code {
            Status::Passed => "No violations.".to_owned(),
            Status::Inconclusive => format!("No violations.\nINCONCLUSIVE: {}", self.failures[0]),
            Status::Failed | Status::BadUsage => Vec::from_iter(failures).join("\n"),
        }
    }

    /// Replaces the reports of an earlier run, which would outlive this process if it were killed.
    pub fn mark_unfinished(outputs: Outputs<'_>) {
        // A pipe or a device keeps nothing, and its reader expects one report.
        let is_file = |path: &&Path| path.is_file() || !path.exists();
        let mut outputs = Outputs {
            html: outputs.html.filter(is_file),
            json: outputs.json.filter(is_file),
            ..outputs
        };
        let reason = "loadgen has not finished: it is still running, or it was killed";
        Self::error(reason.to_owned()).write_files(&mut outputs);
    }

    /// Writes all outputs. One that cannot be written is a further failure, which the others show.
    #[must_use]
    pub fn publish(mut self, mut outputs: Outputs<'_>) -> ExitCode {
        self.write_files(&mut outputs);
        let text = match (&self.report, outputs.prints_json) {
            (_, true) => self.json(),
            (Some(report), false) => self.text(report, outputs.html),
            (None, false) => String::new(),
        };
        let mut stdout = io::stdout().lock();
        let printed = stdout
            .write_all(text.as_bytes())
            .and_then(|()| stdout.flush());
        if let Err(error) = printed {
            self.fail(format!("cannot write to stdout: {error}"));
            self.write_files(&mut outputs);
        }
        let is_on_screen = stdout.is_terminal() && self.report.is_some() && !outputs.prints_json;
        if !self.passed && !is_on_screen {
            report_fatal(format_args!(
                "loadgen: {}",
                self.failures.join("\nloadgen: ")
            ));
        }
        ExitCode::from(u8::from(self.exit_code))
    }

    /// Removes the files that cannot be written from `outputs`.
    fn write_files(&mut self, outputs: &mut Outputs<'_>) {
        let write = |output: &mut Option<&Path>, render: fn(&Self) -> String| {
            let Some(path) = *output else { return Ok(()) };
            std::fs::write(path, render(self)).map_err(|error| {
                *output = None;
                // An earlier or a partial report must not remain.
                if path.symlink_metadata().is_ok_and(|it| it.is_file()) {
                    let _ = std::fs::remove_file(path);
                }
                format!("cannot write {}: {error}", path.display())
            })
        };
        let written = write(&mut outputs.html, html::page);
        if let Err(reason) = written.and_then(|()| write(&mut outputs.json, Self::json)) {
            self.fail(reason);
            self.write_files(outputs);
        }
    }

    fn json(&self) -> String {
        escape(serde_json::to_string_pretty(self).expect("all map keys are strings or integers"))
            + "\n"
    }

    fn text(&self, report: &Measurements, html: Option<&Path>) -> String {
        let (mut text, conclusion) = match report {
            Measurements::Locks(it) => (it.table(), it.conclusion()),
            Measurements::Room(it) => (it.table(), it.conclusion()),
        };
        if let Some(path) = html {
            // The story sums up such a run, and the page has its details.
            if self.passed && !self.story.is_empty() {
                text.clear();
            }
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            text += &format!("Report with charts: {}\n", absolute.display());
        }
        if !self.story.is_empty() {
            text += &format!("\n{}\n", self.story.join("\n"));
        }
        escape(format!("{text}{conclusion}{}\n", self.headline()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::saturation::Load;

    #[test]
    fn a_failure_outranks_an_inconclusive_search() {
        let mut search = Capacity::new(20.0, 1..=1);
        while let Some(offered_per_s) = search.next_rate() {
            search.add(Load {
                offered_per_s,
                short_of_cpu: true,
                ..Load::default()
            });
        }
        for (violations, status) in [(0, Status::Inconclusive), (1, Status::Failed)] {
            let capacity = Some(search.clone());
            let mut assessment = Assessment::judge(Report {
                capacity,
                violations,
                ..Report::default()
            });
            assert_eq!((assessment.passed(), assessment.status()), (false, status));
            assessment.fail("cannot write".to_owned());
            assert_eq!(assessment.status(), Status::Failed);
        }
    }

    #[test]
    fn a_limit_that_a_slow_machine_exceeds_does_not_blame_the_service() {
        for slow_machine in [false, true] {
            let mut report = Report::default();
            report.scheduling.slow_machine = slow_machine;
            let mut assessment = Assessment::judge(report);
            assessment.limit(1, "calls failed", "--failed-at-most", Some(0));
            assert_eq!(assessment.headline().contains("short of CPU"), slow_machine);
        }
    }
}
