//! Replacements and revocations leave every node with the same settings and credentials.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use ticketing_harness::cluster::{edit_config, extend_config};
use ticketing_harness::process::{run, stdout_of, ticketing};
use ticketing_harness::{Cluster, Options, Ports, RawClient, Result, Server};
use ticketing_node::config::Config;
use ticketing_protocol::Reply;

use super::certificates::reload;

/// Runs a command on the cluster's directory.
fn in_dir(cluster: &Cluster, args: &str) -> Result<String> {
    let dir = format!("--dir={}", cluster.root().display());
    cluster.command(&Vec::from_iter(args.split(' ').chain([&*dir])))
}

/// Returns the token of a new credential that may use the keys below `a/`.
fn add_credential(cluster: &Cluster, name: &str) -> Result<String> {
    in_dir(cluster, &format!("credential add {name} --prefix=a/"))?;
    let token = cluster.root().join(format!("client-{name}/client.token"));
    Ok(read(token).trim_end().to_owned())
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).expect("read file")
}

fn write_secret(path: PathBuf, text: &str) {
    fs::write(&path, text).expect("write file");
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("set mode");
}

/// Changes the directories of the current members only, and reloads them.
fn on_members(cluster: &Cluster, change: impl Fn(&Path)) -> Result {
    (0..3).for_each(|slot| change(&cluster.node_dir(slot)));
    for slot in 0..3 {
        assert!(reload(cluster, slot)?, "{}", cluster.log(slot));
    }
    Ok(())
}

/// Runs `add-node`, and returns the new node's config file.
fn add_node(cluster: &Cluster, flags: &str) -> Result<PathBuf> {
    let output = in_dir(cluster, &format!("cluster add-node {flags}"))?;
    let dir = output.lines().find_map(|it| it.rsplit(' ').next());
    Ok(Path::new(dir.expect("a directory")).join("ticketing.toml"))
}

#[test]
#[ignore = "slow: make slow-tests"]
fn after_rotations_and_replacements_each_leader_accepts_exactly_the_current_tokens() -> Result {
    const NEW: &str = "the-new-client-token";
    const NEW_NAMED: &str = "the-new-credential-token";
    const NEW_READ: &str = "the-new-read-only-token";
    let (mut cluster, ports) = (Cluster::create()?.with_early_transfers()?, Ports::reserve());
    let replace = |cluster: &mut Cluster, slot: usize| {
        cluster.replace_on(slot, [127, 0, 0, 2].into(), ports.first + slot as u16)
    };
    cluster.add_settings("limits.waiters_per_key = 0")?;
    let [old, old_admin, old_read] = ["client", "admin", "read"].map(|it| cluster.token(it));
    let rotated = add_credential(&cluster, "rotated")?;
    let removed = add_credential(&cluster, "removed")?;
    let deleted = add_credential(&cluster, "deleted")?;
    cluster.start_all()?;
    // A killed node never learns that it was replaced, and an abandoned one is never used. Both keep
    // the first tokens.
    cluster.kill(0)?;
    replace(&mut cluster, 0)?;
    add_node(&cluster, "--slot=2")?;

    on_members(&cluster, |dir| {
        fs::rename(dir.join("client.token"), dir.join("old.token")).expect("rename");
        let setting = "previous_client_token_file = 'old.token'\nmode =";
        edit_config(dir, &[("mode =", setting)]).expect("edit config");
        write_secret(dir.join("client.token"), NEW);
        write_secret(dir.join("admin.token"), "the-new-admin-token");
        write_secret(dir.join("read.token"), NEW_READ);
        write_secret(dir.join("credential-rotated.token"), NEW_NAMED);
        write_secret(dir.join("peer.token"), "the-new-peer-token");
        fs::remove_file(dir.join("credential-deleted.token")).expect("delete");
    })?;
    replace(&mut cluster, 1)?;
    let connect = |cluster: &Cluster, slot, token: &str| {
        let address = cluster.client_address(slot);
        RawClient::try_connect_to(address, token.as_bytes(), &cluster.fingerprint())
    };
    connect(&cluster, 1, &old).expect("the rotation is still in progress");

    let added = add_credential(&cluster, "added")?;
    in_dir(&cluster, "credential remove removed")?;
    on_members(&cluster, |dir| {
        fs::remove_file(dir.join("old.token")).expect("delete");
    })?;
    replace(&mut cluster, 2)?;

    for slot in 0..3 {
        let key = format!("a/{slot}");
        cluster.wait_until("the node leads and grants", || {
            cluster.transfer(slot);
            let mut client = connect(&cluster, slot, NEW).expect("connect");
            matches!(client.acquire(&key, 0, 250), Reply::Acquired { .. })
        })?;
        for token in [&added, NEW_NAMED] {
            let mut named = connect(&cluster, slot, token).expect("connect");
            assert!(matches!(named.acquire(&key, 9, 9), Reply::Busy { .. }));
            assert!(matches!(named.acquire("b", 0, 9), Reply::Error { .. }));
        }
        for token in ["", &old, &removed, &deleted, &rotated] {
            assert!(connect(&cluster, slot, token).is_err(), "{slot} {token}");
        }
        for (variable, token, is_accepted) in [
            ("TICKETING_ADMIN_TOKEN", "the-new-admin-token", true),
            ("TICKETING_ADMIN_TOKEN", &old_admin, false),
            ("TICKETING_READ_TOKEN", NEW_READ, true),
            ("TICKETING_READ_TOKEN", &old_read, false),
        ] {
            let admin = format!("--admin={}", cluster.admin(slot));
            let result = stdout_of(ticketing().env(variable, token).args(["status", &admin]));
            assert_eq!(result.is_ok(), is_accepted, "{slot} {token}: {result:?}");
        }
    }
    Ok(())
}

#[test]
fn a_minimal_backup_yields_a_node_with_every_setting() -> Result {
    let cluster = Cluster::init_files(&["--tls"])?;
    add_credential(&cluster, "shop")?;
    let member = cluster.node_dir(1);
    let plain = "client_token_file = \"client.token\"";
    let listen = "listen = \"127.0.0.1";
    let changes = [(plain, "# No plain token."), (listen, "listen = \"0.0.0.0")];
    edit_config(&member, &changes)?;
    let sections = "[limits]\nwaiters_per_key = 7\n[raft]\ndisk_timeout_ms = 9000\n";
    extend_config(&member, sections)?;
    for name in ["slot-0", "slot-2", "slot-1/data", "client", "client-shop"] {
        fs::remove_dir_all(cluster.root().join(name)).expect("delete");
    }
    for slot in [1, 2] {
        let path = add_node(&cluster, &format!("--slot={slot} --host=127.0.0.3"))?;
        let config = Config::from_file(&path).expect("a valid config");
        let names = Vec::from_iter(config.credentials.0.iter().map(|it| &it.name));
        assert_eq!(names, ["shop"]);
        assert!(config.listen.host.is_wildcard());
        let text = read(&path);
        for kept in ["# No plain token.", "waiters_per_key = 7", "[raft]"] {
            assert!(text.contains(kept), "{text}");
        }
        let key = read(path.with_file_name("node.key"));
        assert_ne!(key, read(member.join("node.key")));
        fs::remove_dir_all(path.with_file_name("")).expect("delete");
        // The next round starts from the same backup.
        let identity = cluster.identity.to_string();
        fs::write(cluster.root().join("cluster.json"), identity).expect("write file");
    }
    fs::remove_file(member.join("credentials.toml")).expect("delete");
    let error = add_node(&cluster, "--slot=2").expect_err("the backup is incomplete");
    assert!(error.contains("credentials.toml"), "{error}");
    Ok(())
}

#[test]
fn add_node_does_not_guess_between_members_that_differ() -> Result {
    let cluster = Cluster::init_files(&[])?;
    let from = |slot| {
        let dir = cluster.node_dir(slot);
        format!("--slot=1 --from={}/ticketing.toml", dir.display())
    };
    let refuses = |flags: &str, message: &str| {
        let error = add_node(&cluster, flags).expect_err(message);
        assert!(error.contains(message), "{error}");
    };
    write_secret(
        cluster.node_dir(2).join("client.token"),
        "a-token-of-slot-2",
    );
    refuses("--slot=1", "client.token differs between");
    extend_config(&cluster.node_dir(2), "[limits]\nwaiters_per_key = 7\n")?;
    refuses("--slot=1", "limits.waiters_per_key differs between");
    let path = add_node(&cluster, &from(2))?;
    assert_eq!(
        read(path.with_file_name("client.token")),
        "a-token-of-slot-2"
    );
    fs::write(cluster.node_dir(0).join("data/retired"), "").expect("write file");
    refuses(&from(0), "retired");
    refuses("--slot=3", "move to a new cluster");
    let dir = cluster.root().display().to_string();
    let remote = ["--slot=1", "--host=10.0.0.4", "--dir", &dir];
    let output = run(&[&["cluster", "add-node"], &remote[..]].concat());
    assert!(
        format!("{output:?}").contains("allow_cleartext"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn add_node_has_no_warning_if_the_nodes_run_from_copies() -> Result {
    let cluster = Cluster::create_with(&["--hosts=127.0.0.1,127.0.0.2,127.0.0.3", "--tls"])?;
    let dir = format!("--dir={}", cluster.root().display());
    let output = run(&["cluster", "add-node", "--slot=2", &dir]);
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn deleting_any_client_token_file_revokes_it_and_admits_no_one() {
    const PLAIN: &str = "the-plain-client-token";
    let server = Server::start(Options::in_memory());
    let dir = server.data_dir().with_file_name("");
    write_secret(dir.join("plain.token"), PLAIN);
    edit_config(
        &dir,
        &[("mode =", "client_token_file = 'plain.token'\nmode =")],
    )
    .unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| server.add_credential(name, "--prefix=k"));
    let credential = |args: &[&str]| {
        let config = dir.join("ticketing.toml");
        stdout_of(
            ticketing()
                .arg("credential")
                .args(args)
                .arg("--config")
                .arg(config),
        )
    };
    let error = credential(&["add", "d", "--prefix="]).unwrap_err();
    assert!(error.contains("would allow every key"), "{error}");
    for (token, file) in [
        (&*a, "credential-a.token"),
        (PLAIN, "plain.token"),
        (&b, ""),
        (&c, "credentials.toml"),
    ] {
        let mut client = RawClient::connect_with(server.address, token.as_bytes());
        if file.is_empty() {
            credential(&["remove", "b"]).unwrap();
            assert!(
                credential(&["remove", "b"])
                    .unwrap_err()
                    .contains("no node")
            );
        } else {
            fs::remove_file(dir.join(file)).unwrap();
        }
        server.reload();
        client.assert_closed(file);
        for token in ["", token] {
            assert!(RawClient::try_connect(server.address, token.as_bytes()).is_err());
        }
    }
    assert!(server.stderr().contains("plain.token does not exist"));
}

#[test]
fn a_single_node_moves_to_a_cluster_with_its_credentials_and_rising_tokens() -> Result {
    let mut old = Server::start(Options::in_memory());
    let [shop, _] = ["shop", "revoked"].map(|name| old.add_credential(name, "--prefix=a/"));
    let dir = old.data_dir().with_file_name("");
    fs::remove_file(dir.join("credential-revoked.token")).expect("delete");
    let last = RawClient::connect_with(old.address, shop.as_bytes()).hold("a/seat", 1);
    old.kill();
    let credentials = dir.join("credentials.toml");

    let mut new = Cluster::create()?;
    in_dir(
        &new,
        &format!("credential import {}", credentials.display()),
    )?;
    assert!(!new.root().join("client-revoked").exists());
    new.start_all()?;
    let address = new.client_address(new.leader()?);
    let connect =
        |token: &str| RawClient::try_connect_to(address, token.as_bytes(), &new.fingerprint());
    assert!(connect(&shop).is_err());
    let token = read(new.root().join("client-shop/client.token"));
    let mut client = connect(token.trim_end()).expect("connect");
    assert!(client.hold("a/seat", 1) > last);
    assert!(matches!(client.acquire("b", 0, 1), Reply::Error { .. }));
    Ok(())
}

#[track_caller]
fn assert_refused(cluster: &Cluster, args: &str, message: &str) {
    let files = || {
        stdout_of(
            std::process::Command::new("ls")
                .arg("-Ri")
                .arg(cluster.root()),
        )
    };
    let before = files();
    let error = in_dir(cluster, args).expect_err(args);
    assert!(error.contains(message), "{args}: {error}");
    assert_eq!(files(), before);
}

#[test]
fn commands_refuse_the_files_of_another_cluster() -> Result {
    const ADD_NODE: &str = "cluster add-node --slot=1";
    let init = || Cluster::init_files(&["--tls"]);
    let (cluster, other) = (init()?, init()?);
    let from = format!(
        "{ADD_NODE} --from={}/ticketing.toml",
        other.node_dir(2).display()
    );
    assert_refused(&cluster, &from, "belongs to another cluster");
    fs::remove_dir_all(other.node_dir(2).join("data")).expect("delete");
    assert_refused(&cluster, &from, "belongs to another cluster");
    edit_config(&other.node_dir(2), &[("# Node", "#")])?;
    assert_refused(&cluster, &from, "cannot tell which cluster");

    let commands = [
        ADD_NODE,
        "cluster renew-certs",
        "cluster renew-certs --new-ca",
        "credential add a --prefix=a",
        "cluster fingerprint",
    ];
    for (names, commands) in [
        (&["slot-0"][..], &commands[..]),
        (&["client"], &commands),
        (&["cluster.json"], &commands),
        (&["ca.pem", "ca.key"], &commands[..3]),
    ] {
        let swap = |name: &&str| {
            let [a, b] = [&cluster, &other].map(|it| it.root().join(name));
            renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE).expect("swap");
        };
        names.iter().for_each(swap);
        commands
            .iter()
            .for_each(|it| assert_refused(&cluster, it, "another cluster"));
        names.iter().for_each(swap);
    }
    commands
        .iter()
        .try_for_each(|it| in_dir(&cluster, it).map(drop))
}

#[test]
fn commands_refuse_files_that_are_not_what_they_need() -> Result {
    let (cluster, old) = (Cluster::init_files(&["--tls"])?, Cluster::init_files(&[])?);
    let credentials = old.node_dir(0).join("credentials.toml");
    let import = format!("credential import {}", credentials.display());
    fs::write(credentials, "").expect("write file");
    assert_refused(&cluster, &import, "no credential to import");
    for (cluster, name) in [(&old, "a"), (&old, "b"), (&cluster, "b")] {
        add_credential(cluster, name)?;
    }
    assert_refused(&cluster, &import, "already has a credential");

    let file = |name| cluster.root().join(name);
    let with_key = read(file("ca.pem")) + &read(file("ca.key"));
    for (text, message) in [(&*with_key, "private key"), ("a token", "no certificate")] {
        fs::write(file("client/ca.pem"), text).expect("write file");
        assert_refused(&cluster, "credential add c --prefix=c", message);
    }
    add_node(&cluster, "--slot=1")?;
    let damaged = read(file("cluster.json")).replace(r#""slot": 1"#, r#""slot": 4"#);
    fs::write(file("cluster.json"), damaged).expect("write file");
    assert_refused(&cluster, "cluster add-node --slot=0", "invalid slot");
    Ok(())
}

#[test]
fn an_abandoned_node_is_no_member() -> Result {
    let mut cluster = Cluster::create()?;
    let abandoned = add_node(&cluster, "--slot=0 --host=127.0.0.9")?;
    for slot in 0..3 {
        write_secret(
            cluster.node_dir(slot).join("client.token"),
            "the-rotated-token",
        );
    }
    let is_ignored = |cluster: &Cluster| -> Result {
        let config = add_node(cluster, "--slot=1")?;
        assert!(!read(&config).contains("127.0.0.9"));
        assert_eq!(
            read(config.with_file_name("client.token")),
            "the-rotated-token"
        );
        Ok(())
    };
    let from = format!("--slot=1 --from={}", abandoned.display());
    // No node has run here, as on an operator's machine.
    is_ignored(&cluster)?;
    cluster.start_all()?;
    is_ignored(&cluster)?;
    assert!(add_node(&cluster, &from).is_err_and(|it| it.contains("never joined")));
    (0..3).try_for_each(|slot| cluster.kill(slot))?;
    is_ignored(&cluster)?;
    assert!(add_node(&cluster, &from).is_err_and(|it| it.contains("never joined")));
    fs::remove_dir_all(abandoned.with_file_name("")).expect("delete");
    is_ignored(&cluster)
}
