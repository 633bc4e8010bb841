//! The one judgement of a cluster's health. `ticketing status`, the dashboard and the deployment all use its list of
//! problems.
//!
//! It is a pure function of the facts in a [`NodeStatus`]. A node puts the list into `/status`. Release 0.1.0 reports
//! only the facts, so its readers call the same function.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use ticketing_core::metrics::cluster_view::Difference;
use ticketing_core::metrics::health::Problem;
use ticketing_security::certificate::Expiry;

use super::view::{MemberStatus, NodeStatus, ProblemStatus};

/// A follower this close to the leader counts as caught up; under load the lag is rarely zero.
const LAG_ENTRIES_MAX: u64 = 20_000;
const START_A_MAJORITY: &str = "start or reconnect a majority of the nodes";
const SEE_LOG: &str = "see its log";

/// One entry of the list. It displays as `SUBJECT SUMMARY; REMEDY`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthProblem {
    pub kind: Kind,
    pub severity: Severity,
    pub subject: Subject,
    /// Continues a sentence that starts with the subject's name, as in `is 30000 entries behind`.
    pub summary: String,
    pub remedy: String,
}

/// The member that has a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// In hex.
    pub node_id: String,
    /// `None` for a learner, and in single mode.
    pub slot: Option<u8>,
    /// `slot K`, `node ID` or `this node`.
    pub name: String,
}

/// In JSON, a kind is its [label](Self::label).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Kind {
    /// A problem that the members report to each other.
    Reported(Problem),
    SettingsDiffer,
    /// The reporting node is in a phase other than `serving`.
    NotServing,
    /// The node cannot take part in an election.
    Blocked,
    /// The leader has no connection to the member.
    Disconnected,
    /// The leader does not know the member to be caught up.
    Behind,
    CertificateExpiring,
    ReloadFailed,
    ThreadPlacement,
    /// A kind that only a newer release knows.
    Other(String),
}

/// The consequence of a problem, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The member works, but needs attention.
    Warning,
    /// The member works, and any node may restart, but clients could notice the problem.
    Degraded,
    /// The member still counts toward the majority, but no other node should stop.
    Unhealthy,
    /// Like `Unhealthy`, and the member would not start again.
    Unrestartable,
    /// The member does not count toward the majority. A severity of a newer release is read as this one.
    #[serde(other)]
    Unavailable,
}

impl NodeStatus {
    /// The problems of all members, as far as the reporting node knows them.
    #[must_use]
    pub fn health(&self) -> Vec<HealthProblem> {
        self.health.clone().unwrap_or_else(|| judge(self))
    }

    /// The slots without which the reporting node could still commit. Empty unless it is the leader of a cluster.
    #[must_use]
    pub fn spare_slots(&self) -> Vec<u8> {
        if !self.is_leader() {
            return Vec::new();
        }
        let health = self.health();
        let mut is_available = BTreeMap::new();
        for member in &self.members {
            // A slot has two members while one replaces the other.
            if let Some(slot) = member.slot {
                *is_available.entry(slot).or_insert(true) &= !is_unavailable(member, &health);
            }
        }
        let majority = is_available.len() / 2 + 1;
        let can_commit_without = |spared: u8| {
            let others = is_available.iter().filter(|(slot, _)| **slot != spared);
            others.filter(|(_, is_available)| **is_available).count() >= majority
        };
        let slots = is_available.keys().copied();
        slots.filter(|&slot| can_commit_without(slot)).collect()
    }

    /// The advice for a node that knows no leader.
    #[must_use]
    pub fn remedy_without_leader(&self) -> &str {
        let cluster = self.cluster.as_ref();
        let blocked = cluster.and_then(|cluster| cluster.blocked.as_deref());
        blocked.unwrap_or(START_A_MAJORITY)
    }
}

/// Derives the list from the facts in `status`.
pub(super) fn judge(status: &NodeStatus) -> Vec<HealthProblem> {
    let mut problems = own_problems(status);
    for member in &status.members {
        let subject = Subject::of(member, status);
        for fact in status.problems_of(member) {
            problems.push(reported_problem(&subject, fact));
        }
        // A reported problem names the cause, of which the replication shows only the symptom.
        if status.is_leader() && !is_unavailable(member, &problems) {
            problems.extend(replication_problem(&subject, member));
        }
    }
    problems
}

/// The problems that only the reporting node knows of itself.
fn own_problems(status: &NodeStatus) -> Vec<HealthProblem> {
    let own = Subject::reporter(status);
    let mut problems = Vec::new();
    // A recovering node reports `dropped_write`, which says more.
    if !matches!(&*status.phase, "serving" | "recovering") {
        let remedy = match status.knows_leader() {
            true => "wait, or see its log",
            false => START_A_MAJORITY,
        };
        let summary = format!("is {}", status.phase);
        problems.push(own.problem(Kind::NotServing, &summary, remedy));
    }
    if let Some(cluster) = &status.cluster
        && let Some(reason) = &cluster.blocked
    {
        let (cause, remedy) = split_remedy(reason);
        let summary = format!("cannot take part in an election: {cause}");
        let remedy = remedy.unwrap_or("start the nodes that it waits for, or see its log");
        problems.push(own.problem(Kind::Blocked, &summary, remedy));
    }
    for warning in (status.secrets.certificates.iter()).filter_map(Expiry::warning) {
        let (cause, remedy) = split_remedy(&warning);
        let summary = format!("needs a new certificate: {cause}");
        let remedy = remedy.unwrap_or(SEE_LOG);
        problems.push(own.problem(Kind::CertificateExpiring, &summary, remedy));
    }
    if let Some(error) = &status.secrets.reload_error {
        let summary =
            format!("keeps its earlier config, because the config reload failed: {error}");
        let remedy = "correct the files, and reload it again";
        problems.push(own.problem(Kind::ReloadFailed, &summary, remedy));
    }
    for warning in &status.placement.warnings {
        let (cause, remedy) = split_remedy(warning);
        let summary = format!("has badly placed threads: {cause}");
        problems.push(own.problem(Kind::ThreadPlacement, &summary, remedy.unwrap_or(SEE_LOG)));
    }
    problems
}

fn reported_problem(subject: &Subject, fact: &ProblemStatus) -> HealthProblem {
    let (statement, remedy) = split_remedy(&fact.message);
    let summary = statement.strip_prefix(&subject.name).unwrap_or(statement);
    let kind = Kind::from(fact.reason.clone());
    subject.problem(kind, summary.trim_start(), remedy.unwrap_or(SEE_LOG))
}

/// `member` must be from the leader's status.
fn replication_problem(subject: &Subject, member: &MemberStatus) -> Option<HealthProblem> {
    if member.is_self {
        return None;
    }
    if !member.is_connected {
        let remedy = "start it, or check the network";
        return Some(subject.problem(Kind::Disconnected, "is not connected to the leader", remedy));
    }
    let summary = match member.lag {
        None => "has not reported its progress to the leader yet".to_owned(),
        Some(lag) if lag > LAG_ENTRIES_MAX => format!("is {lag} entries behind"),
        Some(_) => return None,
    };
    Some(subject.problem(
        Kind::Behind,
        &summary,
        "wait, or check its disk and network",
    ))
}

fn is_unavailable(member: &MemberStatus, problems: &[HealthProblem]) -> bool {
    problems.iter().any(|problem| {
        problem.subject.node_id == member.node_id && problem.severity == Severity::Unavailable
    })
}

/// Splits a message of the form `CAUSE; REMEDY`, as the node writes them to its log.
fn split_remedy(message: &str) -> (&str, Option<&str>) {
    match message.rsplit_once("; ") {
        Some((cause, remedy)) => (cause, Some(remedy)),
        None => (message, None),
    }
}

impl Subject {
    fn of(member: &MemberStatus, status: &NodeStatus) -> Self {
        Self {
            node_id: member.node_id.clone(),
            slot: member.slot,
            name: match status.cluster {
                Some(_) => member.name(),
                None => "this node".to_owned(),
            },
        }
    }

    /// The reporting node. One that starts, or waits to be added, may not be among its members yet.
    fn reporter(status: &NodeStatus) -> Self {
        let own = status.members.iter().find(|member| member.is_self);
        let member = MemberStatus {
            slot: status.cluster.as_ref().map(|cluster| cluster.slot),
            ..own.cloned().unwrap_or_default()
        };
        Self::of(&member, status)
    }

    fn problem(&self, kind: Kind, summary: &str, remedy: &str) -> HealthProblem {
        HealthProblem {
            severity: kind.severity(),
            kind,
            subject: self.clone(),
            summary: summary.to_owned(),
            remedy: remedy.to_owned(),
        }
    }
}

impl Kind {
    /// The kinds that [`Problem`] does not list.
    const DERIVED: [Self; 8] = [
        Self::SettingsDiffer,
        Self::NotServing,
        Self::Blocked,
        Self::Disconnected,
        Self::Behind,
        Self::CertificateExpiring,
        Self::ReloadFailed,
        Self::ThreadPlacement,
    ];

    #[must_use]
    pub fn label(&self) -> &str {
        match self {
            Self::Reported(problem) => problem.label(),
            Self::SettingsDiffer => Difference::REASON,
            Self::NotServing => "not_serving",
            Self::Blocked => "blocked",
            Self::Disconnected => "disconnected",
            Self::Behind => "behind",
            Self::CertificateExpiring => "certificate_expiring",
            Self::ReloadFailed => "reload_failed",
            Self::ThreadPlacement => "thread_placement",
            Self::Other(label) => label,
        }
    }

    /// Whether the problem describes the reporting node's phase or its replication. These change too quickly to be
    /// combined with another node's report.
    #[must_use]
    pub fn is_momentary(&self) -> bool {
        matches!(self, Self::NotServing | Self::Disconnected | Self::Behind)
    }

    fn severity(&self) -> Severity {
        match self {
            Self::CertificateExpiring | Self::ReloadFailed | Self::ThreadPlacement => {
                Severity::Warning
            }
            // Every leader would have its tokens ahead, and a restart is the remedy for different settings.
            Self::Reported(Problem::TokensAhead) | Self::SettingsDiffer => Severity::Degraded,
            // The node still replicates, and only the next binary can judge the config.
            Self::Reported(Problem::ConfigInvalid | Problem::CertificateExpired) => {
                Severity::Unhealthy
            }
            Self::NotServing | Self::Blocked => Severity::Unhealthy,
            Self::Reported(Problem::StorageDamaged | Problem::DataDirMoved) => {
                Severity::Unrestartable
            }
            Self::Reported(_) | Self::Disconnected | Self::Behind | Self::Other(_) => {
                Severity::Unavailable
            }
        }
    }
}

impl From<String> for Kind {
    fn from(label: String) -> Self {
        let reported = Problem::ALL.iter().copied().map(Self::Reported);
        let mut known = reported.chain(Self::DERIVED);
        let found = known.find(|kind| kind.label() == label);
        found.unwrap_or(Self::Other(label))
    }
}

impl From<Kind> for String {
    fn from(kind: Kind) -> Self {
        kind.label().to_owned()
    }
}

impl HealthProblem {
    /// The problem and its remedy, with another name for the subject.
    #[must_use]
    pub fn describe(&self, name: &str) -> String {
        format!("{name} {}; {}", self.summary, self.remedy)
    }
}

impl fmt::Display for HealthProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&self.subject.name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The facts of slot 0, which leads a healthy cluster, as release 0.1.0 reports them.
    fn facts() -> Value {
        let member = |slot: u8| {
            json!({
                "slot": slot, "node_id": slot.to_string(), "role": "", "is_self": slot == 0, "is_connected": true,
                "lag": 0,
            })
        };
        json!({
            "version": "", "mode": "cluster", "durability": "sync", "phase": "serving",
            "shards": 1, "connections": 0, "locks_held": 0, "waiting": 0,
            "cluster": {
                "cluster_id": "", "identity_fingerprint": "", "slot": 0, "leader_slot": 0,
                "is_ready": true, "config_index": 0, "config_committed": true,
            },
            "members": [member(0), member(1), member(2)],
        })
    }

    fn parse(status: Value) -> NodeStatus {
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn every_reported_problem_keeps_its_message_and_has_a_remedy() {
        for &problem in Problem::ALL {
            let message = format!("slot 2 is unhealthy: {problem}");
            let mut status = facts();
            status["problems"] =
                json!([{"node_id": "2", "reason": problem.label(), "message": message}]);
            let health = parse(status).health();
            assert_eq!(health.len(), 1);
            assert_eq!(health[0].kind, Kind::Reported(problem));
            assert_eq!(health[0].subject.slot, Some(2));
            assert_eq!(health[0].to_string(), message);
        }
    }

    #[test]
    fn warnings_are_in_the_list_and_leave_every_slot_spare() {
        let mut status = facts();
        status["certificates"] =
            json!([{"certificate": "peer", "file": "a.pem", "expires_at_s": 1}]);
        status["reload_error"] = json!("no token");
        status["placement"] =
            json!({"executors": [], "helper_cpus": [], "warnings": ["one core; add one"]});
        let status = parse(status);
        let health = json!(status.health());
        for (index, kind, remedy) in [
            (0, "certificate_expiring", "renew it"),
            (1, "reload_failed", "correct the files"),
            (2, "thread_placement", "add one"),
        ] {
            assert_eq!(health[index]["kind"], kind);
            assert_eq!(health[index]["severity"], "warning");
            assert_eq!(health[index]["subject"]["node_id"], "0");
            assert!(
                health[index]["remedy"]
                    .as_str()
                    .unwrap()
                    .starts_with(remedy)
            );
        }
        assert_eq!(status.spare_slots(), [0, 1, 2]);
    }

    #[test]
    fn a_newer_release_is_believed_about_the_severity_of_its_problems() {
        for (severity, spare) in [("warning", &[0, 1, 2][..]), ("of_a_newer_release", &[1])] {
            let mut status = facts();
            status["health"] = json!([{
                "kind": "new", "severity": severity, "summary": "", "remedy": "",
                "subject": {"node_id": "1", "slot": 1, "name": "slot 1"},
            }]);
            let status = parse(status);
            assert_eq!(status.health()[0].kind, Kind::Other("new".to_owned()));
            assert_eq!(status.spare_slots(), spare);
        }
    }

    #[test]
    fn the_reference_lists_every_kind() {
        let reference = include_str!("../../../../docs/reference/metrics.md");
        for kind in Kind::DERIVED {
            assert_eq!(Kind::from(kind.label().to_owned()), kind);
            assert!(reference.contains(&format!("| `{}` |", kind.label())));
        }
    }
}
