//! The fields of X.509 certificates that rustls does not reveal.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::der::{self, Decode as _, Encode as _};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};

use crate::pem::{self, Flaw, PemError};

/// A certificate whose signature has not been verified. Its names and its key are in DER.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub der: CertificateDer<'static>,
    /// The number of its section in the file.
    pub(crate) section: usize,
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    pub public_key: Vec<u8>,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
    pub is_ca: bool,
    /// Whether it has a subjectAltName, the only place in which clients look for a host.
    pub has_hosts: bool,
    /// Whether its extendedKeyUsage, if any, has serverAuth.
    pub may_serve: bool,
    /// Whether it may sign others. A root of version 1 may, because it has no extensions to say so.
    pub may_sign: bool,
}

impl Certificate {
    /// Reads every certificate of a PEM file. There is at least one.
    ///
    /// # Errors
    /// Any of them is damaged.
    pub fn all_in(bytes: &[u8]) -> Result<Vec<Self>, PemError> {
        let parse = |(section, der)| {
            Self::parse(section, der).map_err(|_| Flaw::NotX509.in_section(section))
        };
        pem::certificates(bytes)?.into_iter().map(parse).collect()
    }

    #[must_use]
    pub fn is_valid_at(&self, time: SystemTime) -> bool {
        (self.not_before..=self.not_after).contains(&time)
    }

    /// Whether it names itself as its issuer.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.subject == self.issuer
    }

    pub(crate) fn parse(section: usize, der: CertificateDer<'static>) -> der::Result<Self> {
        // Some CAs' serial numbers are longer than RFC 5280 allows.
        let certificate = CertificateInner::<Raw>::from_der(&der)?;
        let fields = certificate.tbs_certificate();
        let constraints = fields.get_extension::<BasicConstraints>().ok().flatten();
        let usages = fields.get_extension::<ExtendedKeyUsage>().ok().flatten();
        let key_usage = fields.get_extension::<KeyUsage>().ok().flatten();
        let is_ca = constraints.is_some_and(|(_, constraints)| constraints.ca);
        let is_old_root = fields.version() == Version::V1 && fields.subject() == fields.issuer();
        let mut extensions = fields.extensions().into_iter().flatten();
        Ok(Self {
            subject: fields.subject().to_der()?,
            issuer: fields.issuer().to_der()?,
            public_key: fields.subject_public_key_info().to_der()?,
            not_before: fields.validity().not_before.to_system_time(),
            not_after: fields.validity().not_after.to_system_time(),
            is_ca,
            may_sign: is_old_root
                || (is_ca && key_usage.is_none_or(|(_, usage)| usage.key_cert_sign())),
            has_hosts: extensions.any(|extension| extension.extn_id == SubjectAltName::OID),
            may_serve: usages.is_none_or(|(_, usages)| usages.0.contains(&ID_KP_SERVER_AUTH)),
            der,
            section,
        })
    }
}
