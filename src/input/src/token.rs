//! Decides which bytes of a file, a variable or an argument are the token.

use ticketing_protocol::limits::CLIENT_TOKEN_MIN_BYTES;

/// The invisible characters that editors, chat programs and the clipboard put around a line.
const BLANKS: [char; 7] = [' ', '\t', '\r', '\x0c', '\u{a0}', '\u{200b}', '\u{feff}'];
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// Why some bytes are no token. The message follows the name of their source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "has {bytes} bytes; make it at least {CLIENT_TOKEN_MIN_BYTES} (for example: head -c 32 /dev/urandom | base64)"
    )]
    TooShort { bytes: usize },
    #[error("is in UTF-16; save it as UTF-8")]
    Utf16,
}

/// Returns the token, which parses to itself.
///
/// A text loses its empty lines, and the blanks around the others. A binary token loses only final line feeds, because
/// any of its bytes may look like a blank.
///
/// # Errors
/// The token is too short, or was saved as UTF-16.
pub fn parse(bytes: &[u8]) -> Result<Vec<u8>, TokenError> {
    if UTF_16_MARKS.iter().any(|mark| bytes.starts_with(mark)) && bytes.contains(&0) {
        return Err(TokenError::Utf16);
    }
    let token = match str::from_utf8(bytes) {
        Ok(text) => {
            let lines = text.split('\n').map(|line| line.trim_matches(BLANKS));
            let lines = Vec::from_iter(lines.filter(|line| !line.is_empty()));
            lines.join("\n").into_bytes()
        }
        Err(_) => {
            let line_feeds = bytes.iter().rev().take_while(|&&byte| byte == b'\n');
            bytes[..bytes.len() - line_feeds.count()].to_vec()
        }
    };
    match token.len() {
        bytes @ ..CLIENT_TOKEN_MIN_BYTES => Err(TokenError::TooShort { bytes }),
        _ => Ok(token),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blanks_around_the_lines_change_nothing() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let mut word = || String::from_iter((0..16).map(|_| random.char('!'..='~')));
            let lines = [word(), format!("{} {}", word(), word())];
            let lines = &lines[..random.usize(1..=2)];
            let mut saved = String::new();
            for line in lines {
                for part in ["\n", line, "\n"] {
                    saved.extend((0..random.u8(..3)).map(|_| BLANKS[random.usize(..BLANKS.len())]));
                    saved.push_str(part);
                }
            }
            assert_eq!(parse(saved.as_bytes()), Ok(lines.join("\n").into()));
        }
    }

    #[test]
    fn every_token_parses_to_itself() {
        let pieces: [&[u8]; 9] = [
            b"\n",
            b"\r",
            b" ",
            b"\0",
            b"\xff",
            b"\xfe",
            b"\xef\xbb\xbf",
            b"\xc2\xa0",
            b"01234567",
        ];
        let mut random = fastrand::Rng::with_seed(2);
        let mut accepted = 0;
        for _ in 0..20_000 {
            let chosen = (0..random.usize(..20)).map(|_| pieces[random.usize(..pieces.len())]);
            if let Ok(token) = parse(&Vec::from_iter(chosen).concat()) {
                assert_eq!(parse(&token).as_ref(), Ok(&token));
                assert_eq!(parse(&[&token[..], b"\n"].concat()), Ok(token));
                accepted += 1;
            }
        }
        assert!(accepted > 5_000, "{accepted}");
    }

    #[test]
    fn a_binary_token_keeps_the_bytes_that_look_like_blanks() {
        let token = b" \xff0123456789\r\nabcdef\r";
        assert_eq!(parse(token).unwrap(), token);
    }

    #[test]
    fn refuses_short_tokens_and_utf_16() {
        let short = parse(b"\xef\xbb\xbf0123456789abcde \r\n");
        assert_eq!(short, Err(TokenError::TooShort { bytes: 15 }));
        let units = || "\u{feff}0123456789abcdef\r\n".encode_utf16();
        for encode in [u16::to_le_bytes, u16::to_be_bytes] {
            let saved = Vec::from_iter(units().flat_map(encode));
            assert_eq!(parse(&saved), Err(TokenError::Utf16));
        }
    }
}
