//! The cluster's own certificate authority, and `ticketing cluster renew-certs`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _,
};
use ticketing_console::args::values::{self, DAYS, List, items, list, whole};
use ticketing_core::address::Host;
use ticketing_security::certificate::CertificateFile;
use ticketing_security::files;

use super::node_dir::{lock, make_secret_dir, write_file};
use super::{client_dir, origin, random_id};
use crate::Failure;

pub(super) const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const NODE_FILE: &str = "node.pem";
/// The certificate of the packaged node, and that of its gateway.
pub(super) const LOOPBACK_FILE: &str = "loopback.pem";
/// The subdirectories of a cluster's directory whose names start with this are gateways'.
const GATEWAY_PREFIX: &str = "gateway-";
/// The comma-separated hosts of the node's certificate. `make deploy` reads this file too.
const HOSTS_FILE: &str = "certified-hosts";
const CA_DAYS: u64 = 3_650;
const NODE_DAYS: u64 = 365;
/// Callers trust only this one certificate, whose key never leaves its host, so an expiry would protect nothing.
const LOOPBACK_DAYS: u64 = 36_500;
/// Certificates are valid from this long ago, so that hosts with slow clocks accept them.
const BACKDATE: Duration = Duration::from_hours(1);

/// Issue new node and gateway certificates from the CA that `cluster init` created.
///
/// Afterwards, run `make deploy`, or copy each node's node.pem to its host. A node
/// keeps its private key; delete node.key first to get a new one.
#[derive(Debug, clap::Args)]
pub(crate) struct Renew {
    /// The directory created by `cluster init`.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// How long the new certificates are valid; a number means days.
    #[arg(long, value_name = "DURATION", default_value_t = NODE_DAYS, value_parser = whole(1..=CA_DAYS as u32 - 1, DAYS))]
    days: u64,
    /// Renew only the node in this subdirectory of DIR, such as slot-1.
    #[arg(long, value_name = "NAME", group = "subject")]
    node: Option<String>,
    /// Issue only a gateway's certificate, as gateway.pem and gateway.key in DIR/gateway-NAME.
    #[arg(long, value_name = "NAME", group = "subject", requires = "hosts", value_parser = gateway_dir)]
    gateway: Option<String>,
    /// The host names and IP addresses to certify [default: those of the current certificate].
    #[arg(long, value_name = "HOST", value_parser = list(Host::dialable), requires = "subject")]
    hosts: Vec<List<Host>>,
    /// Create a new CA for later renewals, and add it to every ca.pem. If the old CA has expired,
    /// also renew the node certificates.
    #[arg(long, conflicts_with_all = ["days", "node", "gateway"])]
    new_ca: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Node,
    Gateway,
}

fn gateway_dir(name: &str) -> Result<String, &'static str> {
    match name.is_empty() || name.contains('/') {
        true => Err("must be a name without slashes, such as the gateway's host"),
        false => Ok(format!("{GATEWAY_PREFIX}{name}")),
    }
}

pub(super) fn renew(args: &Renew) -> Result<(), Failure> {
    let _locked = lock(&args.dir)?;
    let mut nodes = origin::load_checked(&args.dir)?.nodes();
    nodes.retain(|node| args.node.as_ref().is_none_or(|name| *name == node.dir_name));
    for node in nodes.extract_if(.., |node| !args.dir.join(&node.dir_name).is_dir()) {
        ticketing_console::report(format_args!(
            "ticketing: skipping {}, which does not exist; create it if the node is still a member",
            args.dir.join(node.dir_name).display()
        ));
    }
    if nodes.is_empty() {
        let name = args.node.as_deref().unwrap_or("slot-K");
        return Err(Failure::at(
            &args.dir.join(name),
            "no such node directory; correct the name or create the directory",
        ));
    }
    for node in &nodes {
        check_same_ca(&args.dir, &args.dir.join(&node.dir_name))?;
    }
    if args.new_ca {
        // A damaged key must not prevent its replacement.
        let old = Authority::load(&args.dir).ok().flatten();
        let authority = Authority::create(&args.dir)?;
        let dirs = nodes.iter().map(|node| args.dir.join(&node.dir_name));
        for dir in dirs.chain(client_dir::all(&args.dir)?) {
            authority.write_bundle(&dir)?;
        }
        if old.is_none_or(|it| it.expires >= SystemTime::now()) {
            outln!(
                "created a CA; give {CA_FILE} to all nodes and clients, then renew without --new-ca"
            );
            return Ok(());
        }
        // A node would not load the new bundle beside a certificate from the expired CA.
        outln!(
            "replaced the expired CA; give {CA_FILE} to all nodes and clients, and each {NODE_FILE} to its node"
        );
    }
    let authority = Authority::load(&args.dir)?.ok_or_else(|| {
        Failure::at(
            &args.dir.join(CA_KEY_FILE),
            "not found; restore it, or pass --new-ca",
        )
    })?;
    if let Some(name) = &args.gateway {
        let dir = args.dir.join(name);
        if !dir.is_dir() {
            make_secret_dir(&dir)?;
        }
        return authority.renew(Subject::Gateway, &dir, &items(&args.hosts), args.days);
    }
    for node in nodes {
        let dir = args.dir.join(node.dir_name);
        let given = items(&args.hosts);
        if !given.is_empty() && !given.contains(&node.peer.host) {
            ticketing_console::report(format_args!(
                "ticketing: --hosts omits {}; peers that dial that host will reject the certificate",
                node.peer.host
            ));
        }
        let hosts = match given[..] {
            [] => certified_hosts(&dir)?.unwrap_or(vec![node.peer.host]),
            _ => given,
        };
        authority.renew(Subject::Node, &dir, &hosts, args.days)?;
    }
    let entries = args
        .dir
        .read_dir()
        .map_err(|it| Failure::at(&args.dir, it))?;
    for entry in entries.flatten().filter(|_| args.node.is_none()) {
        // A gateway with the operator's own certificate has no list of hosts.
        if entry
            .file_name()
            .to_string_lossy()
            .starts_with(GATEWAY_PREFIX)
            && let Some(hosts) = certified_hosts(&entry.path())?
        {
            authority.renew(Subject::Gateway, &entry.path(), &hosts, args.days)?;
        }
    }
    Ok(())
}

/// Fails if a node trusts none of the CAs in the cluster's directory. A bundle that is missing or damaged is no
/// evidence, and a renewal replaces it.
pub(super) fn check_same_ca(root: &Path, node: &Path) -> Result<(), Failure> {
    let [own, trusted] = [root, node].map(|it| it.join(CA_FILE));
    match [&own, &trusted].map(|it| CertificateFile::read("CA certificate file", it)) {
        [Ok(a), Ok(b)] if !a.overlaps(&b) => Err(Failure::failed(format!(
            "{} and {} have no CA in common, so one is stale or from another cluster; restore it, or \
             append the first to the second to change the CA (nothing was changed)",
            own.display(),
            trusted.display()
        ))),
        _ => Ok(()),
    }
}

pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    expires: SystemTime,
    /// The contents of `ca.pem`, which includes older CAs during a rotation.
    bundle: Vec<u8>,
}

impl Authority {
    /// Creates a CA in `dir`. Any previous CA stays trusted, but loses its key.
    pub(super) fn create(dir: &Path) -> Result<Self, Failure> {
        let key = KeyPair::generate().map_err(Failure::failed)?;
        let params = ca_params(&key)?;
        let mut bundle = params
            .self_signed(&key)
            .map_err(Failure::failed)?
            .pem()
            .into_bytes();
        if dir.join(CA_FILE).exists() {
            bundle.extend(read_bundle(dir)?);
        }
        write_file(dir, CA_FILE, &bundle, 0o644)?;
        write_file(dir, CA_KEY_FILE, key.serialize_pem(), 0o600)?;
        Ok(Self {
            expires: params.not_after.into(),
            issuer: Issuer::new(params, key),
            bundle,
        })
    }

    /// Returns `None` if `dir` has no CA key.
    pub(super) fn load(dir: &Path) -> Result<Option<Self>, Failure> {
        let Some(key) = read_key(&dir.join(CA_KEY_FILE))? else {
            return Ok(None);
        };
        let path = dir.join(CA_FILE);
        let expires = CertificateFile::read("CA certificate file", &path)
            .map_err(Failure::failed)?
            .expiry_of(&key.subject_public_key_info())
            .ok_or_else(|| {
                Failure::at(&path, "no certificate matches ca.key; restore both files")
            })?;
        Ok(Some(Self {
            issuer: Issuer::new(ca_params(&key)?, key),
            expires,
            bundle: read_bundle(dir)?,
        }))
    }

    fn write_bundle(&self, dir: &Path) -> Result<(), Failure> {
        write_file(dir, CA_FILE, &self.bundle, 0o644)
    }

    /// Writes a new node's certificate, key and CA bundle to `dir`.
    pub(super) fn issue_first(&self, dir: &Path, host: &Host) -> Result<(), Failure> {
        // The admin address is on loopback.
        let mut hosts = vec![Host::LOOPBACK, Host::Name("localhost".to_owned())];
        if !hosts.contains(host) {
            hosts.insert(0, host.clone());
        }
        self.issue(Subject::Node, dir, &hosts, NODE_DAYS).map(drop)
    }

    fn renew(
        &self,
        subject: Subject,
        dir: &Path,
        hosts: &[Host],
        days: u64,
    ) -> Result<(), Failure> {
        let (file, hosts) = (self.issue(subject, dir, hosts, days)?, join(hosts));
        outln!(
            "renewed {} for {hosts}, valid for {days} days",
            file.display()
        );
        Ok(())
    }

    /// Returns the certificate's path.
    fn issue(
        &self,
        subject: Subject,
        dir: &Path,
        hosts: &[Host],
        days: u64,
    ) -> Result<PathBuf, Failure> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        // Without ClientAuth, the peer port refuses a gateway's certificate.
        let (name, usages) = match subject {
            Subject::Node => ("node", vec![ServerAuth, ClientAuth]),
            Subject::Gateway => ("gateway", vec![ServerAuth]),
        };
        let (file, key_file) = (format!("{name}.pem"), format!("{name}.key"));
        let names = hosts
            .iter()
            .map(|host| host.to_string().trim_end_matches('.').to_owned());
        let mut params = params(&format!("Ticketing {name}"), names.collect(), days)?;
        if self.expires < SystemTime::from(params.not_after) {
            const REMEDY: &str = "replace it with `ticketing cluster renew-certs --new-ca`";
            if self.expires < SystemTime::now() {
                return Err(Failure::failed(format!("the CA has expired; {REMEDY}")));
            }
            ticketing_console::report(format_args!(
                "ticketing: warning: the CA expires within {days} days; {REMEDY}"
            ));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        // Keeping the key makes a renewal a change to one file, which cannot be half installed.
        let key = match read_key(&dir.join(&key_file))? {
            Some(key) => key,
            None => {
                let key = KeyPair::generate().map_err(Failure::failed)?;
                write_file(dir, &key_file, key.serialize_pem(), 0o600)?;
                key
            }
        };
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(Failure::failed)?;
        if subject == Subject::Node {
            self.write_bundle(dir)?;
        }
        write_file(dir, &file, certificate.pem(), 0o644)?;
        write_file(dir, HOSTS_FILE, join(hosts) + "\n", 0o644)?;
        Ok(dir.join(file))
    }
}

/// Writes a self-signed certificate for the loopback addresses, and its key, as `loopback.pem` and `loopback.key`.
pub(super) fn write_for_loopback(dir: &Path) -> Result<(), Failure> {
    let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut params = params("Ticketing on loopback", hosts.into(), LOOPBACK_DAYS)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate().map_err(Failure::failed)?;
    let certificate = params.self_signed(&key).map_err(Failure::failed)?;
    write_file(dir, "loopback.key", key.serialize_pem(), 0o600)?;
    write_file(dir, LOOPBACK_FILE, certificate.pem(), 0o644)
}

/// The CA's name derives from its key, so the key alone is enough to issue certificates.
fn ca_params(key: &KeyPair) -> Result<CertificateParams, Failure> {
    let name = format!("Ticketing CA {:.16}", hex::encode(key.public_key_raw()));
    let mut params = params(&name, Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(common_name: &str, hosts: Vec<String>, days: u64) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(hosts).map_err(Failure::failed)?;
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    // The default serial number derives from the key, so a renewal would repeat it.
    params.serial_number = Some(random_id()?.to_vec().into());
    params.not_before = (SystemTime::now() - BACKDATE).into();
    params.not_after = (SystemTime::now() + Duration::from_hours(24 * days)).into();
    // RFC 5280 requires this, and Python 3.13 enforces it.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Returns `None` if the directory has no list of hosts.
fn certified_hosts(dir: &Path) -> Result<Option<Vec<Host>>, Failure> {
    let path = dir.join(HOSTS_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = files::read_text("list of hosts", &path).map_err(Failure::failed)?;
    let hosts = values::split(&text)
        .map_err(String::from)
        .and_then(|hosts| hosts.into_iter().map(Host::dialable).collect());
    hosts
        .map(Some)
        .map_err(|error| Failure::at(&path, format!("{error}; correct the file, or pass --hosts")))
}

fn join(hosts: &[Host]) -> String {
    Vec::from_iter(hosts.iter().map(Host::to_string)).join(",")
}

fn read_bundle(dir: &Path) -> Result<Vec<u8>, Failure> {
    client_dir::read_public(&dir.join(CA_FILE))
}

fn read_key(path: &Path) -> Result<Option<KeyPair>, Failure> {
    if !path
        .try_exists()
        .map_err(|error| Failure::at(path, error))?
    {
        return Ok(None);
    }
    KeyPair::try_from(&files::read_key(path).map_err(Failure::failed)?)
        .map(Some)
        .map_err(|_| {
            Failure::at(
                path,
                "not a PKCS #8 private key in PEM format; restore or convert it",
            )
        })
}
