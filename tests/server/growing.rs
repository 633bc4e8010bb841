//! `cluster init --from`, and a service that is given a fresh member instead.

use std::fs;
use std::path::Path;
use std::process::Command;

use ticketing_harness::process::{
    EXIT_DATA_DIR, EXIT_DATA_MISSING, copy_dir, run_to_exit, stdout_of, temp_dir, ticketing,
};
use ticketing_harness::{Cluster, Options, RawClient, Result, Server};
use ticketing_protocol::Reply;
use ticketing_protocol::extension::{ClientId, RoomReply, RoomRequest};

use crate::clocks::Machine;

const ADMIN_TOKEN: &str = "the-token-of-the-operator";
const EXIT_RETIRED: i32 = 18;
const RECORD: &str = "TICKETING_LAST_START_FILE";
const VISITORS: usize = 1_000;

fn room(server: &Server, args: &str) {
    let mut command = ticketing();
    command.env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN);
    command.arg("room").args(args.split(' '));
    stdout_of(command.arg(format!("--admin={}", server.admin))).unwrap();
}

fn init(from: &Path, dir: &Path) -> Command {
    let mut command = ticketing();
    command.args(["cluster", "init", "--nodes=5", "--from"]);
    command.arg(from).arg("--dir").arg(dir);
    command
}

#[track_caller]
fn assert_fails(command: &mut Command, code: i32, finding: &str) {
    let output = run_to_exit(command);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(finding), "no {finding:?} in: {stderr}");
}

fn poll(client: &mut RawClient, room_id: u64, number: u64) -> RoomReply {
    let issued_s = 0;
    let request = RoomRequest::Poll {
        room_id,
        number,
        issued_s,
    };
    client.room("sale", request)
}

#[test]
fn a_cluster_keeps_the_locks_tokens_numbers_and_passes() -> Result {
    // The cluster has another boot clock, fewer shards, and a wall clock that is decades behind.
    let machine = Machine::new();
    machine.set_year(Some(2090));
    let options = machine.options().admin_token(ADMIN_TOKEN);
    let mut server = Server::new(options.sections("[log]\nsnapshot_log_entries = 16\n"));
    server.set_shards(3);
    server.restart();
    room(&server, "create sale --rate=100/s --network-share=off");
    let [mut locks, mut gateway] = [(); 2].map(|()| RawClient::connect(server.address));
    gateway.hello(ClientId([1; 16]), "gateway");
    let RoomReply::Info(before) = gateway.room("sale", RoomRequest::Heartbeat) else {
        panic!("no room");
    };
    let join = RoomRequest::Join {
        room_id: before.id,
        address: [192, 0, 2, 1].into(),
    };
    let RoomReply::Called { ends_s, .. } = gateway.room("sale", join) else {
        panic!("the first visitor is not called");
    };
    room(&server, "pause sale");
    gateway.room_requests("sale", join, VISITORS);
    let keys = Vec::from_iter((0..40).map(|it| format!("seat-{it}")));
    let tokens = locks.hold_all(&keys, 250);
    let highest = locks.hold("released", 250);
    locks.release_held("released", highest);
    server.kill();

    let mut cluster = Cluster::create_with(&["--from", server.data_dir().to_str().unwrap()])?;
    assert_fails(&mut server.command(), EXIT_RETIRED, "moved to cluster");
    cluster.start_all()?;
    // A later member gets the same state from the first snapshot.
    let slot = (cluster.leader()? + 1) % 3;
    cluster.replace(slot)?;
    cluster.wait_caught_up(slot)?;
    let mut dump = ticketing();
    dump.args(["log", "dump", "--key=seat-0"]);
    let held = stdout_of(dump.arg(cluster.node_dir(slot).join("data")))?;
    assert!(held.contains(&tokens[0].to_string()), "{held}");
    let leader = cluster.leader()?;
    let (mut locks, mut gateway) = (
        cluster.connect(leader)?,
        cluster.connect_as_gateway(leader)?,
    );
    for key in &keys {
        assert!(matches!(locks.acquire(key, 0, 1), Reply::Busy { .. }));
    }
    assert!(locks.hold("released", 1) > highest);
    locks.release_all(&keys, &tokens);

    gateway.hello(ClientId([1; 16]), "gateway");
    let RoomReply::Info(after) = gateway.room("sale", RoomRequest::Heartbeat) else {
        panic!("no room");
    };
    assert!((after.id, after.key) == (before.id, before.key));
    let pass = poll(&mut gateway, before.id, 1);
    assert!(matches!(pass, RoomReply::Called { ends_s: it, .. } if it == ends_s));
    for ahead in 0..=VISITORS as u32 {
        let number = u64::from(ahead) + 2;
        let reply = match ahead < VISITORS as u32 {
            true => poll(&mut gateway, before.id, number),
            false => gateway.room("sale", join),
        };
        assert_eq!(reply, RoomReply::Waiting { number, ahead });
    }
    Ok(())
}

#[test]
fn a_mistyped_host_retires_no_node() {
    let (root, mut server) = (temp_dir(), Server::start(Options::shards(1)));
    server.kill();
    let mut command = init(&server.data_dir(), &root.path().join("cluster"));
    command.arg("--hosts=127.0.0.1,127.0.0.2,127.0.0.3,127.0.0.4,typo.invalid");
    assert_fails(&mut command, 1, "cannot resolve typo.invalid");
    server.restart();
}

#[test]
fn a_rerun_finishes_the_same_cluster_and_creates_no_other() -> Result {
    let (root, mut server) = (temp_dir(), Server::start(Options::shards(1)));
    let [dir, other] = ["cluster", "other"].map(|it| root.path().join(it));
    let data = server.data_dir();
    assert_fails(&mut init(&data, &dir), 1, "still running");
    assert_fails(&mut init(&other, &dir), 1, "not a single node's");
    assert!(!dir.exists() && !other.exists());
    server.kill();

    // The marker cannot be written, so the command stops just before its commit point.
    let (obstacle, config) = (data.join("retired.new"), dir.join("slot-4/ticketing.toml"));
    fs::create_dir(&obstacle).unwrap();
    assert_fails(&mut init(&data, &dir), 1, "run this command again");
    let mut member = ticketing();
    member.arg("check-config").arg(&config);
    assert!(String::from_utf8_lossy(&run_to_exit(&mut member).stderr).contains("was interrupted"));
    fs::remove_dir(&obstacle).unwrap();
    server.restart();
    RawClient::connect(server.address).hold("granted-in-between", 250);
    server.kill();
    assert!(stdout_of(&mut init(&data, &dir))?.contains("1 live lease"));

    // This is the state just after the commit point.
    let [file, identity] = ["cluster.json", "slot-4/data/identity"].map(|it| dir.join(it));
    let contents = || [&file, &identity].map(|it| fs::read(it).unwrap());
    let finished = contents();
    for path in [&file, &identity] {
        fs::rename(path, path.with_extension("pending")).unwrap();
    }
    assert_fails(&mut init(&data, &other), 1, dir.to_str().unwrap());
    assert_fails(init(&data, &dir).arg("--peer-port=9"), 1, "earlier flags");
    for _ in 0..2 {
        stdout_of(&mut init(&data, &dir))?;
        assert_eq!(contents(), finished);
    }
    assert_fails(&mut init(&config, &other), 1, "not a single node's config");
    assert_fails(
        &mut init(&dir.join("slot-4/data"), &other),
        1,
        "a cluster node",
    );
    assert!(!other.exists());
    Ok(())
}

#[test]
fn a_config_passes_on_its_tokens_credentials_and_limits() -> Result {
    let (root, mut server) = (temp_dir(), Server::start(Options::shards(1)));
    server.kill();
    let [config, token, dir] =
        ["ticketing.toml", "a.token", "cluster"].map(|it| root.path().join(it));
    let text = format!(
        "mode = 'single'\nlisten = '127.0.0.1:1'\ndata_dir = {:?}\nadmin_token_file = 'a.token'\nshards = 1\n\
         [limits]\nwaiters_per_key = 77\n",
        server.data_dir()
    );
    fs::write(&config, text).unwrap();
    fs::write(&token, ADMIN_TOKEN).unwrap();
    fs::set_permissions(&token, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    for name in ["shop", "revoked"] {
        let add = ["credential", "add", name, "--prefix=shop/", "--config"];
        stdout_of(ticketing().args(add).arg(&config))?;
    }
    fs::remove_file(root.path().join("credential-revoked.token")).unwrap();

    assert_fails(&mut init(&config, &dir), 0, "`listen` was not copied");
    let read = |path: &str| fs::read_to_string(root.path().join(path)).unwrap();
    assert_eq!(read("cluster/slot-4/admin.token"), ADMIN_TOKEN);
    for copy in ["slot-4/credential-shop.token", "client-shop/client.token"] {
        assert_eq!(
            read(&format!("cluster/{copy}")),
            read("credential-shop.token")
        );
    }
    let credentials: toml::Table = read("cluster/slot-4/credentials.toml").parse().unwrap();
    assert_eq!(Vec::from_iter(credentials.keys()), ["shop"]);
    assert!(read("cluster/slot-4/ticketing.toml").contains("waiters_per_key = 77"));
    let check = ["check-config", "--file-only"];
    stdout_of(
        ticketing()
            .args(check)
            .arg(dir.join("slot-4/ticketing.toml")),
    )?;
    stdout_of(
        ticketing()
            .args(["credential", "remove", "shop", "--dir"])
            .arg(&dir),
    )
    .map(drop)
}

#[test]
fn metrics_need_a_token_only_if_they_did_before() -> Result {
    for (settings, needs_token) in [
        ("admin = '127.0.0.1:7225'", false),
        ("admin = '127.0.0.1:7225'\nrequire_read_token = true", true),
        ("admin = '192.0.2.1:7225'", true),
    ] {
        let (root, mut server) = (temp_dir(), Server::start(Options::shards(1)));
        server.kill();
        let [config, dir] = ["ticketing.toml", "cluster"].map(|it| root.path().join(it));
        let data = server.data_dir();
        fs::write(
            &config,
            format!("mode = 'single'\ndata_dir = {data:?}\n{settings}"),
        )
        .unwrap();
        let hosts = "--hosts=192.0.2.1,192.0.2.2,192.0.2.3,192.0.2.4,192.0.2.5";
        let output = stdout_of(init(&config, &dir).arg(hosts))?;
        let member = fs::read_to_string(dir.join("slot-0/ticketing.toml")).unwrap();
        assert_eq!(member.contains("require_read_token"), needs_token);
        assert_eq!(output.contains("needs read.token"), needs_token);
        assert!(output.contains("/metrics at https://"), "{output}");
    }
    Ok(())
}

#[test]
fn a_service_takes_no_fresh_member_over_rooms_or_live_leases() -> Result {
    let root = temp_dir();
    let [record, data, copy] = ["last-start", "data", "copy"].map(|it| root.path().join(it));
    let launcher = vec![
        "env".into(),
        format!("{RECORD}={}", record.display()).into(),
        ticketing_harness::process::binary().into(),
    ];
    let options = Options::shards(1).admin_token(ADMIN_TOKEN);
    let mut server = Server::start(options.data_dir(data.clone()).launcher(launcher));
    let service = |cluster: &Cluster, args: &[&str]| {
        let mut command = ticketing();
        command.env("TICKETING_CLUSTER_DATA_DIR", root.path().join("cluster"));
        command.env(RECORD, &record).args(args);
        command.arg(cluster.node_dir(0).join("ticketing.toml"));
        command
    };
    let fresh = Cluster::create()?;
    let refuses = |code, finding| {
        assert_fails(&mut service(&fresh, &["serve", "--config"]), code, finding);
    };
    let mut client = RawClient::connect(server.address);
    let token = client.hold("seat", 250);
    refuses(EXIT_DATA_DIR, "0 rooms and 1 live lease");
    client.release_held("seat", token);
    stdout_of(&mut service(&fresh, &["check-config"]))?;
    room(&server, "create sale --rate=1/s");
    server.kill();
    refuses(EXIT_DATA_DIR, "cluster init --from");

    // Neither a purged record nor a missing disk hides the node.
    for (path, code, finding) in [
        (&record, EXIT_DATA_DIR, "1 room and 0 live leases"),
        (&data, EXIT_DATA_MISSING, "mount its disk"),
    ] {
        fs::rename(path, &copy).unwrap();
        refuses(code, finding);
        fs::rename(&copy, path).unwrap();
    }

    copy_dir(&data, &copy)?;
    let mut from_copy = init(&copy, &root.path().join("second"));
    assert_fails(from_copy.env(RECORD, &record), 1, "this is a copy");
    stdout_of(init(&data, &root.path().join("grown")).env(RECORD, &record))?;
    assert_fails(&mut from_copy, 1, "this is a copy");
    refuses(EXIT_DATA_DIR, "to another cluster");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    drop(fresh);
    let grown = Cluster::create_with(&["--from", data.to_str().unwrap()])?;
    stdout_of(&mut service(&grown, &["check-config"])).map(drop)
}
