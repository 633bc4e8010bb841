//! Reads certificate files and checks their validity periods.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use ticketing_console::time::rfc3339_seconds;
use ticketing_input::certificate::Certificate;

use super::files;

/// A certificate that expires within this time causes warnings.
const CERTIFICATE_WARNING: Duration = Duration::from_hours(30 * 24);

/// More certificates than any client follows from a leaf to its root.
const PATH_LENGTH_MAX: usize = 10;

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
    pub(super) certificates: Vec<Certificate>,
    pub(super) path: PathBuf,
}

impl CertificateFile {
    /// `what` describes the file in errors.
    pub fn read(what: &str, path: &Path) -> Result<Self, String> {
        let certificates = Certificate::all_in(&files::read(what, path)?)
            .map_err(|error| format!("{what} {}: {error}", path.display()))?;
        Ok(Self {
            certificates,
            path: path.to_owned(),
        })
    }

    pub(super) fn leaf(&self) -> &Certificate {
        &self.certificates[0]
    }

    pub(super) fn der(&self) -> Vec<CertificateDer<'static>> {
        let all = self.certificates.iter();
        all.map(|certificate| certificate.der.clone()).collect()
    }

    /// Whether some public key has a certificate in both files.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let keys = BTreeSet::from_iter(self.certificates.iter().map(|own| &own.public_key));
        let mut others = other.certificates.iter();
        others.any(|certificate| keys.contains(&certificate.public_key))
    }

    /// Checks that the leaf and its issuer are valid now, and returns the first expiry on the way to the root.
    ///
    /// Any other certificate may have expired, as CAs' old roots and cross-signatures do. It is then removed,
    /// because some clients would stumble over it, unless it links the leaf to a root: only a client knows whether it
    /// needs that link.
    pub(super) fn check_chain(&mut self, role: &str) -> Result<Expiry, String> {
        let now = SystemTime::now();
        let path = self.path_to_root(now);
        let mut first = self.check(role, self.leaf())?;
        for (depth, &index) in path.iter().enumerate().skip(1) {
            let issuer = &self.certificates[index];
            match self.check(role, issuer) {
                Ok(expiry) if expiry.expires_at_s < first.expires_at_s => first = expiry,
                Err(error) if depth == 1 && !issuer.is_root() => return Err(error),
                _ => {}
            }
        }
        let all = std::mem::take(&mut self.certificates).into_iter();
        self.certificates = all
            .enumerate()
            .filter(|(index, own)| own.is_valid_at(now) || path.contains(index) && !own.is_root())
            .map(|(_, certificate)| certificate)
            .collect();
        Ok(first)
    }

    /// The indexes of the leaf and its successive issuers. Of an issuer's certificates, the valid one that lasts
    /// longest counts.
    fn path_to_root(&self, now: SystemTime) -> Vec<usize> {
        let issuer_of = |&index: &usize| {
            let own = &self.certificates[index];
            let all = self.certificates.iter().enumerate();
            all.filter(|(_, ca)| ca.subject == own.issuer && !own.is_root())
                .max_by_key(|(_, ca)| (ca.is_valid_at(now), ca.not_after))
                .map(|(index, _)| index)
        };
        let path = std::iter::successors(Some(0), issuer_of);
        path.take(PATH_LENGTH_MAX).collect()
    }

    /// Checks that this CA bundle has a valid certificate for an issuer of `chain`, and returns the
    /// last expiry among those. Other CAs are ignored, because they come and go during a rotation.
    pub(super) fn check_issuer_of(&self, chain: &Self, role: &str) -> Result<Expiry, String> {
        let issuers = BTreeSet::from_iter(chain.certificates.iter().map(|own| &own.issuer));
        let expiries = self
            .certificates
            .iter()
            .filter(|ca| issuers.contains(&ca.subject))
            .map(|ca| self.check(role, ca));
        expiries.max_by_key(seconds_if_valid).ok_or_else(|| {
            let (bundle, chain) = (self.path.display(), chain.path.display());
            format!("{bundle} lacks the CA that issued {chain}; append that CA's certificate")
        })?
    }

    /// When the certificate with this DER-encoded public key expires, if the file has one.
    pub fn expiry_of(&self, public_key: &[u8]) -> Option<SystemTime> {
        let mut all = self.certificates.iter();
        Some(all.find(|own| own.public_key == public_key)?.not_after)
    }

    fn check(&self, role: &str, certificate: &Certificate) -> Result<Expiry, String> {
        let Certificate {
            not_before,
            not_after,
            ..
        } = certificate;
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
