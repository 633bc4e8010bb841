//! Reads certificate files and checks their validity periods.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use ticketing_console::time::rfc3339_seconds;
use yasna::parse_der;

use super::{files, pem};

/// A certificate that expires within this time causes warnings.
const CERTIFICATE_WARNING: Duration = Duration::from_hours(30 * 24);

const RENEW: &str = "renew it (see `ticketing cluster renew-certs --help`)";

/// When a certificate that a node has loaded expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// `client` for the client port, `peer` for the peer port, or `peer_ca`.
    pub certificate: String,
    /// The file from which the certificate was loaded.
    pub file: String,
    /// The end of its validity, in Unix seconds.
    pub expires_at_s: i64,
}

impl Expiry {
    #[must_use]
    pub fn has_passed(&self) -> bool {
        UNIX_EPOCH
            .elapsed()
            .is_ok_and(|now| now.as_secs().cast_signed() > self.expires_at_s)
    }

    /// A message for the operator if the certificate has expired or soon will.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let at = UNIX_EPOCH.checked_add(Duration::from_secs(self.expires_at_s.try_into().ok()?))?;
        let now = SystemTime::now();
        let verb = if at < now { "expired" } else { "expires" };
        let Self {
            certificate, file, ..
        } = self;
        (at < now + CERTIFICATE_WARNING).then(|| {
            let at = rfc3339_seconds(at);
            format!("the {certificate} certificate {file} {verb} at {at}; {RENEW}")
        })
    }
}

/// A PEM file with at least one certificate.
#[derive(Debug)]
pub struct CertificateFile {
    pub(super) der: Vec<CertificateDer<'static>>,
    fields: Vec<Fields>,
    pub(super) path: PathBuf,
}

#[derive(Debug)]
struct Fields {
    subject: Vec<u8>,
    issuer: Vec<u8>,
    public_key: Vec<u8>,
    not_before: SystemTime,
    not_after: SystemTime,
}

impl CertificateFile {
    /// `what` describes the file in errors.
    pub fn read(what: &str, path: &Path) -> Result<Self, String> {
        let shown = path.display();
        let der = CertificateDer::pem_slice_iter(&files::read(what, path)?)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| format!("{what} {shown}: {}", pem::describe(&error)))?;
        if der.is_empty() {
            return Err(format!(
                "{what} {shown} contains no certificate; it must be PEM, with the leaf certificate \
                 first"
            ));
        }
        let fields = der.iter().map(Fields::parse).collect::<Option<_>>();
        let fields =
            fields.ok_or_else(|| format!("{what} {shown} is not valid X.509; replace it"))?;
        Ok(Self {
            der,
            fields,
            path: path.to_owned(),
        })
    }

    /// Whether some public key has a certificate in both files.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.fields
            .iter()
            .any(|it| other.expiry_of(&it.public_key).is_some())
    }

    /// Checks that every certificate of a chain is valid now, and returns the first expiry.
    pub(super) fn check_chain(&self, role: &str) -> Result<Expiry, String> {
        let expiries = self.fields.iter().map(|it| self.check(role, it));
        let first = expiries.min_by_key(seconds_if_valid);
        first.expect("the file has a certificate")
    }

    /// Checks that this CA bundle has a valid certificate for an issuer of `chain`, and returns the
    /// last expiry among those. Other CAs are ignored, because they come and go during a rotation.
    pub(super) fn check_issuer_of(&self, chain: &Self, role: &str) -> Result<Expiry, String> {
        let is_issuer = |ca: &&Fields| chain.fields.iter().any(|it| it.issuer == ca.subject);
        let expiries = self
            .fields
            .iter()
            .filter(is_issuer)
            .map(|it| self.check(role, it));
        expiries.max_by_key(seconds_if_valid).ok_or_else(|| {
            let (bundle, chain) = (self.path.display(), chain.path.display());
            format!("{bundle} lacks the CA that issued {chain}; append that CA's certificate")
        })?
    }

    /// When the certificate with this DER-encoded public key expires, if the file has one.
    pub fn expiry_of(&self, public_key: &[u8]) -> Option<SystemTime> {
        Some(
            self.fields
                .iter()
                .find(|it| it.public_key == public_key)?
                .not_after,
        )
    }

    fn check(&self, role: &str, fields: &Fields) -> Result<Expiry, String> {
        let Fields {
            not_before,
            not_after,
            ..
        } = fields;
        let (now, file) = (SystemTime::now(), self.path.display().to_string());
        let name = format!("the {role} certificate {file}");
        if now < *not_before {
            return Err(format!(
                "{name} is not valid until {}; check the clock",
                rfc3339_seconds(*not_before)
            ));
        }
        if now > *not_after {
            return Err(format!(
                "{name} expired at {}; {RENEW}",
                rfc3339_seconds(*not_after)
            ));
        }
        Ok(Expiry {
            certificate: role.to_owned(),
            file,
            expires_at_s: not_after
                .duration_since(UNIX_EPOCH)
                .map_or(0, |it| it.as_secs() as i64),
        })
    }
}

/// A sort key that puts invalid certificates first.
fn seconds_if_valid(checked: &Result<Expiry, String>) -> Option<i64> {
    Some(checked.as_ref().ok()?.expires_at_s)
}

impl Fields {
    /// Reads the fields of a `TBSCertificate` (RFC 5280, section 4.1). rustls verifies the rest.
    fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        const VERSION_TAG: u8 = 0xa0;
        let fields = sequence(sequence(der)?.first()?)?;
        let has_version = fields.first()?.starts_with(&[VERSION_TAG]);
        let [
            _serial,
            _algorithm,
            issuer,
            validity,
            subject,
            public_key,
            ..,
        ] = &fields[usize::from(has_version)..]
        else {
            return None;
        };
        let validity = sequence(validity)?;
        Some(Self {
            subject: subject.clone(),
            issuer: issuer.clone(),
            public_key: public_key.clone(),
            not_before: time(validity.first()?)?,
            not_after: time(validity.last()?)?,
        })
    }
}

fn sequence(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(der, |it| it.collect_sequence_of(|item| item.read_der())).ok()
}

fn time(der: &[u8]) -> Option<SystemTime> {
    let time = parse_der(der, |it| Ok(*it.read_utctime()?.datetime()))
        .or_else(|_| parse_der(der, |it| Ok(*it.read_generalized_time()?.datetime())));
    Some(time.ok()?.into())
}
