//! Creating, checking, reloading and renewing certificates.

use std::fs;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ticketing_harness::admin::metric;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::process::run;
use ticketing_harness::{Certificate, Cluster, Result, Signal};

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.root().join(name).display().to_string()
}

/// The days, rounded, until a certificate that the node in `slot` uses expires.
fn days_left(cluster: &Cluster, slot: usize, certificate: &str) -> i64 {
    let name = format!("certificate_expiry_time_seconds{{certificate=\"{certificate}\"}}");
    let expires_s = metric(cluster.admin(slot), &name).cast_signed();
    let now = std::time::UNIX_EPOCH
        .elapsed()
        .expect("the clock is after 1970");
    (expires_s - now.as_secs().cast_signed() + 43_200) / 86_400
}

/// Reloads a node's config, and returns whether that succeeded.
pub(super) fn reload(cluster: &Cluster, slot: usize) -> Result<bool> {
    let results =
        || ["reloaded tokens", "reload failed"].map(|it| cluster.log(slot).matches(it).count());
    let before = results();
    cluster.signal(slot, Signal::HUP)?;
    cluster.wait_until("the reload has ended", || results() != before)?;
    Ok(metric(cluster.admin(slot), "config_reload_failed") == 0)
}

#[test]
fn warns_of_expiry_and_never_loads_an_invalid_certificate() -> Result {
    let during = |valid_s| Certificate::valid_during("127.0.0.1", valid_s);
    let (client, peer) = (during(-60..86_400), during(-60..86_400));
    let mut cluster = Cluster::create()?;
    extend_config(
        &cluster.node_dir(0),
        &(client.client_section() + &peer.peer_section(true)),
    )?;
    cluster.start_node(0)?;
    let config = path(&cluster, "slot-0/ticketing.toml");
    let check = |args: &[&str], code, message: &str| {
        let output = run(&[args, &[config.as_str()]].concat());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(format!("{output:?}").contains(message), "{output:?}");
    };
    check(&["check-config"], 0, "expires at");
    // `status` fails, because one node cannot elect a leader.
    check(&["status", "--config"], 1, "expires at");
    cluster.wait_until("the node warns", || cluster.log(0).contains("expires at"))?;

    for (files, bad, message) in [
        (&client, during(-120..-60), "expired at"),
        (&client, during(3_600..7_200), "is not valid until"),
        (&peer, during(-120..-60), "expired at"),
        (&peer, Certificate::new("other.test"), "not valid for name"),
    ] {
        files.replace_with(&bad);
        check(&["check-config"], 2, message);
        check(&["serve", "--config"], 2, message);
        assert!(!reload(&cluster, 0)?, "{message}");
        check(&["status", "--config"], 1, message);
        assert_eq!(
            ["client", "peer"].map(|it| days_left(&cluster, 0, it)),
            [1, 1]
        );
        files.replace_with(&during(-60..86_400));
    }
    client.replace_with(&Certificate::loopback());
    peer.replace_with(&Certificate::loopback());
    assert!(reload(&cluster, 0)?);
    assert_eq!(
        ["client", "peer"].map(|it| days_left(&cluster, 0, it)),
        [365, 365]
    );
    assert_eq!(run(&["check-config", "--file-only", &config]).stderr, b"");
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn loads_renewed_certificates_without_a_signal() -> Result {
    let lasting = |names, days: i64| Certificate::valid_during(names, -60..days * 86_400);
    let mut cluster = Cluster::create()?;
    let (dir, first) = (cluster.node_dir(0), lasting("127.0.0.1", 40));
    // Kubernetes swaps a link to the directory that holds the files.
    let mount = |certificate: &Certificate| {
        let target = certificate.file.parent().expect("a directory");
        std::os::unix::fs::symlink(target, dir.join("next")).expect("link");
        fs::rename(dir.join("next"), dir.join("live")).expect("swap");
    };
    mount(&first);
    cluster.check_files_often();
    let files = "certificate_file = 'live/node.pem'\nkey_file = 'live/node.key'";
    extend_config(
        &dir,
        &format!("[tls]\n{files}\n[peers.tls]\n{files}\nauthority_file = 'live/node.pem'\n"),
    )?;
    cluster.start_node(0)?;
    let left = || ["client", "peer", "peer_ca"].map(|it| days_left(&cluster, 0, it));
    let wait_logged = |text| cluster.wait_until(text, || cluster.log(0).contains(text));
    // A setting for the next version must not hold up a renewal.
    extend_config(&dir, "[next_version]\n")?;

    let second = lasting("127.0.0.1", 50);
    fs::copy(&second.file, &first.file).expect("copy certificate");
    wait_logged("keeping the loaded peer certificate")?;
    assert_eq!(left(), [40; 3], "the key has not been written yet");
    fs::copy(&second.key_file, &first.key_file).expect("copy key");
    cluster.wait_until("the files are loaded", || left() == [50; 3])?;

    let third = lasting("other.test", 60);
    mount(&third);
    wait_logged("peers dial this node as")?;
    assert_eq!(left(), [50; 3], "clients would reject it too");
    let fourth = lasting("127.0.0.1", 70);
    mount(&fourth);
    cluster.wait_until("the files are loaded", || left() == [70; 3])?;
    assert_eq!(cluster.log(0).matches("loaded a renewed client").count(), 2);
    Ok(())
}

#[test]
fn rejects_an_expired_or_unrelated_ca() -> Result {
    let (cluster, own) = (Cluster::create_with(&["--tls"])?, Certificate::loopback());
    let check = |ca: &Certificate, message| {
        fs::copy(&ca.file, path(&cluster, "slot-0/ca.pem")).expect("copy CA");
        let result = cluster.command(&["check-config", &path(&cluster, "slot-0/ticketing.toml")]);
        assert!(
            result
                .as_ref()
                .is_err_and(|it| it.contains::<&str>(message)),
            "{result:?}"
        );
    };
    check(&own, "lacks the CA");
    fs::copy(&own.file, path(&cluster, "slot-0/node.pem")).expect("copy certificate");
    fs::copy(&own.key_file, path(&cluster, "slot-0/node.key")).expect("copy key");
    // These CAs have the right name, but another key.
    check(&Certificate::loopback(), "peers would reject");
    check(&Certificate::valid_during("ca", -120..-60), "expired at");
    Ok(())
}

#[test]
fn generated_cluster_serves_through_renewal_and_ca_rotation() -> Result {
    let mut cluster = Cluster::create_with(&["--tls"])?;
    cluster.start_all()?;
    let (dir, client) = (path(&cluster, ""), path(&cluster, "client/client.toml"));
    let lock = ["lock", "k", "--config", &client, "--", "true"];
    let renew = |flags: &[&str]| {
        cluster.command(&[&["cluster", "renew-certs", "--dir", &dir], flags].concat())
    };
    cluster.command(&lock)?;
    for (flag, days) in [("--days=90", 90), ("--new-ca", 90), ("--days=400", 400)] {
        renew(&[flag])?;
        for slot in 0..3 {
            assert!(reload(&cluster, slot)?, "{flag}");
            let left = ["client", "peer", "peer_ca"].map(|it| days_left(&cluster, slot, it));
            assert_eq!(left, [days, days, 3_650]);
        }
        cluster.command(&lock)?;
    }
    renew(&["--node=slot-1", "--hosts=a.test,::1,127.0.0.1"])?;
    assert!(renew(&[])?.contains("slot-1/node.pem for a.test,::1,127.0.0.1,"));
    Ok(())
}

#[test]
fn generated_certificates_have_the_extensions_that_strict_verifiers_need() -> Result {
    let cluster = Cluster::create_with(&["--tls"])?;
    for name in ["ca.pem", "slot-0/node.pem"] {
        let der = CertificateDer::from_pem_file(path(&cluster, name)).expect("valid PEM");
        // The OID 2.5.29.N is followed by a boolean (tag 1) if critical, or else by the value (tag 4).
        for (extension, number, tag) in [
            ("critical basic constraints", 19, 1),
            ("critical key usage", 15, 1),
            ("authority key identifier", 35, 4),
            ("subject key identifier", 14, 4),
        ] {
            assert!(
                der.windows(6).any(|it| it == [6, 3, 0x55, 29, number, tag]),
                "{name} lacks {extension}"
            );
        }
    }
    Ok(())
}
