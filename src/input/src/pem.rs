//! Finds the certificates and keys in a PEM file (RFC 7468).
//!
//! rustls decodes each section. On a whole file, it would skip one whose BEGIN marker does not start its line, as after
//! a byte order mark, or after `cat` of a file without a final newline. Its errors quote the file, which may be a key.

use memchr::memmem;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const BOM: &[u8] = b"\xef\xbb\xbf";
const DASHES: &[u8] = b"-----";
/// The Base64 of every certificate starts like this, and has at least one line of [`BASE64_RUN`] bytes.
const BASE64_START: &[u8] = b"MII";
const BASE64_RUN: usize = 60;

/// The cause and a remedy, without any byte of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    #[error(
        "it has DER or UTF-16 data; it must be PEM in UTF-8 (`openssl x509 -inform der` converts DER)"
    )]
    Binary,
    #[error("PEM section {section} {flaw}")]
    Section {
        /// From 1.
        section: usize,
        flaw: Flaw,
    },
    #[error("it contains no certificate; it must be PEM")]
    NoCertificate,
    #[error("it contains no private key; it must be PEM")]
    NoKey,
    #[error("the key has a passphrase; remove that with `openssl pkey -in OLD -out NEW`")]
    EncryptedKey,
}

/// The defect of one section. The message follows the section's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("lacks an intact BEGIN or END line; copy the whole file again")]
    Incomplete,
    #[error("has a malformed BEGIN line; the file must be PEM, with its line breaks intact")]
    MalformedBegin,
    #[error("is damaged; copy the file again, with its line breaks intact")]
    Damaged,
    #[error(
        "is not a plain CERTIFICATE; convert it with `openssl x509` or `openssl pkcs7 -print_certs`"
    )]
    OtherFormat,
    #[error("is not valid X.509, or has a date before 1970; replace it")]
    NotX509,
}

impl Flaw {
    pub(crate) fn in_section(self, section: usize) -> PemError {
        PemError::Section {
            section,
            flaw: self,
        }
    }
}

/// One section of a file.
struct Section {
    /// From 1.
    number: usize,
    label: Vec<u8>,
    /// From the BEGIN line to the END line, without blanks around the lines.
    text: Vec<u8>,
}

/// The file's certificates, in order, after the numbers of their sections. There is at least one.
pub(crate) fn certificates(
    bytes: &[u8],
) -> Result<Vec<(usize, CertificateDer<'static>)>, PemError> {
    let sections = certificate_sections(bytes)?.into_iter();
    sections
        .map(|section| Ok((section.number, section.decode()?)))
        .collect()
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
        let label = String::from_utf8_lossy(&section.label).to_ascii_uppercase();
        if section.label == b"CERTIFICATE" {
            found.push(section);
        } else if label == "PKCS7" || (label.contains("CERT") && !label.contains("REQUEST")) {
            return Err(Flaw::OtherFormat.in_section(section.number));
        }
    }
    match found.is_empty() {
        true => Err(PemError::NoCertificate),
        false => Ok(found),
    }
}

fn sections(bytes: &[u8]) -> Result<Vec<Section>, PemError> {
    if bytes.contains(&0) {
        return Err(PemError::Binary);
    }
    let lines = bytes.split(|byte| matches!(byte, b'\n' | b'\r'));
    let lines = lines.map(|line| line.strip_prefix(BOM).unwrap_or(line).trim_ascii());
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with(b"#"));
    let text = Vec::from_iter(lines).join(&b'\n');
    let mut sections = Vec::new();
    let mut rest = &text[..];
    loop {
        let number = sections.len() + 1;
        let (between, from_begin) = rest.split_at(memmem::find(rest, BEGIN).unwrap_or(rest.len()));
        if has_lost_section(between) {
            return Err(Flaw::Incomplete.in_section(number));
        }
        if from_begin.is_empty() {
            return Ok(sections);
        }
        let section = Section::parse(number, from_begin).map_err(|flaw| flaw.in_section(number))?;
        rest = &from_begin[section.text.len() - 1..];
        sections.push(section);
    }
}

/// Whether the text between two sections has the remains of another.
fn has_lost_section(text: &[u8]) -> bool {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
    let mut runs = memmem::find_iter(text, BASE64_START)
        .filter_map(|start| text.get(start..start + BASE64_RUN));
    memmem::find(text, END).is_some() || runs.any(|run| run.iter().all(is_base64))
}

impl Section {
    /// Parses the start of `text`, which has a BEGIN marker.
    fn parse(number: usize, text: &[u8]) -> Result<Self, Flaw> {
        let begin = text.split(|&byte| byte == b'\n').next().unwrap_or_default();
        let label = begin
            .strip_prefix(BEGIN)
            .and_then(|rest| rest.strip_suffix(DASHES))
            .filter(|label| memmem::find(label, DASHES).is_none())
            .ok_or(Flaw::MalformedBegin)?;
        let end = [b"\n", END, label, DASHES].concat();
        // The next marker must be this section's END.
        let body_bytes = memmem::find(&text[begin.len()..], DASHES).ok_or(Flaw::Incomplete)?;
        let end_start = begin.len() + body_bytes - 1;
        if !text[end_start..].starts_with(&end) {
            return Err(Flaw::Incomplete);
        }
        Ok(Self {
            number,
            label: label.to_vec(),
            text: [&text[..end_start], &end, b"\n"].concat(),
        })
    }

    fn decode<T: PemObject>(&self) -> Result<T, PemError> {
        T::from_pem_slice(&self.text).map_err(|_| Flaw::Damaged.in_section(self.number))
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
            format!("# {}\n{all}", first.replace('\n', "\n# ")),
            all.replace('\n', "\r\n"),
            all.replace('\n', "\r"),
            all.replace('\n', " \t\n\n    "),
        ] {
            let saved = [b"# Z\xfcrich\n", saved.as_bytes()].concat();
            assert_eq!(certificates(&saved).unwrap().len(), 2);
            assert_eq!(tidy_certificates(&saved).unwrap(), clean.as_bytes());
            assert_eq!(private_key(&saved), private_key(key.as_bytes()));
        }
        assert!(private_key(key.as_bytes()).is_ok());
    }

    #[test]
    fn a_damaged_certificate_is_never_skipped() {
        let (good, key) = certificate_and_key();
        for (damaged, flaw) in [
            (good[1..].to_owned(), Flaw::Incomplete),
            (good[..good.len() - 3].to_owned(), Flaw::Incomplete),
            (good[..200].to_owned(), Flaw::Incomplete),
            (good.replace("-----", "——"), Flaw::Incomplete),
            (good.replace(' ', "\u{a0}"), Flaw::Incomplete),
            (good.replace('\n', " "), Flaw::MalformedBegin),
            (good.replace('\n', "\\n"), Flaw::MalformedBegin),
            (good.replacen("MII", "M*I", 1), Flaw::Damaged),
            (good.replace("CERT", "TRUSTED CERT"), Flaw::OtherFormat),
            (good.replace("CERTIFICATE", "CERTIFICAT"), Flaw::OtherFormat),
        ] {
            for (file, section) in [
                (format!("{damaged}\n{good}"), 1),
                (format!("{good}{damaged}"), 2),
            ] {
                assert_eq!(
                    certificates(file.as_bytes()),
                    Err(flaw.in_section(section)),
                    "{file}"
                );
            }
        }
        let der = &certificates(good.as_bytes()).unwrap()[0].1;
        assert_eq!(
            certificates(&[good.as_bytes(), der].concat()),
            Err(PemError::Binary)
        );
        assert_eq!(certificates(key.as_bytes()), Err(PemError::NoCertificate));
    }

    #[test]
    fn an_unusable_key_gets_its_cause() {
        let (certificate, key) = certificate_and_key();
        let traditional = key.replace("PRIVATE", "EC PRIVATE");
        for (file, error) in [
            (key.replace('\n', " "), Flaw::MalformedBegin.in_section(1)),
            (key.replace('\n', "\\n"), Flaw::MalformedBegin.in_section(1)),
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
