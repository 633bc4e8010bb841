//! Describes PEM errors. Their own text quotes the file, which may be a whole private key on one line.

use rustls::pki_types::pem::Error;

/// The cause and a remedy, without any byte of the file.
#[must_use]
pub fn describe(error: &Error) -> String {
    let cause = match error {
        Error::Io(error) => return error.to_string(),
        Error::NoItemsFound => "no section of the right type",
        Error::MissingSectionEnd { .. } => "a section has no END line",
        Error::IllegalSectionStart { .. } => "a BEGIN line is malformed",
        _ => "a section is damaged",
    };
    format!("{cause}; it must be PEM, with its line breaks intact")
}
