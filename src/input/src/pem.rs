//! Finds the certificates and keys in a PEM file (RFC 7468).
//!
//! rustls decodes each section. On a whole file, it would skip one whose BEGIN marker does not start its line, as after
//! a byte order mark, or after `cat` of a file without a final newline. Its errors quote the file, which may be a key.

use memchr::memmem;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
/// In either byte order, as the `>>` of Windows PowerShell appends it.
const BEGIN_IN_UTF_16: &[u8] = b"B\0E\0G\0I\0N\0";
const DASHES: &[u8] = b"-----";

/// The cause and a remedy, without any byte of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    #[error("a PEM section lacks its BEGIN or its END line; copy the whole file again")]
    Incomplete,
    #[error("the PEM file has UTF-16 text; save it as UTF-8")]
    Utf16,
    #[error("a BEGIN line is malformed; the file must be PEM, with its line breaks intact")]
    MalformedBegin,
    #[error("a PEM section is damaged; copy the file again, with its line breaks intact")]
    Damaged,
    #[error("it contains no certificate; it must be PEM (`openssl x509 -inform der` converts DER)")]
    NoCertificate,
    #[error(
        "a PEM section wraps certificates in another format; convert it with `openssl x509` or `openssl pkcs7 \
         -print_certs`"
    )]
    WrappedCertificate,
    #[error("a PEM certificate is not valid X.509; replace it")]
    NotX509,
    #[error("it contains no private key; it must be PEM (`openssl pkey -inform der` converts DER)")]
    NoKey,
    #[error("the key has a passphrase; remove that with `openssl pkey -in OLD -out NEW`")]
    EncryptedKey,
}

/// One section of a file.
struct Section {
    label: Vec<u8>,
    /// From the BEGIN line to the END line, without blanks around the lines.
    text: Vec<u8>,
}

/// The file's certificates, in order. There is at least one.
pub(crate) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let sections = certificate_sections(bytes)?;
    sections.iter().map(Section::decode).collect()
}

/// The file's certificates as clean PEM, which other programs can read and append to.
///
/// # Errors
/// A section is incomplete, or there is no certificate.
pub fn tidy_certificates(bytes: &[u8]) -> Result<Vec<u8>, PemError> {
    let sections = certificate_sections(bytes)?.into_iter();
    Ok(sections.flat_map(|section| section.text).collect())
}

/// The file's first private key.
///
/// # Errors
/// A section is damaged, or there is no key that needs no passphrase.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let mut missing = PemError::NoKey;
    for section in sections(bytes)? {
        match &section.label[..] {
            b"ENCRYPTED PRIVATE KEY" => missing = PemError::EncryptedKey,
            // The header of OpenSSL's traditional format (RFC 1421).
            _ if memmem::find(&section.text, b"4,ENCRYPTED").is_some() => {
                missing = PemError::EncryptedKey;
            }
            b"PRIVATE KEY" | b"RSA PRIVATE KEY" | b"EC PRIVATE KEY" => return section.decode(),
            _ => {}
        }
    }
    Err(missing)
}

/// Whether the file has a private key of any kind, even a damaged one.
#[must_use]
pub fn has_private_key(bytes: &[u8]) -> bool {
    memmem::find(bytes, b"PRIVATE KEY-----").is_some()
}

fn certificate_sections(bytes: &[u8]) -> Result<Vec<Section>, PemError> {
    let mut found = Vec::new();
    for section in sections(bytes)? {
        match &section.label[..] {
            b"CERTIFICATE" => found.push(section),
            b"TRUSTED CERTIFICATE" | b"X509 CERTIFICATE" | b"PKCS7" => {
                return Err(PemError::WrappedCertificate);
            }
            _ => {}
        }
    }
    match found.is_empty() {
        true => Err(PemError::NoCertificate),
        false => Ok(found),
    }
}

fn sections(bytes: &[u8]) -> Result<Vec<Section>, PemError> {
    if memmem::find(bytes, BEGIN_IN_UTF_16).is_some() {
        return Err(PemError::Utf16);
    }
    let starts = Vec::from_iter(memmem::find_iter(bytes, BEGIN));
    if starts.len() != memmem::find_iter(bytes, END).count() {
        return Err(PemError::Incomplete);
    }
    let ends = starts.iter().skip(1).copied().chain([bytes.len()]);
    let ranges = starts.iter().zip(ends);
    ranges
        .map(|(&start, end)| Section::parse(&bytes[start..end]))
        .collect()
}

impl Section {
    /// `bytes` reach from a BEGIN marker to the next one.
    fn parse(bytes: &[u8]) -> Result<Self, PemError> {
        let lines = bytes.split(|byte| matches!(byte, b'\n' | b'\r'));
        let mut lines = lines.map(<[u8]>::trim_ascii);
        let begin = lines.next().unwrap_or_default();
        let label = begin
            .strip_prefix(BEGIN)
            .and_then(|rest| rest.strip_suffix(DASHES))
            .filter(|label| memmem::find(label, DASHES).is_none())
            .ok_or(PemError::MalformedBegin)?;
        let end = [END, label, DASHES].concat();
        let mut text = [begin, b"\n"].concat();
        for line in lines.filter(|line| !line.is_empty()) {
            let is_last = line.starts_with(&end);
            text.extend_from_slice(if is_last { &end } else { line });
            text.push(b'\n');
            if is_last {
                let label = label.to_vec();
                return Ok(Self { label, text });
            }
        }
        Err(PemError::Incomplete)
    }

    fn decode<T: PemObject>(&self) -> Result<T, PemError> {
        T::from_pem_slice(&self.text).map_err(|_| PemError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate_and_key() -> (String, String) {
        let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        (issued.cert.pem(), issued.signing_key.serialize_pem())
    }

    #[test]
    fn joined_and_resaved_files_keep_every_section() {
        let ((first, key), (second, _)) = (certificate_and_key(), certificate_and_key());
        let clean = format!("{first}{second}");
        let all = format!("{first}{key}{second}");
        for saved in [
            format!("{}{}{second}", first.trim_end(), key.trim_end()),
            format!("\u{feff}{first}\u{feff}{key}\u{feff}{second}"),
            format!(
                "Bag Attributes\n{}# comment\n{key}{second}",
                first.trim_end()
            ),
            all.replace('\n', "\r\n"),
            all.replace('\n', "\r"),
            all.replace('\n', " \t\n\n    "),
        ] {
            let saved = [b"# Z\xfcrich\n", saved.as_bytes()].concat();
            assert_eq!(certificates(&saved), certificates(clean.as_bytes()));
            assert_eq!(tidy_certificates(&saved).unwrap(), clean.as_bytes());
            assert_eq!(private_key(&saved), private_key(key.as_bytes()));
        }
        assert_eq!(certificates(clean.as_bytes()).unwrap().len(), 2);
        assert!(private_key(key.as_bytes()).is_ok());
    }

    #[test]
    fn a_damaged_certificate_is_never_skipped() {
        let (good, key) = certificate_and_key();
        for (damaged, error) in [
            (good[1..].to_owned(), PemError::Incomplete),
            (good[..good.len() - 3].to_owned(), PemError::Incomplete),
            (good[..200].to_owned(), PemError::Incomplete),
            (good.replace('\n', " "), PemError::MalformedBegin),
            (good.replace('\n', "\\n"), PemError::MalformedBegin),
            (good.replacen("MII", "M*I", 1), PemError::Damaged),
            (
                good.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
                PemError::WrappedCertificate,
            ),
        ] {
            for file in [format!("{good}{damaged}"), format!("{damaged}\n{good}")] {
                assert_eq!(certificates(file.as_bytes()), Err(error), "{file}");
            }
        }
        assert_eq!(certificates(key.as_bytes()), Err(PemError::NoCertificate));
    }

    #[test]
    fn an_unusable_key_gets_its_cause() {
        let (certificate, key) = certificate_and_key();
        let traditional = key.replace("PRIVATE", "EC PRIVATE");
        for (file, error) in [
            (key.replace('\n', " "), PemError::MalformedBegin),
            (key.replace('\n', "\\n"), PemError::MalformedBegin),
            (
                key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                PemError::EncryptedKey,
            ),
            (
                traditional.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n\n", 1),
                PemError::EncryptedKey,
            ),
            (certificate, PemError::NoKey),
        ] {
            assert_eq!(private_key(file.as_bytes()), Err(error));
        }
    }
}
