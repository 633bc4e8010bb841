//! Traffic leaves the host without TLS only after an explicit setting.

use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Cluster, Gateway, Options, Result, Server, wait_until};

fn check_config(cluster: &Cluster, dir: &str) -> Result<String> {
    let file = cluster.root().join(dir).join("ticketing.toml");
    stdout_of(ticketing().args(["check-config", "--file-only"]).arg(file))
}

#[test]
fn every_port_needs_the_setting_and_warns() -> Result {
    let mut cluster = Cluster::create()?;
    let public = [("= \"127.0.0.1", "= \"0.0.0.0")];
    edit_config(&cluster.node_dir(0), &public)?;
    let names_all = |text: &str| {
        ["client", "peer", "admin"]
            .iter()
            .all(|port| text.contains(&format!("{port} connections to 0.0.0.0")))
    };
    let error = check_config(&cluster, "slot-0").expect_err("cleartext");
    assert!(
        names_all(&error) && error.contains("allow_cleartext"),
        "{error}"
    );
    edit_config(
        &cluster.node_dir(1),
        &[(&cluster.peer(2).to_string(), "192.0.2.1:1")],
    )?;
    assert!(check_config(&cluster, "slot-1").is_err_and(|it| it.contains("to 192.0.2.1:1")));

    cluster.add_settings("allow_cleartext = true")?;
    cluster.spawn(0)?;
    cluster.wait_until("the node warns", || names_all(&cluster.log(0)))
}

#[test]
fn init_defaults_to_tls_off_loopback_and_new_nodes_follow() -> Result {
    let remote = "--hosts=127.0.0.1,127.0.0.2,192.0.2.1";
    for (flags, has_tls) in [
        (&[][..], false),
        (&[remote], true),
        (&[remote, "--allow-cleartext"], false),
    ] {
        let cluster = Cluster::create_with(flags)?;
        assert_eq!(cluster.root().join("ca.key").exists(), has_tls, "{flags:?}");
        check_config(&cluster, "slot-2")?;
        let dir = format!("--dir={}", cluster.root().display());
        let added = cluster.command(&["cluster", "add-node", "--slot=2", &dir])?;
        let name = added.lines().find_map(|line| line.rsplit('/').next());
        check_config(&cluster, name.expect("a directory"))?;
    }
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_loopback_cluster_does_not_dial_a_remote_learner() -> Result {
    let cluster = Cluster::start()?;
    let (id, admins) = ("1".repeat(32), cluster.admins());
    cluster.command(&[
        "member",
        "add-learner",
        "--peer-addr=a.invalid:1",
        "--node-id",
        &id,
        "--admin",
        &admins,
    ])?;
    cluster.wait_until("the dial is refused", || {
        cluster
            .logs()
            .any(|(_, log)| log.contains("requires [peers.tls]"))
    })
}

#[test]
fn a_gateway_warns_of_a_bearer_token_without_tls_on_loopback() -> Result {
    let server = Server::start(Options::in_memory());
    let mut command = ticketing();
    command.env("TICKETING_GATEWAY_TOKEN", "the-bearer-token-of-the-gateway");
    let gateway = Gateway::spawn(command, &[&format!("--connect={}", server.address)])?;
    wait_until("the gateway warns", || {
        gateway.log().contains("bearer token without TLS")
    });
    Ok(())
}
