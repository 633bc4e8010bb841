//! Single decisions of the planner, and what the operator reads.

use ticketing_node::admin::health::{HealthProblem, Kind, Severity};

use super::assert_contains;
use super::model::Command::{self, Deploy, Replace, Restart, Rollback, Status, Upgrade};
use super::model::{BROKEN, Effect, Fault, GATEWAYS, Model, Span, THREE, problem};
use crate::facts::Data;
use crate::goal::Target;
use crate::layout::{CONFIG, HostFile, PREVIOUS, SHARED_ARCHIVE, Service};
use crate::step::{Change, Step};

pub const CHANGES: [Command; 5] = [Deploy, Restart, Upgrade("v3"), Rollback, Replace("1", "d")];

impl Model {
    /// Runs a command that must be refused for this cause, and returns all its output.
    #[track_caller]
    pub fn assert_refuses(&mut self, command: Command, cause: &str) -> String {
        let output = self.fail(command);
        assert_contains(&output, cause);
        assert_contains(&output, "refused: nothing was changed on any host");
        output
    }

    /// Runs `command` up to and including the first step whose `Debug` form contains `step`.
    pub fn kill_after(&mut self, command: Command, step: &str) {
        let mut trial = self.clone();
        trial.succeed(command);
        let is_last = |found: &Step| format!("{found:?}").contains(step);
        let index = trial.steps.iter().position(is_last).unwrap();
        self.faults = vec![Fault::Kill(index, Effect::All)];
        self.fail(command);
    }

    /// The targets that the last run restarted, in order.
    pub fn restarts(&self) -> Vec<Target> {
        let target = |step: &Step| match step {
            Step::Change {
                target,
                change: Change::Restart { .. },
            } => Some(*target),
            _ => None,
        };
        self.steps.iter().filter_map(target).collect()
    }

    /// The versions to which this link points on the hosts `a`, `b` and `c`, as in `v1 v1 -`.
    pub fn versions(&self, link: &str) -> String {
        let version_on = |host: &str| match self.hosts[host].links.get(link) {
            Some(target) => target.trim_start_matches("versions/"),
            None => "-",
        };
        ["a", "b", "c"].map(version_on).join(" ")
    }

    /// A healthy cluster that runs `v2`, and ran `v1` before.
    pub fn upgraded(inventory: &str) -> Self {
        let mut model = Self::deployed(inventory);
        model.succeed(Upgrade("v2"));
        model
    }
}

#[test]
fn new_addresses_are_applied_one_node_at_a_time() {
    let mut model = Model::deployed(THREE);
    model.inventory = "node a admin=a:7225\nnode b peer=b:6226\nnode c client=f:5225".to_owned();
    model.may_change_addresses = true;
    model.succeed(Restart);
    assert_contains(
        &model.output,
        "changes that the hosts lack; run make deploy",
    );
    for _ in 0..2 {
        model.succeed(Deploy);
        assert_contains(&model.output, "run make rolling-restart INVENTORY=prod");
    }
    // Clients use the old address until the restart.
    assert_eq!(
        model.hosts["c"].text("/etc/ticketing/node.pem"),
        "127.0.0.1,c,f"
    );
    model.succeed(Restart);
    assert_eq!(model.restarts(), [0, 2, 1].map(Target::Node));
    model.succeed(Deploy);
    assert!(model.output.starts_with("nothing to change") && !model.output.contains("restart"));
}

#[test]
fn an_edit_that_cannot_be_applied_is_refused_with_its_cause() {
    let deployed = Model::upgraded(THREE);
    for (old, new, cause) in [
        (
            "node b",
            "node b data=/srv",
            "data=/srv was edited, but the node has its data in /var/lib/ticketing/node-",
        ),
        (
            "node b",
            "node d",
            "was deployed to b, and this host does not have it",
        ),
        (
            "node b",
            "node f",
            "connection timed out\nslot 1 (f): the slot's node was deployed to b; check",
        ),
        (
            "node a\nnode b",
            "node b\nnode a",
            "already has the node of slot 1",
        ),
        ("node c", "node c\nnode d\nnode e", "cannot change its size"),
        (
            "node c",
            "node c\ntls off",
            "TLS cannot be turned on or off while nodes run",
        ),
        (
            "a\nnode b",
            "a client=a:1\nnode b client=b:1",
            "the client addresses of 2 nodes would change at once",
        ),
    ] {
        let mut model = deployed.clone();
        model.host("f").is_reachable = false;
        model.edit_inventory(old, new);
        for command in [Deploy, Replace("2", "g")] {
            assert!(!model.assert_refuses(command, cause).contains("missing"));
        }
        assert!(model.state == deployed.state);
    }
    let mut model = deployed.clone();
    model.settings = "cores = [99]".parse().unwrap();
    model.assert_refuses(Deploy, "no CPU 99");
    model.add_credential("shop", &[]);
    model.assert_refuses(Deploy, "no CPU 99");
    model.is_dry_run = true;
    model.succeed(Deploy);
    assert_contains(&model.output, "a dry run cannot try the new settings");
}

#[test]
fn a_host_under_another_name_is_recognized() {
    let mut model = Model::new("node a\nnode b\nnode a.test");
    model.assert_refuses(
        Deploy,
        "slot 2 (a.test) and slot 0 (a) are on the same host",
    );
    let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
    model.edit_inventory("gateway g", "gateway g.test");
    let output = model.assert_refuses(Deploy, "rename gateway-g to gateway-g.test");
    assert!(!output.contains("disable"), "{output}");
    let files = std::mem::take(&mut model.state).into_iter();
    model
        .state
        .extend(files.map(|(path, bytes)| (path.replace("gateway-g/", "gateway-g.test/"), bytes)));
    model.succeed(Deploy);
    assert!(model.restarts().is_empty());
}

#[test]
fn a_refused_upgrade_leaves_the_rollback_as_it_was() {
    let mut model = Model::upgraded(THREE);
    model.raft.extra_problems = [0, 1]
        .map(|slot| problem(slot, Severity::Unrestartable, "is damaged"))
        .into();
    model.fail(Upgrade("v3"));
    assert_eq!(model.versions(PREVIOUS), "v1 v1 v1");
    model.raft.extra_problems.clear();
    model.succeed(Deploy);
    assert_contains(&model.output, "v1 was not installed; only make upgrade");
}

#[test]
fn an_edited_data_option_does_not_make_a_node_look_lost() {
    let mut model = Model::upgraded(THREE);
    model.edit_inventory("node b", "node b data=/srv");
    for command in [Status, Restart, Rollback] {
        model.succeed(command);
    }
    // A copy is refused, because it may be stale. A move is not.
    model.stop("b");
    let old = model.hosts["b"].data.keys().next().unwrap().clone();
    model
        .host("b")
        .data
        .insert(old.replace("/var/lib/ticketing", "/srv"), Data::Present);
    model.assert_refuses(Deploy, "data=/srv was edited");
    model.host("b").data.remove(&old);
    model.succeed(Deploy);
}

#[test]
fn a_host_may_get_a_new_name_but_a_copy_of_it_is_not_started() {
    let mut model = Model::deployed(THREE);
    let copy = model.hosts["b"].clone();
    model.hosts.insert("d".to_owned(), copy);
    model.stop("d");
    model.edit_inventory("node b", "node d");
    model.may_change_addresses = true;
    assert_contains(&model.fail(Deploy), "look for a copy of the host");
    model.fail(Restart);
    model.stop("b");
    model.succeed(Deploy);
}

#[test]
fn tls_changes_once_the_nodes_are_stopped() {
    let mut model = Model::deployed(&format!("{THREE}tls off"));
    assert_contains(&model.hosts["a"].text(CONFIG), "allow_cleartext = true");
    model.edit_inventory("tls off", "");
    model.assert_refuses(Deploy, "this cluster has no CA");
    model.state.insert("ca.pem".to_owned(), Vec::new());
    model.assert_refuses(Deploy, "TLS cannot be turned on or off");
    for host in ["a", "b", "c"] {
        model.stop(host);
    }
    model.may_change_addresses = true;
    model.succeed(Deploy);
}

#[test]
fn a_node_that_cannot_be_queried_permits_no_restart_and_is_not_reported_as_down() {
    let upgraded = Model::upgraded(THREE);
    for (leader, slots) in [(0, &[0][..]), (0, &[1]), (1, &[1]), (0, &[0, 1, 2])] {
        for command in [Restart, Upgrade("v3"), Rollback, Status] {
            let mut model = upgraded.clone();
            model.raft.leader = Some(model.raft.voters[leader]);
            model.faults.extend(
                slots
                    .iter()
                    .map(|&slot| Fault::Query(0, Target::Node(slot), Span::Lasting)),
            );
            let output = model.fail(command);
            assert_contains(&output, "cannot be queried: the check crashed");
            assert!(
                model.restarts().is_empty() && !output.contains("no leader"),
                "{output}"
            );
        }
    }
}

#[test]
fn a_restart_waits_for_the_others_unless_it_may_be_the_repair() {
    let mut model = Model::deployed(THREE);
    model.raft.extra_problems = vec![
        problem(2, Severity::Unhealthy, "is slow"),
        problem(0, Severity::Warning, "needs attention"),
    ];
    assert_contains(&model.fail(Restart), "slot 2 (c) is slow");
    assert_eq!(model.restarts(), [Target::Node(2)]);
    let damage = problem(2, Severity::Unrestartable, "has damaged files");
    model.raft.extra_problems.push(damage);
    assert_contains(&model.fail(Restart), "it would not start again");
    assert_eq!(model.restarts(), []);
    model.raft.extra_problems = vec![HealthProblem {
        kind: Kind::SettingsDiffer,
        ..problem(1, Severity::Degraded, "has other settings")
    }];
    assert_contains(&model.fail(Status), "slot 1 (b) has other settings");
    model.succeed(Restart);
}

#[test]
fn only_a_rollback_stops_a_node_that_the_majority_needs() {
    let mut model = Model::upgraded(THREE);
    model.lose_disk("c");
    assert_contains(&model.fail(Restart), "because the majority needs it");
    model.assert_refuses(
        Replace("1", "d"),
        "no majority would be left without slot 1",
    );
    model.succeed(Rollback);
    assert_eq!(model.versions(Service::NODE.link), "v1 v1 v2");
    model.host("b").is_reachable = false;
    model.assert_refuses(Rollback, "the-majority-is-down");
}

#[test]
fn leadership_moves_away_from_a_host_that_ssh_cannot_reach() {
    let mut model = Model::deployed(THREE);
    model.host("a").is_reachable = false;
    assert_contains(&model.fail(Upgrade("v2")), "incomplete: skipped slot 0");
    assert_eq!(model.versions(Service::NODE.link), "v1 v2 v2");
}

#[test]
fn the_rollback_target_is_the_last_version_that_all_nodes_ran() {
    let mut model = Model::deployed(THREE);
    model.assert_refuses(Rollback, "there is no previous version");
    model.succeed(Upgrade("v1"));
    assert_eq!(model.versions(PREVIOUS), "- - -");
    assert_contains(
        &model.fail(Upgrade(BROKEN)),
        "was restarted, but was not healthy within 15 s",
    );
    assert_eq!(model.restarts().len(), 1);
    for (version, previous) in [("v2", "v1 v1 v1"), ("v2", "v1 v1 v1"), ("v3", "v2 v2 v2")] {
        model.succeed(Upgrade(version));
        assert_eq!(model.versions(PREVIOUS), previous);
    }
    assert_eq!(Vec::from_iter(&model.hosts["b"].versions), ["v2", "v3"]);
    model
        .host("a")
        .links
        .insert(PREVIOUS.to_owned(), "versions/stale".to_owned());
    model.host("a").versions.remove("v2");
    model.succeed(Rollback);
    assert_eq!(model.versions(Service::NODE.link), "v2 v2 v2");
}

#[test]
fn every_change_has_a_dry_run_that_names_its_steps() {
    let mut model = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    model.add_credential("new", &[]);
    for command in CHANGES {
        let mut dry = model.clone();
        dry.is_dry_run = true;
        dry.succeed(command);
        assert_contains(&dry.output, "dry run: nothing was changed");
        model.succeed(command);
        let is_step = |line: &&str| {
            ["restart with", "write /", "copy the", "give slot"]
                .iter()
                .any(|verb| line.contains(verb))
        };
        for line in model.output.lines().filter(is_step) {
            assert_contains(&dry.output, &line.replacen(": ", ": would ", 1));
        }
    }
}

#[test]
fn secrets_are_written_before_the_config_and_need_no_restart() {
    let mut model = Model::deployed(THREE);
    model
        .host("a")
        .write(Service::NODE.private_file("mine.pem", b""));
    model
        .host("a")
        .write(Service::NODE.private_file("old.token", b"older"));
    model
        .state
        .insert("slot-0/client-previous.token".to_owned(), b"old".to_vec());
    model.assert_refuses(
        Deploy,
        "client-previous.token differs between slot-0 and slot-1",
    );
    model.state.extend([1, 2].map(|slot| {
        (
            format!("slot-{slot}/client-previous.token"),
            b"old".to_vec(),
        )
    }));
    model.succeed(Deploy);
    let steps = Vec::from_iter(
        model
            .output
            .lines()
            .filter_map(|line| line.strip_prefix("slot 0 (a): ")),
    );
    assert_eq!(
        steps.join(", ").replace("/etc/ticketing/", ""),
        "write deployed.json, write client-previous.token, write ticketing.toml, remove old.token, reload tokens and \
         certificates, leader, binary v1"
    );
    assert!(!model.output.contains("rolling-restart"));
}

#[test]
fn the_config_and_the_unit_follow_the_inventory() {
    let mut model = Model::new("node a data=/srv/fast-disk\nnode b\nnode c");
    model.succeed(Deploy);
    let unit = model.hosts["a"].text(&Service::NODE.unit_path());
    assert_contains(&unit, "\nWants=srv.mount srv-fast\\x2ddisk.mount\n");
    assert_contains(&unit, "\nExecStart=/opt/ticketing/current/ticketing serve");
    assert!(
        !unit.contains("var/lib") && !unit.contains("ticketing-state") && !unit.contains("libexec"),
        "{unit}"
    );
    let config = |model: &Model| {
        model.hosts["a"]
            .text(CONFIG)
            .parse::<toml::Table>()
            .unwrap()
    };
    let defaults = config(&model);
    assert_eq!(defaults["cores"].as_str(), Some("pinned"));
    assert!(
        ["require_read_token", "admin_tls"]
            .iter()
            .all(|&key| defaults[key] == true.into())
    );
    assert!(defaults["peers"].get("tls").is_some() && !defaults.contains_key("allow_cleartext"));

    model.settings = "cores = [3, 2]\nrequire_read_token = false\nlog.segment_bytes = 1"
        .parse()
        .unwrap();
    model
        .state
        .get_mut("client/client.toml")
        .unwrap()
        .extend(b"# mine\nname = 'x'\n");
    model.succeed(Deploy);
    assert!(
        model
            .settings
            .iter()
            .all(|(key, value)| config(&model)[key] == *value)
    );
    assert_contains(
        model.parsed_state().text("client/client.toml"),
        "tls_ca = \"ca.pem\"\n# mine\nname = 'x'",
    );
}

#[test]
fn own_certificates_need_a_ca_for_the_clients() {
    let mut model = Model::new(THREE);
    model.settings = "tls.key_file = 'a.key'\npeers.tls.key_file = 'a.key'"
        .parse()
        .unwrap();
    model.succeed(Deploy);
    assert_contains(&model.output, "add tls_ca = \"FILE\"");
    assert_eq!(
        model.hosts["a"]
            .text(CONFIG)
            .parse::<toml::Table>()
            .unwrap()["peers"]["tls"],
        model.settings["tls"]
    );
    model.inventory += GATEWAYS;
    model.assert_refuses(Deploy, "the gateways need the CA");
}

#[test]
fn a_gateway_restarts_unless_it_is_the_last_one_for_its_callers() {
    let (public, rooms) = ("listen=0.0.0.0:8225", "rooms=0.0.0.0:8226");
    // The gateway on host e is unreachable, but may be serving.
    for (lines, is_allowed) in [
        ([public, public, public], true),
        ([public, public, ""], false),
        ([public, "", ""], true),
        (["listen=[::1]:8225", public, ""], true),
        ([rooms, rooms, rooms], true),
        ([rooms, rooms, "listen=0.0.0.0:8225 rooms=off"], false),
    ] {
        let gateways = ["d", "e", "f"].iter().zip(lines);
        let gateways = gateways
            .map(|(host, options)| format!("gateway {host} credential=shop prefix=a {options}\n"));
        let mut model = Model::deployed(&format!("{THREE}{}", String::from_iter(gateways)));
        model.host("e").is_reachable = false;
        model.may_change_addresses = true;
        // The rule goes by the running gateway's addresses.
        model.edit_inventory(
            &format!("d credential=shop prefix=a {}", lines[0]),
            "d credential=shop drain-delay=1s",
        );
        let output = model.fail(Deploy);
        assert_eq!(
            model.restarts() == [Target::Gateway(0)],
            is_allowed,
            "{lines:?}: {output}"
        );
        assert_eq!(
            output.contains("no other gateway would serve its callers"),
            !is_allowed
        );
        assert_eq!(
            output.contains("get 503"),
            is_allowed && lines[0] != rooms,
            "{lines:?}: {output}"
        );
        assert!(is_allowed || !model.steps.iter().any(Step::is_lasting));
    }
}

#[test]
fn a_revoked_credential_is_not_created_again_for_its_gateways() {
    let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
    model.edit_inventory("prefix=shop/", "prefix=other/");
    model.assert_refuses(Deploy, "has the prefixes [\"shop/\"], not other/");
    model.remove_credential("shop");
    for command in [Deploy, Status] {
        assert_contains(&model.fail(command), "its credential shop was revoked");
    }
    assert!(
        !model.hosts["a"]
            .tokens(Service::NODE)
            .contains_key("credential-shop.token")
    );
}

#[test]
fn a_live_cluster_gets_other_certificates_only_once_its_clients_trust_them() {
    let mut model = Model::deployed(THREE);
    model.state.insert("ca.pem".to_owned(), b"cluster".to_vec());
    // The second edit undoes the first, and changes only the config.
    for (settings, trusted, needed) in [
        (
            "tls.key_file = 'a.key'\npeers.tls.key_file = 'a.key'",
            "cluster",
            "your own CA",
        ),
        ("", "own", "the cluster's ca.pem"),
    ] {
        model.settings = settings.parse().unwrap();
        (model.state).insert("client/ca.pem".to_owned(), trusted.into());
        model.assert_refuses(
            Deploy,
            &format!("client/ca.pem in the state directory lacks {needed}"),
        );
        (model.state).insert("client/ca.pem".to_owned(), b"cluster own".to_vec());
        model.succeed(Deploy);
        assert_eq!(
            model
                .output
                .matches("reload tokens and certificates")
                .count(),
            3
        );
    }
}

#[test]
fn a_crt_file_is_installed_and_a_gateway_restarts_for_its_new_ca() {
    let mut model = Model::deployed(&format!("{THREE}{GATEWAYS}"));
    for path in [
        "slot-1/own.crt",
        "client-shop/authority.pem",
        "client-shop/authority.crt",
    ] {
        model.state.insert(path.to_owned(), b"own".to_vec());
        model.succeed(Deploy);
        assert_eq!(model.restarts().is_empty(), path.starts_with("slot"));
    }
    assert_eq!(model.hosts["b"].text("/etc/ticketing/own.crt"), "own");
}

#[test]
fn an_upgrade_reports_the_files_and_the_gateways_that_it_leaves_behind() {
    let upgraded = Model::upgraded(&format!("{THREE}{GATEWAYS}"));
    assert!(!upgraded.output.contains("make deploy"));
    for (host, path) in [
        ("b", Service::NODE.unit_path()),
        ("g", SHARED_ARCHIVE.to_owned()),
    ] {
        let mut model = upgraded.clone();
        model
            .host(host)
            .write(HostFile::public(path, "of the last release"));
        model.succeed(Upgrade("v3"));
        assert_contains(
            &model.output,
            "this release has changes that the hosts lack",
        );
    }
    let mut model = upgraded;
    model.faults = vec![Fault::Query(0, Target::Gateway(1), Span::Lasting)];
    assert_contains(&model.fail(Upgrade("v2")), "gateway g cannot be queried");
}

#[test]
fn an_unfinished_first_deployment_can_start_over_with_another_host() {
    let mut model = Model::new(THREE);
    model.kill_after(Deploy, "Node(1), change: CommitData");
    model.edit_inventory("node b", "node d");
    model.assert_refuses(Deploy, "start over: delete the state directory");
}

#[test]
fn a_rollback_restarts_any_number_of_gateways() {
    let mut inventory = THREE.to_owned();
    for host in ["a", "b", "c", "d", "e", "f", "g"] {
        inventory += &format!("gateway {host} credential=shop prefix=shop/\n");
    }
    let mut model = Model::upgraded(&inventory);
    model.succeed(Rollback);
    assert_eq!(model.restarts().len(), 10);
}

#[test]
fn two_failed_probes_in_one_long_wait_do_not_add_up() {
    let mut model = Model::deployed(THREE);
    model.raft.extra_problems = vec![problem(2, Severity::Unhealthy, "is slow")];
    model.faults = [3, 20]
        .map(|observation| Fault::Probe(observation, Target::Node(1), Span::Once))
        .into();
    assert_contains(&model.fail(Deploy), "stopped: not healthy within 15 s");
}
