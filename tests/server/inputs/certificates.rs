use std::time::{Duration, SystemTime};

use base64::Engine as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use ticketing_harness::process::{stdout_of, temp_dir, ticketing};
use ticketing_harness::{Cluster, Options, Result, Server};

use super::{BOM, NODE_CONFIG, assert_refused, check_config, save};

type Issued = CertifiedIssuer<'static, KeyPair>;

const TLS: &str = "[tls]\ncertificate_file = 'chain.pem'\nkey_file = 'key.pem'\n";

fn leaf() -> CertificateParams {
    CertificateParams::new(["127.0.0.1".to_owned()]).unwrap()
}

fn ca(name: &str) -> CertificateParams {
    let mut params = leaf();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn expired(mut params: CertificateParams) -> CertificateParams {
    params.not_after = (SystemTime::now() - Duration::from_hours(24)).into();
    params
}

fn issue(params: CertificateParams, issuer: Option<&Issued>) -> Issued {
    let key = KeyPair::generate().unwrap();
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

/// A node whose certificate and key can be replaced.
struct Node {
    server: Server,
    dir: tempfile::TempDir,
}

impl Node {
    fn start(own: &Issued) -> Self {
        let dir = temp_dir();
        let chain = save(dir.path(), "chain.pem", own.pem());
        let key = save(dir.path(), "key.pem", own.key().serialize_pem());
        let tls = format!("[tls]\ncertificate_file = {chain:?}\nkey_file = {key:?}\n");
        let server = Server::start(Options::shards(8).sections(&tls));
        Self { server, dir }
    }

    #[track_caller]
    fn serve(&self, chain: &str, key: &str) {
        save(self.dir.path(), "chain.pem", chain);
        save(self.dir.path(), "key.pem", key);
        self.server.reload();
        let log = self.server.stderr();
        assert!(
            !log.contains("reload failed") && !log.contains("expire"),
            "{log}"
        );
    }

    fn lock(&self, trusted: &str) -> Result<String> {
        let file = save(self.dir.path(), "ca.pem", trusted);
        let address = self.server.address.to_string();
        stdout_of(ticketing().args([
            "lock",
            "k",
            "--connect",
            &address,
            "--tls-ca",
            &file,
            "--",
            "true",
        ]))
    }
}

#[test]
fn a_joined_chain_is_served_whole_and_surplus_certificates_do_no_harm() -> Result {
    let root = issue(ca("root"), None);
    let issuer = issue(ca("issuer"), Some(&root));
    let own = issue(leaf(), Some(&issuer));
    let (node, key) = (Node::start(&own), own.key().serialize_pem());
    assert!(node.lock(&root.pem()).is_err(), "the issuer is needed");
    let old_root = issue(expired(ca("old root")), None);
    let old_issuer = expired(ca("issuer"))
        .signed_by(issuer.key(), &root)
        .unwrap()
        .pem();
    let cross_signed = expired(ca("root"))
        .signed_by(root.key(), &old_root)
        .unwrap()
        .pem();
    let (own, issuer, old_root) = (own.pem(), issuer.pem(), old_root.pem());
    for (chain, key) in [
        (format!("{}{issuer}", own.trim_end()), key.clone()),
        (format!("{own}{BOM}{issuer}"), key.clone()),
        (format!("{BOM}{own}{issuer}"), format!("{BOM}{key}")),
        (
            format!("{own}{issuer}").replace('\n', "\r\n  "),
            key.replace('\n', "\r\n  "),
        ),
        (format!("{own}{issuer}{old_root}"), key.clone()),
        (format!("{own}{old_issuer}{issuer}"), key.clone()),
        (
            format!("{own}{issuer}{cross_signed}{old_root}"),
            key.clone(),
        ),
    ] {
        node.serve(&chain, &key);
        node.lock(&root.pem())?;
    }
    for trusted in [
        format!("{BOM}{}", root.pem()),
        format!("{key}{}{}", old_root.trim_end(), root.pem()),
        issuer,
        own,
    ] {
        node.lock(&trusted)?;
    }
    Ok(())
}

#[test]
fn a_self_signed_ca_is_trusted_as_itself_and_only_for_its_hosts() -> Result {
    let own = issue(ca("self"), None);
    let node = Node::start(&own);
    node.lock(&own.pem())?;
    assert!(node.lock(&issue(ca("self"), None).pem()).is_err());
    let mut elsewhere = ca("self");
    elsewhere.subject_alt_names = CertificateParams::new(["a.test".to_owned()])
        .unwrap()
        .subject_alt_names;
    let elsewhere = issue(elsewhere, None);
    node.serve(&elsewhere.pem(), &elsewhere.key().serialize_pem());
    let error = node.lock(&elsewhere.pem()).unwrap_err();
    assert!(error.contains("not valid for name"), "{error}");
    Ok(())
}

#[test]
fn the_error_for_another_self_signed_ca_names_the_cause() {
    let node = Node::start(&issue(ca("self"), None));
    let error = node.lock(&issue(ca("other"), None).pem()).unwrap_err();
    assert!(error.contains("the CA file does not have it"), "{error}");
}

#[test]
fn an_expired_ca_vouches_for_nothing() {
    let root = issue(expired(ca("root")), None);
    let error = Node::start(&issue(leaf(), Some(&root)))
        .lock(&root.pem())
        .unwrap_err();
    assert!(error.contains("Expired"), "{error}");
}

/// PKCS #8 for the curve secp521r1, with a private key of all ones.
fn p_521_key() -> String {
    let header = "3060020100301006072a8648ce3d020106052b81040023044930470201010442";
    let der = [hex::decode(header).unwrap(), vec![1; 66]].concat();
    let body = base64::prelude::BASE64_STANDARD.encode(der);
    format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n")
}

#[test]
fn an_unusable_certificate_or_key_is_refused_with_the_cause() {
    let dir = temp_dir();
    let config = save(dir.path(), "node.toml", format!("{NODE_CONFIG}{TLS}"));
    let root = issue(ca("root"), None);
    let own = issue(leaf(), Some(&root));
    let (chain, key) = (own.pem(), own.key().serialize_pem());
    let reissued = |params: CertificateParams| params.signed_by(own.key(), &root).unwrap().pem();
    let mut for_clients = leaf();
    for_clients.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let old_issuer = issue(expired(ca("issuer")), Some(&root));
    let below_expired = leaf().signed_by(own.key(), &old_issuer).unwrap().pem() + &old_issuer.pem();
    for (chain, saved_key, cause) in [
        (&chain, &key.replace('\n', " "), "line breaks"),
        (&chain, &key.replace('\n', "\\n"), "line breaks"),
        (
            &chain,
            &key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
            "passphrase",
        ),
        (&chain, &p_521_key(), "P-256"),
        (&chain, &root.key().serialize_pem(), "does not match"),
        (&(root.pem() + &chain), &key, "put it first"),
        (&(chain.clone() + &root.pem()[..100]), &key, "END line"),
        (
            &reissued(CertificateParams::default()),
            &key,
            "-addext subjectAltName",
        ),
        (&reissued(for_clients), &key, "serverAuth"),
        (&reissued(ca("node")), &key, "CA:FALSE"),
        (&below_expired, &key, "expired at"),
    ] {
        save(dir.path(), "chain.pem", chain);
        save(dir.path(), "key.pem", saved_key);
        let message = assert_refused(&mut check_config(&config), &[cause]);
        assert!(
            !message.contains(&key.lines().nth(1).unwrap()[..16]),
            "{message}"
        );
    }
}

#[test]
fn a_peer_certificate_gets_the_option_that_mends_it() -> Result {
    let cluster = Cluster::init_files(&["--tls"])?;
    let (dir, root) = (cluster.node_dir(0), issue(ca("root"), None));
    let config = dir.join("ticketing.toml").display().to_string();
    save(&dir, "ca.pem", root.pem());
    let mut public = leaf();
    public.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for (own, remedy) in [
        (&root, "CA:FALSE"),
        (&issue(public, Some(&root)), "mutual = false"),
    ] {
        save(&dir, "node.pem", own.pem());
        save(&dir, "node.key", own.key().serialize_pem());
        assert_refused(&mut check_config(&config), &[remedy]);
    }
    let text = std::fs::read_to_string(&config).unwrap();
    save(
        &dir,
        "ticketing.toml",
        text.replace("mutual = true", "mutual = false"),
    );
    stdout_of(&mut check_config(&config)).map(drop)
}

#[test]
fn renewal_reads_resaved_files_and_writes_clean_ones() -> Result {
    let cluster = Cluster::init_files(&["--tls"])?;
    let read = |name: &str| std::fs::read_to_string(cluster.root().join(name)).unwrap();
    let clean = read("ca.pem");
    for name in ["ca.pem", "ca.key"] {
        save(
            &cluster.root(),
            name,
            format!("{BOM}{}", read(name).trim_end().replace('\n', "\r\n")),
        );
    }
    stdout_of(
        ticketing()
            .args(["cluster", "renew-certs", "--dir"])
            .arg(cluster.root()),
    )?;
    assert_eq!(read("slot-0/ca.pem"), clean);
    let certificate = read("slot-0/node.pem");
    save(
        &cluster.root(),
        "slot-0/certified-hosts",
        "a.test;127.0.0.1",
    );
    let mut renew = ticketing();
    renew
        .args(["cluster", "renew-certs", "--dir"])
        .arg(cluster.root());
    assert_refused(&mut renew, &["certified-hosts", "--hosts"]);
    assert_eq!(read("slot-0/node.pem"), certificate);
    Ok(())
}
