//! Runs an admin command to completion, across leader changes.
//!
//! Every attempt is audited. So a command is sent only if the leader's status suggests that it can
//! succeed, and retries back off.

use std::time::{Duration, Instant};

use ticketing_core::channels::admin::AdminResult;
use ticketing_node::admin::{CommandBody, MemberStatus, NodeStatus};
use ticketing_raftlog::CommandFormat;

use super::{Endpoint, Nodes, leader_or_any};
use crate::Failure;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
/// How long to wait for an accepted command to take effect before resending it. The leader may have
/// crashed, or a leadership transfer may have elected the wrong node.
const RESEND_DELAY_MIN: Duration = Duration::from_secs(2);
/// A member that has not replied to the leader for this long counts as unreachable.
const SILENT_MS_MAX: u64 = 2_000;

struct Timeouts {
    total: Duration,
    /// How long the leader, or the node that the command names, may be unreachable.
    blocked: Duration,
}

/// Covers an election, and the 4 s after startup in which a node declines leadership.
const TIMEOUTS: Timeouts = Timeouts {
    total: Duration::from_secs(10),
    blocked: Duration::from_secs(4),
};
/// Also gives a new node time to start and to catch up.
const MEMBERSHIP_TIMEOUTS: Timeouts = Timeouts {
    total: Duration::from_secs(60),
    blocked: Duration::from_secs(10),
};

/// The confirmed results of the commands that have any.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The grants that a `ForceReleaseAll` has released.
    pub released: u64,
    /// The visitor and the token of each new invitation.
    pub invitations: Vec<(u64, String)>,
}

/// Sends `command` until it is accepted and a node's status satisfies `is_done`.
pub(crate) fn execute(
    nodes: &Nodes,
    command: &CommandBody,
    is_done: impl Fn(&NodeStatus) -> bool,
) -> Result<Outcome, Failure> {
    let endpoints = nodes.endpoints()?;
    endpoints.iter().try_for_each(|it| it.bearer().map(drop))?;
    let mut execution = Execution::new(command);
    let mut found = Ok(recipient(&endpoints, command)?);
    loop {
        match found {
            Ok((endpoint, status)) => {
                if !(execution.was_accepted && is_done(&status)) {
                    execution.step(&endpoint, &status)?;
                }
                if execution.was_accepted && is_done(&status) {
                    return Ok(execution.outcome);
                }
            }
            Err(Failure { message, .. }) => execution.blocked(message)?,
        }
        std::thread::sleep(POLL_INTERVAL);
        found = recipient(&endpoints, command);
    }
}

fn recipient(
    endpoints: &[Endpoint],
    command: &CommandBody,
) -> Result<(Endpoint, NodeStatus), Failure> {
    match (command.is_local(), endpoints) {
        (true, [node]) => Ok((node.clone(), node.status()?)),
        (true, _) => Err(Failure::bad_usage(
            "this command applies to one node; pass its --config or one --admin address",
        )),
        _ => leader_or_any(endpoints),
    }
}

struct Execution<'a> {
    command: &'a CommandBody,
    timeouts: Timeouts,
    began: Instant,
    next_attempt: Instant,
    blocked_since: Option<Instant>,
    was_accepted: bool,
    outcome: Outcome,
    /// Whether an attempt may have run the command without confirming it.
    is_uncertain: bool,
    /// The reason for waiting that was printed last.
    reason: String,
}

impl<'a> Execution<'a> {
    fn new(command: &'a CommandBody) -> Self {
        let timeouts = match command {
            CommandBody::AddLearner { .. }
            | CommandBody::RemoveLearner { .. }
            | CommandBody::Replace { .. } => MEMBERSHIP_TIMEOUTS,
            _ => TIMEOUTS,
        };
        let began = Instant::now();
        Self {
            command,
            timeouts,
            began,
            next_attempt: began,
            blocked_since: None,
            was_accepted: false,
            outcome: Outcome::default(),
            is_uncertain: false,
            reason: String::new(),
        }
    }

    fn step(&mut self, endpoint: &Endpoint, status: &NodeStatus) -> Result<(), Failure> {
        if let Some(reason) = obstacle(self.command, status) {
            return self.blocked(reason);
        }
        self.blocked_since = None;
        if self.began.elapsed() >= self.timeouts.total {
            return Err(self.failure(&format!(
                "timed out after {:?}: {}",
                self.timeouts.total, self.reason
            )));
        }
        if Instant::now() >= self.next_attempt {
            let delay_min = self.send(endpoint)?;
            self.next_attempt = Instant::now() + delay_min.max(self.began.elapsed() / 2);
        }
        Ok(())
    }

    /// Returns the minimum delay before another attempt.
    fn send(&mut self, endpoint: &Endpoint) -> Result<Duration, Failure> {
        match endpoint.send(self.command) {
            Ok(AdminResult::Accepted) => {
                self.was_accepted = true;
                self.reason = "the command has not taken effect yet".to_owned();
                return Ok(RESEND_DELAY_MIN);
            }
            Ok(AdminResult::Released { count, more }) => {
                (self.outcome.released, self.was_accepted) = (self.outcome.released + count, !more);
                self.reason = format!(
                    "released {} so far; repeat the command",
                    self.outcome.released
                );
                if count > 0 {
                    self.began = Instant::now();
                }
                return Ok(Duration::ZERO);
            }
            Ok(AdminResult::Invited {
                first_visitor,
                tokens,
            }) => {
                self.outcome.invitations = (first_visitor..).zip(tokens).collect();
                self.was_accepted = true;
            }
            Ok(AdminResult::Refused { message }) => return Err(self.failure(&message)),
            Ok(AdminResult::NotLeader { .. }) => self.report("the leader has changed".to_owned()),
            Ok(AdminResult::Later { message }) | Err(Failure { message, .. }) => {
                self.is_uncertain = true;
                self.report(message);
            }
        }
        Ok(RETRY_DELAY_MIN)
    }

    fn blocked(&mut self, reason: String) -> Result<(), Failure> {
        if self
            .blocked_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= self.timeouts.blocked
        {
            return Err(self.failure(&reason));
        }
        self.report(reason);
        Ok(())
    }

    fn report(&mut self, reason: String) {
        if reason != self.reason {
            ticketing_console::report(format_args!("waiting: {reason}"));
            self.reason = reason;
        }
    }

    fn failure(&self, reason: &str) -> Failure {
        let note = match self.command {
            _ if self.was_accepted => "; the command was accepted, so check `ticketing status`",
            CommandBody::Transfer { .. } => "",
            _ if self.is_uncertain => "; an earlier attempt may have succeeded",
            _ => "",
        };
        Failure::failed(format!("{reason}{note}"))
    }
}

/// Why `command` cannot succeed now on the node that reported `status`.
fn obstacle(command: &CommandBody, status: &NodeStatus) -> Option<String> {
    if !status.is_leader() && !command.is_local() {
        return Some(match status.cluster.as_ref()?.leader_slot {
            Some(slot) => {
                format!("the leader, slot {slot}, is not ready or has no reachable admin server")
            }
            None => "the cluster has no leader; check that a majority is running".to_owned(),
        });
    }
    if let CommandBody::CreateRoom { settings, .. } | CommandBody::ChangeRoom { settings, .. } =
        command
        && settings.draw
        && let Some(name) = older_member(status)
    {
        return Some(format!(
            "a draw needs a format that every member must be able to read, but {name} runs an older release \
             (upgrade it)"
        ));
    }
    let target = status.members.iter().find(|member| match command {
        CommandBody::Transfer { slot } => member.slot == Some(*slot),
        CommandBody::Replace { node_id, .. } => member.node_id == *node_id && member.slot.is_none(),
        _ => false,
    })?;
    unreachability(target)
}

/// Names a member that could neither run nor relay a command for a draw.
fn older_member(status: &NodeStatus) -> Option<String> {
    if status.command_format.is_none() {
        return Some("the leader".to_owned());
    }
    let is_older =
        |member: &&MemberStatus| member.readable_format == Some(CommandFormat::V1 as u64);
    status.members.iter().find(is_older).map(MemberStatus::name)
}

/// Why the leader does not hear from `target`.
pub(crate) fn unreachability(target: &MemberStatus) -> Option<String> {
    if let Some(error) = &target.last_error {
        return Some(format!("{} is unreachable at {error}", target.name()));
    }
    (!target.is_connected || target.last_contact_ms > Some(SILENT_MS_MAX))
        .then(|| format!("{} is not replying to the leader", target.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fails_with_the_obstacle_once_it_has_lasted() {
        let mut execution = Execution::new(&CommandBody::Drain);
        assert!(execution.blocked("no leader".to_owned()).is_ok());
        execution.timeouts.blocked = Duration::ZERO;
        let failure = execution.blocked("no leader".to_owned()).unwrap_err();
        assert_eq!(failure.message, "no leader");
    }
}
