//! `member add-learner` reports success only for a node that can join.

use std::fs;
use std::net::SocketAddr;

use ticketing_harness::process::{EXIT_REPLACED, OVERRIDES_VARIABLE, copy_dir, stdout_of};
use ticketing_harness::{Cluster, Ports, Result};

#[test]
fn a_wiped_or_removed_learner_cannot_be_added_again() -> Result {
    let (mut cluster, ports) = (Cluster::start()?, Ports::reserve());
    let [peer, admin] = [0, 1].map(|it| SocketAddr::from(([127, 0, 0, 1], ports.first + it)));
    let learners = [peer, peer].map(|peer| cluster.add_node_at(2, peer, admin));
    let [wiped, removed] = learners.map(|it| it.expect("create a node"));
    let member = |cluster: &Cluster, args: &str, id: &str| {
        let args = format!("member {args} --node-id={id} --admin={}", cluster.admins());
        let mut command = cluster.admin_command(&Vec::from_iter(args.split(' ')));
        stdout_of(command.env(OVERRIDES_VARIABLE, "learner_reply_timeout_ms = 0"))
    };
    let add = &format!("add-learner --peer-addr={peer}");
    let wait_replicating = |cluster: &Cluster| {
        let leader = cluster.leader()?;
        cluster.wait_until("the learner replicates", || {
            cluster
                .status(leader)
                .is_some_and(|it| it["members"][3]["synced_index"].is_u64())
        })
    };

    let (data, unused) = (wiped.dir().join("data"), wiped.dir().join("unused"));
    copy_dir(&data, &unused)?;
    let process = cluster.spawn_in(wiped.dir())?;
    member(&cluster, add, wiped.id())?;
    wait_replicating(&cluster)?;
    drop(process);
    fs::remove_dir_all(&data).expect("wipe the data");
    fs::rename(&unused, &data).expect("rename");
    let process = cluster.spawn_in(wiped.dir())?;
    cluster.wait_until("the command is refused", || {
        member(&cluster, add, wiped.id()).is_err_and(|it| it.contains("its state is lost"))
    })?;
    member(&cluster, "remove", wiped.id())?;
    drop(process);

    let mut process = cluster.spawn_in(removed.dir())?;
    member(&cluster, add, removed.id())?;
    wait_replicating(&cluster)?;
    member(&cluster, "remove", removed.id())?;
    for (args, id) in [
        (&**add, removed.id()),
        (add, wiped.id()),
        ("replace --slot=2", removed.id()),
    ] {
        let refusal = member(&cluster, args, id).expect_err("the ID is retired");
        assert!(refusal.contains("cannot be reused"), "{refusal}");
    }
    assert_eq!(process.wait()?.code(), Some(EXIT_REPLACED));
    assert!(
        !cluster
            .command(&["member", "list", "--admin", &cluster.admins()])?
            .contains("learner")
    );
    Ok(())
}
