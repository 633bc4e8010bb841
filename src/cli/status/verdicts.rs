//! `ticketing status --verdicts`: a node's health as lines of text, for scripts that restart nodes.
//!
//! A verdict may be added, but those in `docs/reference/cli.md` must keep their meaning.

use ticketing_node::admin::health::{HealthProblem, Kind, Severity};
use ticketing_node::admin::{ClusterStatus, NodeStatus};

/// Returns lines of the form `VERDICT SLOT DETAIL`.
pub(super) fn lines(status: &NodeStatus, cluster: &ClusterStatus) -> Vec<String> {
    let role = match (cluster.is_ready, cluster.leader_slot) {
        (true, _) => "leader",
        (false, Some(_)) => "follower",
        (false, None) => "leaderless",
    };
    let mut lines = vec![line("self", Some(cluster.slot), role)];
    if status.phase == "serving" {
        lines.push(line("serving", Some(cluster.slot), ""));
    }
    for member in &status.members {
        lines.push(line("member", member.slot, &member.node_id));
        if !member.is_connected {
            let error = member.last_error.as_deref().unwrap_or_default();
            lines.push(line("disconnected", member.slot, error));
        }
    }
    for problem in status.health() {
        for verdict in verdicts_on(&problem) {
            lines.push(line(verdict, problem.subject.slot, &detail(&problem)));
        }
    }
    for slot in status.spare_slots() {
        lines.push(line("spare", Some(slot), ""));
    }
    lines
}

fn verdicts_on(problem: &HealthProblem) -> &'static [&'static str] {
    match problem.severity {
        Severity::Degraded if problem.kind == Kind::SettingsDiffer => &["differs"],
        Severity::Warning | Severity::Degraded => &[],
        Severity::Unrestartable => &["unrestartable", "unhealthy"],
        Severity::Unhealthy | Severity::Unavailable => &["unhealthy"],
    }
}

/// A script waits for a momentary problem to pass, and needs no remedy for it.
fn detail(problem: &HealthProblem) -> String {
    match problem.kind.is_momentary() {
        true => format!("{} {}", problem.subject.name, problem.summary),
        false => problem.to_string(),
    }
}

fn line(verdict: &str, slot: Option<u8>, detail: &str) -> String {
    let line = format!("{verdict} {} {detail}", super::or_dash(slot));
    line.trim_end().replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::NodeStatus;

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
        super::lines(&status, status.cluster.as_ref().unwrap())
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
            ("lag", json!(20_000), ["", "", "012"]),
            ("lag", json!(20_001), ["2", "", "2"]),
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
        status["cluster"]["blocked"] = json!("two\nlines; wait");
        assert_eq!(
            lines(&status).join(", "),
            "self 1 leaderless, unhealthy 1 slot 1 is starting, unhealthy 1 slot 1 cannot take part in an \
             election: two lines; wait"
        );
    }
}
