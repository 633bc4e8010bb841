//! What the holder of one named credential can do to the others.

use std::fs;

use ticketing_client::{AcquireOptions, Client, InvalidArgument};
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Cluster, Options, RawClient, Server, TIMEOUT};
use ticketing_protocol::extension::{
    ClientId, Dismissal, ExtAcquire, ExtReply, ExtRequest, MaxHolders, Reason, Sequence, Target,
};
use ticketing_protocol::{ErrorCode, Reply};

/// A server with the tokens of `shop`, which has low limits, and of `bank`. Both may use `x/`.
fn start() -> (Server, [String; 2]) {
    let server = Server::start(Options::in_memory().limits("client_silence_ms = 60000"));
    let tokens = [
        server.add_credential(
            "shop",
            "--prefix=a/ --prefix=x/ --connections=2 --acquires=2",
        ),
        server.add_credential("bank", "--prefix=b/ --prefix=x/"),
    ];
    (server, tokens)
}

fn connect(server: &Server, token: &str) -> RawClient {
    RawClient::connect_with(server.address, token.as_bytes())
}

fn extended(server: &Server, token: &str, id: ClientId) -> RawClient {
    let mut client = connect(server, token);
    client.hello(id, "web");
    client
}

fn attempt(id: u64, attempt: u32) -> ExtAcquire<'static> {
    ExtAcquire {
        request_id: id,
        acquire_id: id,
        name: None,
        attempt,
        sequence: None,
        wait_ms: 255_000,
        lease_s: 250,
        target: Target::Key(b"x/1"),
        sharing: Default::default(),
    }
}

fn send(client: &mut RawClient, acquire: ExtAcquire<'_>) -> ExtReply {
    client.send_ext([ExtRequest::Acquire(acquire)]);
    client.ext_reply()
}

fn locks(server: &Server, flags: &[&str]) -> String {
    stdout_of(
        ticketing()
            .args(["locks", "--admin", &server.admin.to_string()])
            .args(flags),
    )
    .unwrap()
}

#[test]
fn keys_outside_the_prefixes_get_an_error_that_the_client_knows() {
    let (server, [shop, bank]) = start();
    let mut victim = connect(&server, &bank);
    let token = victim.hold("b/1", 250);
    for (version, code) in (0..).zip([
        ErrorCode::BadKey,
        ErrorCode::BadKey,
        ErrorCode::PermissionDenied,
    ]) {
        server.wait_metric("connections", 1);
        let mut client = connect(&server, &shop);
        if version > 0 {
            client.send_ext([ExtRequest::Hello {
                version,
                client_id: ClientId([1; 16]),
                name: "",
            }]);
            assert!(
                matches!(client.ext_reply(), ExtReply::Hello { version: it, .. } if it == version)
            );
            let (request_id, key) = (9, b"b/1");
            client.send_ext([ExtRequest::Cancel {
                request_id,
                acquire_id: 1,
                key,
                named: None,
            }]);
            assert_eq!(client.reply(), Reply::Error { request_id, code });
        }
        let set = ["a/1", "b/1", "x/1"];
        let replies = [
            client.acquire("a", 0, 9),
            client.release("b/1", token),
            client.acquire_set(&set, 9, 9),
            client.release_set(&set, token),
        ];
        assert_eq!(
            replies,
            [1, 2, 3, 4].map(|request_id| Reply::Error { request_id, code })
        );
    }
    assert_eq!(server.metric(r#"credential_denied{credential="shop"}"#), 14);
    victim.release_held("b/1", token);
    server.wait_metric("locks_held", 0);
}

#[test]
fn owners_cannot_be_forged_across_credentials() {
    let (server, [shop, bank]) = start();
    let mut victim = extended(&server, &bank, ClientId([1; 16]));
    let ExtReply::Acquired { token, .. } = send(&mut victim, attempt(1, 1)) else {
        panic!("not granted")
    };
    let listing: serde_json::Value = serde_json::from_str(&locks(&server, &["--json"])).unwrap();
    let listed = hex::FromHex::from_hex(listing[0]["holder"]["id"].as_str().unwrap()).unwrap();
    for id in [[1; 16], listed] {
        let mut thief = extended(&server, &shop, ClientId(id));
        thief.send_ext([ExtRequest::Cancel {
            request_id: 9,
            acquire_id: 1,
            key: b"x/1",
            named: None,
        }]);
        thief.ext_reply();
        assert!(matches!(
            send(&mut thief, attempt(1, 2)),
            ExtReply::Queued { .. }
        ));
    }
    assert!(locks(&server, &[]).contains("[bank] web at 127."));
    victim.release_held("x/1", token);
    let sequence = Some(Sequence {
        term: 0,
        arrival: 1,
    });
    victim.send_ext([ExtRequest::Acquire(ExtAcquire {
        sequence,
        ..attempt(2, 1)
    })]);
    victim.assert_closed("a first attempt cannot have a sequence number");
}

#[test]
fn modes_and_dismissals_obey_prefixes_and_limits() {
    let (server, [shop, bank]) = start();
    let shared = |id, key| {
        let mut acquire = ExtAcquire {
            target: Target::Key(key),
            ..attempt(id, 1)
        };
        (acquire.sharing.modes.0[0], acquire.sharing.dismissible) = (MaxHolders::SHARED, true);
        acquire
    };
    let dismiss = |key, token| ExtRequest::Dismiss {
        request_id: 9,
        token,
        target: Target::Key(key),
        dismissal: Dismissal {
            keys: 1,
            reason: Reason::new("gone"),
            duration_ms: 0,
        },
    };
    let [mut shop, mut bank] =
        [shop, bank].map(|token| extended(&server, &token, ClientId([1; 16])));
    let [private, common] = ["b/1", "x/1"].map(|key| bank.hold(key, 250));
    send(&mut bank, shared(7, b"b/1"));
    let denied = Reply::Error {
        request_id: 9,
        code: ErrorCode::PermissionDenied,
    };
    shop.send_ext([dismiss(b"b/1", private)]);
    assert_eq!(shop.reply(), denied);
    assert_eq!(send(&mut shop, shared(9, b"b/1")), denied.into());
    assert_eq!(server.metric("waiting"), 1);

    let [.., third] = [1, 2, 3].map(|id| send(&mut shop, shared(id, b"x/1")));
    assert_eq!(third, Reply::Busy { request_id: 3 }.into());
    bank.send_ext([dismiss(b"x/1", common)]);
    for _ in 0..2 {
        assert!(matches!(shop.ext_reply(), ExtReply::Dismissed { .. }));
    }
    assert!(matches!(
        send(&mut shop, shared(4, b"x/1")),
        ExtReply::Acquired { .. }
    ));
}

#[test]
fn limits_span_connections_and_reloads_but_spare_real_resumes() {
    let (server, [shop, bank]) = start();
    let mut other = connect(&server, &bank);
    other.hold("x/1", 250);
    let [mut first, mut second] = [(); 2].map(|()| extended(&server, &shop, ClientId([1; 16])));
    for id in [1, 2] {
        assert!(matches!(
            send(&mut first, attempt(id, 1)),
            ExtReply::Queued { .. }
        ));
    }
    server.reload();
    let third = RawClient::try_connect(server.address, shop.as_bytes()).unwrap_err();
    assert!(ticketing_harness::raw::is_closed(&third), "{third}");
    for number in [1, 2] {
        assert_eq!(
            send(&mut second, attempt(3, number)),
            Reply::Busy { request_id: 3 }.into()
        );
    }
    assert!(matches!(
        send(&mut second, attempt(1, 2)),
        ExtReply::Queued { .. }
    ));
    other.acquire_set(&["b/1", "b/2", "b/3", "b/4"], 0, 250);
    assert!(locks(&server, &["--key=b/1"]).contains("[bank]"));
    other.send_acquire("x/1", 250, 250);
    server.wait_metric("waiting", 3);
    let listing = locks(&server, &["--key=x/1"]);
    assert_eq!(
        ["[bank]", "[shop]"].map(|it| listing.matches(it).count()),
        [2, 2],
        "{listing}"
    );
    drop((first, second));
    server.wait_metric(r#"credential_outstanding_acquires{credential="shop"}"#, 0);
    server.wait_metric(r#"credential_connections{credential="shop"}"#, 0);
}

#[test]
fn held_locks_are_limited_per_credential_across_shards_and_restarts() {
    const GAUGE: &str = r#"credential_locks_held{credential="shop"}"#;
    let mut server = Server::start(Options::shards(4));
    let [shop, bank] = [("shop", "--prefix=x/ --locks=10"), ("bank", "--prefix=x/")]
        .map(|(name, flags)| server.add_credential(name, flags));
    let is_busy = |reply: Reply| matches!(reply, Reply::Busy { .. });
    let (mut client, mut other) = (connect(&server, &shop), connect(&server, &bank));
    let Reply::SetAcquired { token, .. } = client.acquire_set(&["x/a", "x/b", "x/c"], 9, 250)
    else {
        panic!("the key set was not granted");
    };
    client.send_acquires(&Vec::from_iter((0..100).map(|n| format!("x/{n}"))), 9, 250);
    assert_eq!((0..100).filter(|_| is_busy(client.reply())).count(), 93);
    assert_eq!(
        server.metric(r#"credential_limited{credential="shop"}"#),
        93
    );
    // A waiter is refused when its turn comes.
    let theirs = other.hold("x/bank", 250);
    client.send_acquire("x/bank", 250, 250);
    server.wait_metric("waiting", 1);
    other.release_held("x/bank", theirs);
    assert!(is_busy(client.reply()));

    server.reload();
    server.kill();
    server.options = Options::shards(4).settings("credentials_file = 'credentials.toml'");
    server.restart();
    assert_eq!(server.metric(GAUGE), 10);
    let mut client = connect(&server, &shop);
    assert!(is_busy(client.acquire_set(&["x/d", "x/e"], 9, 250)));
    client.release_set(&["x/a", "x/b", "x/c"], token);
    assert_eq!(server.metric(GAUGE), 7);
    client.hold("x/a", 250);
}

#[test]
fn default_limits_keep_a_credential_from_filling_a_shard() {
    let server = Server::start(
        Options::shards(4)
            .durability("memory")
            .limits("locks_per_shard = 40\nwaiters_per_shard = 40"),
    );
    let [evil, shop] = ["evil", "shop"].map(|name| server.add_credential(name, "--prefix=x"));
    let (mut evil, mut shop) = (
        extended(&server, &evil, ClientId([1; 16])),
        connect(&server, &shop),
    );
    let long = Vec::from_iter((0..16).map(|it| format!("x{it:0127}")));
    for id in 1..100 {
        let mut shared = ExtAcquire {
            target: Target::Key(long[0].as_bytes()),
            lease_s: 250,
            ..attempt(id, 1)
        };
        shared.sharing.modes.0[0] = ticketing_protocol::extension::MaxHolders::SHARED;
        evil.send_ext([ExtRequest::Acquire(shared)]);
        evil.ext_reply();
    }
    let long = Vec::from_iter(long.iter().map(String::as_str));
    let sets = (100..200).flat_map(|id| ticketing_harness::raw::acquire_set(id, &long, 255, 250));
    evil.send_bytes(&Vec::from_iter(sets));
    evil.ext_reply();
    for n in 0..50 {
        let keys = [format!("x{n}/a"), format!("x{n}/b")];
        let keys = [&*keys[0], &*keys[1]];
        let Reply::SetAcquired { token, .. } = shop.acquire_set(&keys, 9, 250) else {
            panic!("{keys:?} was refused");
        };
        shop.release_set(&keys, token);
    }
}

#[test]
fn force_release_frees_a_credential_or_a_prefix_after_a_failover() {
    let mut cluster = Cluster::create().unwrap();
    let dir = format!("--dir={}", cluster.root().display());
    for name in ["shop", "bank"] {
        cluster
            .command(&["credential", "add", name, "--prefix=x/", &dir])
            .unwrap();
    }
    cluster.start_all().unwrap();
    let connect = |cluster: &Cluster, name| {
        let token =
            fs::read_to_string(cluster.node_dir(0).join(format!("credential-{name}.token")));
        let address = cluster.client_address(cluster.leader().unwrap());
        RawClient::try_connect_to(
            address,
            token.unwrap().trim().as_bytes(),
            &cluster.fingerprint(),
        )
        .unwrap()
    };
    let (mut shop, mut bank) = (connect(&cluster, "shop"), connect(&cluster, "bank"));
    shop.hold_all(&Vec::from_iter((0..20_000).map(|n| format!("x/{n}"))), 250);
    shop.acquire_set(&["x/a", "x/b"], 9, 250);
    bank.acquire_set(&["x/c", "x/sale/1"], 9, 250);
    bank.hold("x/sale/2", 250);
    let kept = bank.hold("x/kept", 250);
    cluster.kill(cluster.leader().unwrap()).unwrap();

    let mut bank = connect(&cluster, "bank");
    bank.send_acquire("x/b", 250, 250);
    let release = |flags: &[&str]| {
        stdout_of(
            cluster
                .admin_command(&[
                    "force-release",
                    "--reason=leaked",
                    "--admin",
                    &cluster.admins(),
                ])
                .args(flags),
        )
    };
    for flags in [
        &[][..],
        &["--prefix="],
        &["--credential="],
        &["x/1", "--token=1", "--prefix=x"],
    ] {
        assert!(release(flags).is_err(), "{flags:?}");
    }
    let released = |flags: &[&str]| release(flags).unwrap();
    assert!(released(&["--credential=shop", "--prefix=x/sale/"]).starts_with("no held lock"));
    assert_eq!(
        released(&["--credential=shop"]).trim(),
        "released 20001 locks"
    );
    assert!(matches!(bank.reply(), Reply::Acquired { .. }));
    assert_eq!(released(&["--prefix=x/sale/"]).trim(), "released 2 locks");
    bank.hold("x/c", 250);
    bank.release_held("x/kept", kept);
}

#[test]
fn reload_closes_exactly_the_connections_that_lost_rights() {
    let server = Server::start(Options::in_memory());
    let mut anonymous = RawClient::connect(server.address);
    let [old, new] = ["old", "new"].map(|name| server.add_credential(name, "--prefix=never"));
    anonymous.assert_closed("a token is now required");
    let reload = |text: &str| {
        fs::write(server.data_dir().with_file_name("credentials.toml"), text).unwrap();
        server.reload();
    };
    let table = |name, prefix| {
        format!("[{name}]\ntoken_file = 'credential-new.token'\nprefixes = ['{prefix}']\n")
    };
    let [mut rotated, mut removed] = [&old, &new].map(|token| connect(&server, token));
    reload(&(table("old", "n") + &table("new", "n")));
    assert!(server.stderr().contains("shares a token"));
    removed.assert_usable();
    reload(&(table("old", "n") + "previous_token_file = 'credential-old.token'"));
    removed.assert_closed("its credential was removed");
    rotated.hold("newly-allowed", 1);
    let mut current = connect(&server, &new);
    reload(&table("old", "n"));
    rotated.assert_closed("its token was removed");
    current.assert_usable();
    reload(&table("old", "narrow"));
    current.assert_closed("it lost keys");
    reload("");
    for token in ["", &old, &new] {
        assert!(RawClient::try_connect(server.address, token.as_bytes()).is_err());
    }
    ticketing_harness::wait_until("the failure is logged", || {
        server.stderr().contains("fingerprint address=127.0.0.1:")
    });
}

#[tokio::test]
async fn one_command_equips_every_node_and_a_movable_client_directory() {
    let mut cluster = Cluster::create_with(&["--tls"]).unwrap();
    let dir = format!("--dir={}", cluster.root().display());
    let add = ["credential", "add", "shop", "--prefix=a/", &dir];
    cluster.command(&add).unwrap();
    assert!(cluster.command(&add).unwrap_err().contains("already has"));
    let moved = cluster.root().with_file_name("moved");
    fs::rename(cluster.root().join("client-shop"), &moved).unwrap();
    cluster.start_all().unwrap();
    let client = Client::from_config_file(moved.join("client.toml")).unwrap();
    let options = AcquireOptions::lease(TIMEOUT).wait(TIMEOUT);
    client
        .acquire("a/1", options)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    assert_eq!(
        client.acquire("b/1", options).await.unwrap_err(),
        InvalidArgument::PermissionDenied.into()
    );
}
