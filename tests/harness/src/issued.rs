//! Certificates from a test CA, for building chains and CA files.

use std::ops::Range;
use std::time::SystemTime;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::{Certificate, secs};

const DAY_S: i64 = 86_400;

/// A certificate and its private key, in memory. It is valid from yesterday for a year.
pub struct Issued {
    params: CertificateParams,
    key: KeyPair,
    certificate: rcgen::Certificate,
}

impl Issued {
    /// A validity period for [`Issued::reissue`] that includes the present.
    pub const VALID: Range<i64> = -DAY_S..365 * DAY_S;
    /// A validity period that ended yesterday.
    pub const EXPIRED: Range<i64> = -2 * DAY_S..-DAY_S;
    /// A validity period that starts tomorrow.
    pub const NOT_YET_VALID: Range<i64> = DAY_S..2 * DAY_S;

    /// A CA with these subject alternative names. Without an `issuer`, it is self-signed.
    pub fn ca(common_name: &str, names: &[&str], issuer: Option<&Self>) -> Self {
        let is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self::new(common_name, names, is_ca, issuer)
    }

    /// Like [`Issued::ca`], for a certificate that may not sign others.
    pub fn leaf(common_name: &str, names: &[&str], issuer: Option<&Self>) -> Self {
        Self::new(common_name, names, IsCa::ExplicitNoCa, issuer)
    }

    /// Certifies the same names and key again, with a validity period in seconds from now.
    pub fn reissue(&self, issuer: Option<&Self>, valid_s: Range<i64>) -> Self {
        let key = KeyPair::from_pem(&self.key_pem()).expect("parse key");
        Self::sign(self.params.clone(), key, issuer, valid_s)
    }

    /// Certifies the same key again, after `edit` has changed the certificate's fields.
    pub fn edited(&self, issuer: Option<&Self>, edit: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = self.params.clone();
        edit(&mut params);
        let key = KeyPair::from_pem(&self.key_pem()).expect("parse key");
        Self::sign(params, key, issuer, Self::VALID)
    }

    /// The files of a server that presents this certificate, followed by `chain`.
    pub fn served_with(&self, chain: &[&Self]) -> Certificate {
        let chain = String::from_iter(chain.iter().map(|issued| issued.pem()));
        Certificate::from_pem(&(self.pem() + &chain), &self.key_pem())
    }

    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    pub fn der(&self) -> &[u8] {
        self.certificate.der()
    }

    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    fn new(common_name: &str, names: &[&str], is_ca: IsCa, issuer: Option<&Self>) -> Self {
        let names = Vec::from_iter(names.iter().map(|&name| name.to_owned()));
        let mut params = CertificateParams::new(names).expect("valid names");
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.is_ca = is_ca;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().expect("generate key");
        Self::sign(params, key, issuer, Self::VALID)
    }

    fn sign(
        mut params: CertificateParams,
        key: KeyPair,
        issuer: Option<&Self>,
        valid_s: Range<i64>,
    ) -> Self {
        params.serial_number = Some(fastrand::u64(1..).into());
        params.not_before = from_now(valid_s.start).into();
        params.not_after = from_now(valid_s.end).into();
        let certificate = match issuer {
            Some(ca) => params.signed_by(&key, &Issuer::from_params(&ca.params, &ca.key)),
            None => params.self_signed(&key),
        };
        Self {
            certificate: certificate.expect("sign"),
            params,
            key,
        }
    }
}

pub(crate) fn from_now(offset_s: i64) -> SystemTime {
    match offset_s {
        ..0 => SystemTime::now() - secs(offset_s.unsigned_abs()),
        _ => SystemTime::now() + secs(offset_s.unsigned_abs()),
    }
}
