//! The reply of `host.sh`, which is a series of frames:
//!
//! ```text
//! ticketing-frame NAME LENGTH
//! exactly LENGTH bytes
//! ticketing-end
//! ```
//!
//! Any line between frames is noise, as from a login script. The last frame is `exit`, so a reply without it was cut
//! short. A name may repeat, and then stands for a list.

use std::borrow::Cow;
use std::io::{self, BufRead, Read as _};
use std::str::FromStr;

use super::HostError;
use crate::local::BINARY_MIB_MAX;

const HEADER: &str = "ticketing-frame ";
const TRAILER: &[u8] = b"\nticketing-end\n";
/// A longer line of noise is read in pieces.
const LINE_BYTES_MAX: u64 = 4096;
/// No frame is larger than a binary.
const FRAME_BYTES_MAX: u64 = BINARY_MIB_MAX << 20;

#[derive(Debug, PartialEq)]
pub(crate) struct Frame {
    pub name: String,
    pub bytes: Vec<u8>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Piece {
    Frame(Frame),
    Noise(String),
}

/// Reads the next frame or line of noise. Fails at the end of the input, and if a frame has lost or gained bytes.
pub(crate) fn read_piece(input: &mut impl BufRead) -> io::Result<Piece> {
    let mut line = Vec::new();
    if input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let line = String::from_utf8_lossy(&line).trim_end().to_owned();
    let Some((name, length)) = parse_header(&line) else {
        return Ok(Piece::Noise(line));
    };
    let mut bytes = Vec::new();
    input.take(length).read_to_end(&mut bytes)?;
    let mut trailer = [0; TRAILER.len()];
    input.read_exact(&mut trailer)?;
    if trailer != TRAILER {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let name = name.to_owned();
    Ok(Piece::Frame(Frame { name, bytes }))
}

/// Returns the frame's name and length.
fn parse_header(line: &str) -> Option<(&str, u64)> {
    let (name, length) = line.strip_prefix(HEADER)?.split_once(' ')?;
    let length = length.parse().ok()?;
    (length <= FRAME_BYTES_MAX).then_some((name, length))
}

/// The frames of one session, in order.
#[derive(Debug, Default)]
pub(crate) struct Reply(pub Vec<Frame>);

impl Reply {
    /// The text of each frame with this name.
    pub fn all(&self, name: &'static str) -> impl Iterator<Item = Cow<'_, str>> {
        let named = self.0.iter().filter(move |frame| frame.name == name);
        named.map(|frame| String::from_utf8_lossy(&frame.bytes))
    }

    /// The text of the first frame with this name, unless that is missing or empty.
    pub fn get(&self, name: &'static str) -> Option<String> {
        let text = self.all(name).next()?;
        (!text.is_empty()).then(|| text.into_owned())
    }

    /// Like [`Self::get`], but a missing frame counts as empty.
    pub fn text(&self, name: &'static str) -> String {
        self.get(name).unwrap_or_default()
    }

    /// Whether there is a frame with this name, even an empty one.
    pub fn has(&self, name: &'static str) -> bool {
        self.all(name).next().is_some()
    }

    /// Whether a frame with this name has exactly this text.
    pub fn contains(&self, name: &'static str, text: &str) -> bool {
        self.all(name).any(|found| found == text)
    }

    pub fn parse<T: FromStr>(&self, name: &'static str) -> Result<T, HostError> {
        let value = self.text(name).trim().parse();
        value.map_err(|_| HostError::Malformed(name))
    }

    /// The bytes of the first frame with this name.
    pub fn into_bytes(self, name: &'static str) -> Result<Vec<u8>, HostError> {
        let frame = self.0.into_iter().find(|frame| frame.name == name);
        Ok(frame.ok_or(HostError::Malformed(name))?.bytes)
    }

    /// Fails unless the function has exited with code 0.
    pub fn require_success(&self) -> Result<(), HostError> {
        let code = self.parse("exit")?;
        if code == 0 {
            return Ok(());
        }
        let message = self.get("stderr");
        let message = message.unwrap_or_else(|| format!("the command exited with code {code}"));
        Err(HostError::Failed { code, message })
    }
}
