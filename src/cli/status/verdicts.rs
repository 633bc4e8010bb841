//! `ticketing status --verdicts`: the health decisions behind a rolling restart.
//!
//! During an upgrade, `src/deploy` reads the verdicts of different releases. A verdict
//! may be added, but those in `docs/reference/cli.md` must keep their meaning.

use std::collections::BTreeMap;

use ticketing_core::metrics::cluster_view::Difference;
use ticketing_core::metrics::health::Problem;
use ticketing_node::admin::{ClusterStatus, MemberStatus, NodeStatus};

/// A follower this close to the leader counts as caught up; under load the lag is rarely zero.
const LAG_ENTRIES_MAX: u64 = 20_000;

/// Returns lines of the form `VERDICT SLOT DETAIL`.
pub(super) fn judge(status: &NodeStatus, cluster: &ClusterStatus) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |verdict: &str, slot: Option<u8>, detail: &str| {
        let line = format!("{verdict} {} {detail}", super::or_dash(slot));
        lines.push(line.trim_end().replace('\n', " "));
    };
    let (own, name) = (Some(cluster.slot), format!("slot {}", cluster.slot));
    match (cluster.is_ready, cluster.leader_slot) {
        (true, _) => add("self", own, "leader"),
        (false, Some(_)) => add("self", own, "follower"),
        (false, None) => add("self", own, "leaderless"),
    }
    match &*status.phase {
        "serving" => add("serving", own, ""),
        phase => add("unhealthy", own, &format!("{name} is {phase}")),
    }
    if let Some(reason) = &cluster.blocked {
        add("unhealthy", own, &format!("{name}: {reason}"));
    }
    let mut commits_by_slot = BTreeMap::new();
    for member in &status.members {
        let (slot, mut commits) = (member.slot, true);
        add("member", slot, &member.node_id);
        if !member.is_connected {
            let error = member.last_error.as_deref();
            add("disconnected", slot, error.unwrap_or_default());
        }
        if let Some(problem) = replication_problem(member).filter(|_| cluster.is_ready) {
            add("unhealthy", slot, &format!("{} {problem}", member.name()));
            commits = false;
        }
        for problem in status.problems_of(member) {
            let mut verdict = "unhealthy";
            match Problem::ALL.iter().find(|it| it.label() == problem.reason) {
                // Every leader would have this problem, and no restart makes it worse.
                Some(Problem::TokensAhead) => continue,
                Some(Problem::StorageDamaged | Problem::DataDirMoved) => {
                    add("unrestartable", slot, &problem.message);
                }
                // The node still replicates, and only the next binary can judge the config.
                Some(Problem::ConfigInvalid | Problem::CertificateExpired) => {}
                None if problem.reason == Difference::REASON => verdict = "differs",
                // This includes the problems that only a newer release knows.
                _ => commits = false,
            }
            add(verdict, slot, &problem.message);
        }
        if let Some(slot) = slot {
            // A slot has two members while one replaces the other.
            *commits_by_slot.entry(slot).or_insert(true) &= commits;
        }
    }
    let committing = commits_by_slot.values().filter(|&&it| it).count();
    for (&slot, &commits) in &commits_by_slot {
        if cluster.is_ready && committing - usize::from(commits) > commits_by_slot.len() / 2 {
            add("spare", Some(slot), "");
        }
    }
    lines
}

/// `member` must be from the leader's status.
fn replication_problem(member: &MemberStatus) -> Option<String> {
    match member.lag {
        _ if member.is_self => None,
        _ if !member.is_connected => Some("is not connected to the leader".to_owned()),
        None => Some("has not reported its progress to the leader yet".to_owned()),
        Some(lag) => (lag > LAG_ENTRIES_MAX).then(|| format!("is {lag} entries behind")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn member(slot: Option<u8>, id: &str) -> Value {
        json!({"slot": slot, "node_id": id, "role": "", "is_self": id == "1", "is_connected": true, "lag": 0})
    }

    /// The status of slot 1, which leads a healthy cluster.
    fn leader_of(slots: u8) -> Value {
        json!({
            "version": "", "mode": "cluster", "durability": "sync", "phase": "serving",
            "shards": 1, "connections": 0, "locks_held": 0, "waiting": 0,
            "cluster": {
                "cluster_id": "", "identity_fingerprint": "", "slot": 1, "leader_slot": 1,
                "is_ready": true, "config_index": 0, "config_committed": true,
            },
            "members": Vec::from_iter((0..slots).map(|it| member(Some(it), &it.to_string()))),
        })
    }

    fn lines(status: &Value) -> Vec<String> {
        let status: NodeStatus = serde_json::from_value(status.clone()).unwrap();
        judge(&status, status.cluster.as_ref().unwrap())
    }

    /// The slots that have this verdict, as in `02`.
    fn slots(status: &Value, verdict: &str) -> String {
        let slot = |line: &String| line.strip_prefix(verdict)?.chars().nth(1);
        lines(status).iter().filter_map(slot).collect()
    }

    #[test]
    fn a_healthy_cluster_can_spare_any_node() {
        assert_eq!(
            lines(&leader_of(3)).join(", "),
            "self 1 leader, serving 1, member 0 0, member 1 1, member 2 2, spare 0, spare 1, spare 2"
        );
    }

    #[test]
    fn a_follower_must_be_connected_and_caught_up() {
        for (field, value, expected) in [
            ("lag", json!(LAG_ENTRIES_MAX), ["", "", "012"]),
            ("lag", json!(LAG_ENTRIES_MAX + 1), ["2", "", "2"]),
            ("lag", Value::Null, ["2", "", "2"]),
            ("is_connected", json!(false), ["2", "2", "2"]),
        ] {
            let mut status = leader_of(3);
            status["members"][2][field] = value;
            let found = ["unhealthy", "disconnected", "spare"].map(|it| slots(&status, it));
            assert_eq!(found, expected, "{status}");
        }
    }

    #[test]
    fn a_problem_is_judged_by_its_reason() {
        for (reason, expected) in [
            ("tokens_ahead", ["", "", "", "012"]),
            ("settings_differ", ["", "", "1", "012"]),
            ("storage_damaged", ["1", "1", "", "012"]),
            ("data_dir_moved", ["1", "1", "", "012"]),
            ("config_invalid", ["1", "", "", "012"]),
            ("certificate_expired", ["1", "", "", "012"]),
            ("disk_hung", ["1", "", "", "1"]),
            ("disk_full", ["1", "", "", "1"]),
            ("from_a_newer_release", ["1", "", "", "1"]),
        ] {
            let mut status = leader_of(3);
            status["problems"] = json!([{"node_id": "1", "reason": reason, "message": "any text"}]);
            let verdicts = ["unhealthy", "unrestartable", "differs", "spare"];
            assert_eq!(verdicts.map(|it| slots(&status, it)), expected, "{reason}");
        }
    }

    #[test]
    fn learners_and_joining_nodes_add_nothing_to_the_majority() {
        let mut status = leader_of(5);
        let members = status["members"].as_array_mut().unwrap();
        members.extend([member(None, "learner"), member(Some(4), "joining")]);
        assert_eq!(slots(&status, "member"), "01234-4");
        for (down, spare) in [(4, "01234"), (3, "34"), (2, "")] {
            status["members"][down]["is_connected"] = json!(false);
            assert_eq!(slots(&status, "spare"), spare);
        }
    }

    #[test]
    fn only_the_leader_judges_replication() {
        let mut status = leader_of(3);
        status["cluster"]["is_ready"] = json!(false);
        status["members"][0]["lag"] = Value::Null;
        assert_eq!(lines(&status)[0], "self 1 follower");
        assert_eq!(slots(&status, "unhealthy") + &slots(&status, "spare"), "");
    }

    #[test]
    fn a_node_says_why_it_does_not_serve() {
        let mut status = leader_of(0);
        status["phase"] = json!("starting");
        status["cluster"]["is_ready"] = json!(false);
        status["cluster"]["leader_slot"] = Value::Null;
        status["cluster"]["blocked"] = json!("two\nlines");
        assert_eq!(
            lines(&status).join(", "),
            "self 1 leaderless, unhealthy 1 slot 1 is starting, unhealthy 1 slot 1: two lines"
        );
    }
}
