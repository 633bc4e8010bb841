//! Reads files of a bounded size, and decodes text.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

pub(crate) const BYTE_ORDER_MARK: char = '\u{feff}';

/// Word processors substitute these for straight quotes.
pub const TYPOGRAPHIC_QUOTES: [char; 5] = ['“', '”', '„', '‘', '’'];

/// The limit for configs, tokens, certificates and templates. A system's CA bundle has about 0.2 MiB.
pub const MIB_MAX: u64 = 4;

/// Reads a file of at most [`MIB_MAX`].
///
/// # Errors
/// As [`read_up_to`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_up_to(path, MIB_MAX)
}

/// Reads a text file of at most [`MIB_MAX`].
///
/// # Errors
/// As [`read_up_to`] and [`decode`].
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&read(path)?).map(str::to_owned)
}

/// Reads a file, a pipe or a device.
///
/// # Errors
/// It is unreadable, or has more than `mib_max` MiB, which is [`ErrorKind::FileTooLarge`].
pub fn read_up_to(path: &Path, mib_max: u64) -> io::Result<Vec<u8>> {
    let bytes_max = mib_max << 20;
    let file = File::open(path)?;
    // A pipe or a device has no length, so the read needs a bound too.
    if file.metadata()?.len() <= bytes_max {
        let mut bytes = Vec::new();
        if file.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 <= bytes_max {
            return Ok(bytes);
        }
    }
    let message = format!("the file is larger than the limit of {mib_max} MiB");
    Err(io::Error::new(ErrorKind::FileTooLarge, message))
}

/// The text of a UTF-8 file, without its byte order mark.
///
/// # Errors
/// [`ErrorKind::InvalidData`] for any other encoding.
pub fn decode(bytes: &[u8]) -> io::Result<&str> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)),
        Err(error) => {
            let line = line_at(bytes, error.valid_up_to());
            let message = format!("line {line} is not valid UTF-8; save the file as UTF-8");
            Err(io::Error::new(ErrorKind::InvalidData, message))
        }
    }
}

/// The number, from 1, of the line that has the byte at `offset`.
#[must_use]
pub fn line_at(bytes: &[u8], offset: usize) -> usize {
    let before = bytes.iter().take(offset);
    before.filter(|&&byte| byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_for_files_and_devices() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MIB_MAX << 20).unwrap();
        assert_eq!(read(file.path()).unwrap().len() as u64, MIB_MAX << 20);
        file.as_file().set_len((MIB_MAX << 20) + 1).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let error = read(path).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::FileTooLarge);
            assert!(error.to_string().contains("4 MiB"), "{error}");
        }
    }

    #[test]
    fn text_is_utf_8_with_or_without_a_byte_order_mark() {
        assert_eq!(decode("\u{feff}größe".as_bytes()).unwrap(), "größe");
        for (bytes, line) in [(&b"\xff\xfea\0"[..], "line 1"), (b"a\n\xf6", "line 2")] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(line) && error.contains("UTF-8"), "{error}");
        }
    }
}
