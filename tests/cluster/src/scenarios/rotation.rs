//! Rotates tokens and TLS certificates under load, with no disconnect, election or lost request.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustix::process::Signal;
use ticketing_harness::TIMEOUT;
use ticketing_harness::cluster::{edit_config, extend_config};
use ticketing_loadgen::engine::Outcome;

use crate::load::{Load, Workload};
use crate::nodes::{Cluster, host};

/// Signs the nodes' certificates.
type Authority = CertifiedIssuer<'static, KeyPair>;

/// Time allowed for a config reload.
const RELOAD_DELAY: Duration = Duration::from_millis(300);

pub fn run(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    let authority = authority()?;
    let roots = cluster.root().join("authority.pem");
    write(&roots, authority.pem().as_bytes())?;
    for slot in 0..3 {
        certify(&cluster, &authority, slot)?;
        let dir = cluster.node_dir(slot);
        let tls = "\n[tls]\ncertificate_file = \"node.pem\"\nkey_file = \"node.key\"\n\
                   \n[peers.tls]\ncertificate_file = \"node.pem\"\nkey_file = \"node.key\"\n\
                   authority_file = \"../authority.pem\"\nmutual = true\n";
        extend_config(&dir, tls)?;
    }
    cluster.start_all()?;
    let (old, new) = (cluster.token("client"), "a-new-client-token-for-the-test");
    let with_token = |name: &str, token: &str| -> Result<Workload, String> {
        let (mut workload, file) = (cluster.workload(), cluster.root().join(name));
        write_secret(&file, token.as_bytes())?;
        (workload.target.token_file, workload.target.tls_ca) = (Some(file), Some(roots.clone()));
        Ok(workload)
    };
    let (workload, renewed) = (with_token("old", &old)?, with_token("new", new)?);
    let load = Load::start(&workload)?;
    load.wait_for_grant(TIMEOUT)?;
    let before = stability(&cluster)?;

    // A reload with an invalid token must keep the current config.
    for slot in 0..3 {
        write_secret(&cluster.node_dir(slot).join("client.token"), b"short\n")?;
    }
    reload(&cluster, &load)?;
    drop(Load::start(&workload)?);

    // Accept both tokens at first, then only the new one.
    for slot in 0..3 {
        let dir = cluster.node_dir(slot);
        write_secret(&dir.join("client.token"), new.as_bytes())?;
        write_secret(&dir.join("client-previous.token"), old.as_bytes())?;
        write_secret(
            &dir.join("peer-previous.token"),
            &read(&dir.join("peer.token"))?,
        )?;
        write_secret(&dir.join("peer.token"), b"a-new-peer-token-for-the-test")?;
        certify(&cluster, &authority, slot)?;
        edit_config(
            &dir,
            &[(
                "client_token_file = \"client.token\"",
                "client_token_file = \"client.token\"\nprevious_client_token_file = \"client-previous.token\"",
            )],
        )?;
        edit_config(
            &dir,
            &[(
                "token_file = \"peer.token\"",
                "token_file = \"peer.token\"\nprevious_token_file = \"peer-previous.token\"",
            )],
        )?;
        reload(&cluster, &load)?;
    }
    drop(Load::start(&workload)?);
    let new_load = Load::start(&renewed)?;
    new_load.wait_for_grant(TIMEOUT)?;
    // Removing the old token closes its connections, so its clients must have moved by then.
    let mut lost = load.failed(Outcome::Failed) + load.failed(Outcome::Unknown);
    drop(load);
    let load = new_load;
    for slot in 0..3 {
        let dir = cluster.node_dir(slot);
        edit_config(
            &dir,
            &[(
                "\nprevious_client_token_file = \"client-previous.token\"",
                "",
            )],
        )?;
        edit_config(
            &dir,
            &[("\nprevious_token_file = \"peer-previous.token\"", "")],
        )?;
        reload(&cluster, &load)?;
    }
    if Load::start(&workload).is_ok() {
        return Err("the old client token is still accepted".to_owned());
    }
    drop(Load::start(&renewed)?);

    // Rotating the token must not drop existing connections or cause a leader change.
    load.wait_for_grant(TIMEOUT)?;
    let after = stability(&cluster)?;
    if after != before {
        return Err(format!(
            "expected no elections or peer disconnects, but the counts went from {before:?} to \
             {after:?}"
        ));
    }
    lost += load.failed(Outcome::Failed) + load.failed(Outcome::Unknown);
    if lost > 0 {
        return Err(format!("requests were lost: {}", load.summary()));
    }
    // A restarted node must be able to rejoin with the new credentials.
    let follower = (cluster.leader()? + 1) % 3;
    cluster.signal(follower, Signal::TERM)?;
    cluster.wait_exit(follower)?;
    cluster.spawn(follower)?;
    cluster.wait_listening(follower)?;
    load.wait_for_grant(TIMEOUT)?;
    println!("rotation: {}", load.summary());
    Ok(())
}

/// Each node's term and number of peer disconnects.
fn stability(cluster: &Cluster) -> Result<Vec<(u64, usize)>, String> {
    let node = |slot: usize| {
        let term = cluster
            .status_field(slot, "term")
            .ok_or("a node did not report its term")?;
        Ok((term, cluster.log(slot).matches("peer disconnected").count()))
    };
    (0..cluster.slots()).map(node).collect()
}

fn reload(cluster: &Cluster, load: &Load) -> Result<(), String> {
    for slot in 0..cluster.slots() {
        cluster.signal(slot, Signal::HUP)?;
    }
    std::thread::sleep(RELOAD_DELAY);
    load.wait_for_grant(TIMEOUT).map(drop)
}

fn authority() -> Result<Authority, String> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().map_err(|error| error.to_string())?;
    CertifiedIssuer::self_signed(params, key).map_err(|error| error.to_string())
}

/// Issues a new certificate and key for a node.
fn certify(cluster: &Cluster, authority: &Authority, slot: usize) -> Result<(), String> {
    let params = CertificateParams::new(vec![host(slot)]).map_err(|error| error.to_string())?;
    let key = KeyPair::generate().map_err(|error| error.to_string())?;
    let certificate = params
        .signed_by(&key, authority)
        .map_err(|error| error.to_string())?;
    let dir = cluster.node_dir(slot);
    write(&dir.join("node.pem"), certificate.pem().as_bytes())?;
    write_secret(&dir.join("node.key"), key.serialize_pem().as_bytes())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), String> {
    fs::write(path, bytes).map_err(|error| format!("{}: {error}", path.display()))
}

fn write_secret(path: &Path, bytes: &[u8]) -> Result<(), String> {
    write(path, bytes)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
        .map_err(|error| format!("{}: {error}", path.display()))
}
