//! Compares samples with the pins of a format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::{env, fs};

/// The fields that a version fixes, or that the encoder fills in.
const CONSTANT_FIELDS: [&str; 6] = ["magic", "version", "oldest", "reserved", "sequence", "crc"];
/// How many bytes at the start of a sample get their bits flipped. Only lists and padding are longer.
const FLIPPED_BYTES_MAX: usize = 256;
/// The flags of a record or a snapshot item are in this many bytes at its start.
const FLAG_BYTES_MAX: usize = 12;
const TRAILING_BYTES_MAX: usize = 32;
/// A pin has `*` in place of this many `0` digits.
const ZEROS_PER_STAR: usize = 32;

pub struct Format {
    name: &'static str,
    /// The versions that this build reads. The samples are written in the last.
    versions: RangeInclusive<u32>,
    /// The constant that has the version.
    constant: &'static str,
    /// The fields that have only one value in this version.
    fixed_fields: &'static [&'static str],
    samples: Vec<(Pin, String)>,
}

/// A line of a file of pins.
struct Pin {
    section: String,
    bytes: Vec<u8>,
    /// One bit for each of the [`variations`] of `bytes`, which is set if the decoder accepts it.
    accepted: Vec<u8>,
}

/// The result of a decoder, which cannot borrow its input in this form.
pub fn decoded(value: impl Debug) -> Option<String> {
    Some(format!("{value:?}"))
}

/// The bytes that `write` appends.
pub fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut bytes);
    bytes
}

impl Format {
    pub fn new(name: &'static str, versions: RangeInclusive<u32>, constant: &'static str) -> Self {
        Self {
            name,
            versions,
            constant,
            fixed_fields: &[],
            samples: Vec::new(),
        }
    }

    /// Exempts the fields whose other values need another version.
    pub fn with_fixed_fields(self, fixed_fields: &'static [&'static str]) -> Self {
        Self {
            fixed_fields,
            ..self
        }
    }

    /// Adds the samples of one type, and returns their bytes. `decode` returns [`decoded`], or `None` for an error.
    pub fn add<T: Debug>(
        &mut self,
        section: &str,
        samples: impl IntoIterator<Item = T>,
        encode: impl Fn(&T) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> Option<String>,
    ) -> Vec<Vec<u8>> {
        let samples = Vec::from_iter(samples);
        self.assert_fields_differ(&samples);
        for version in *self.versions.start()..*self.versions.end() {
            let pins = self.read(version).unwrap_or_default();
            for pin in pins.iter().filter(|pin| pin.section == section) {
                let (path, bytes) = (self.path(version), to_hex(&pin.bytes));
                let is_read = decode(&pin.bytes).is_some();
                assert!(is_read, "cannot read the {section} {bytes} of {path:?}");
            }
        }
        let encodings = Vec::from_iter(samples.iter().map(encode));
        for (sample, bytes) in samples.iter().zip(encodings.clone()) {
            let (text, remedy) = (format!("{sample:?}"), self.remedy());
            assert_eq!(
                decode(&bytes).as_ref(),
                Some(&text),
                "the {section} is not decoded as it was encoded. {remedy}"
            );
            let inputs = variations(&bytes);
            let bits = Vec::from_iter(inputs.iter().map(|input| decode(input).is_some()));
            let pack = |bits: &[bool]| bits.iter().fold(0, |byte, &bit| byte << 1 | u8::from(bit));
            let pin = Pin {
                section: section.to_owned(),
                bytes,
                accepted: bits.chunks(8).map(pack).collect(),
            };
            self.samples.push((pin, text));
        }
        encodings
    }

    pub fn assert_fields_differ(&self, samples: &[impl Debug]) {
        if let Some(field) = constant_field(samples, self.fixed_fields) {
            panic!(
                "{field} is the same in every sample. Vary it, so that the pins show whether it is \
                 encoded. {}",
                self.remedy()
            );
        }
    }

    /// Compares the samples with the pins. Under `make format-fixtures`, first records those of a new version.
    pub fn check(self) {
        let (version, remedy) = (*self.versions.end(), self.remedy());
        let path = self.path(version);
        if !path.exists() && env::var_os("RECORD_FORMATS").is_some() {
            let lines = self.samples.iter().map(|(pin, _)| pin.to_line());
            fs::write(&path, String::from_iter(lines)).unwrap();
        }
        let Some(pins) = self.read(version) else {
            panic!("{path:?} is missing; for a new version, run make format-fixtures");
        };
        for (pin, (today, sample)) in pins.iter().zip(&self.samples) {
            let (pinned, encoded) = (to_hex(&pin.bytes), to_hex(&today.bytes));
            assert!(
                pinned == encoded,
                "the encoding has changed, or this sample is new: {sample}\npinned: {pinned}\n today: \
                 {encoded}\n{remedy}"
            );
            let mut masks = today.accepted.iter().zip(&pin.accepted);
            assert!(
                masks.all(|(today, pinned)| today & !pinned == 0),
                "the decoder accepts a flipped bit or trailing bytes that it used to reject, in \
                 {sample}\n{remedy}"
            );
        }
        let (count, pinned) = (self.samples.len(), pins.len());
        assert!(
            count == pinned,
            "there are {count} samples, but {pinned} pins. {remedy}"
        );
    }

    fn remedy(&self) -> String {
        let (name, version, constant) = (self.name, self.versions.end(), self.constant);
        format!(
            "Any change to version {version} of the {name} format needs a new version: raise {constant}, and \
             see tests/fixtures/README.md"
        )
    }

    fn path(&self, version: u32) -> PathBuf {
        format!("tests/fixtures/formats/{}-{version}.txt", self.name).into()
    }

    fn read(&self, version: u32) -> Option<Vec<Pin>> {
        let text = fs::read_to_string(self.path(version)).ok()?;
        Some(text.lines().map(Pin::parse).collect())
    }
}

impl Pin {
    fn parse(line: &str) -> Self {
        let line = line.replace('*', &"0".repeat(ZEROS_PER_STAR));
        let words = Vec::from_iter(line.split(' '));
        Self {
            section: words[0].to_owned(),
            bytes: hex::decode(words[1]).unwrap(),
            accepted: hex::decode(words[2]).unwrap(),
        }
    }

    fn to_line(&self) -> String {
        let (bytes, accepted) = (to_hex(&self.bytes), to_hex(&self.accepted));
        format!("{} {bytes} {accepted}\n", self.section)
    }
}

fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes).replace(&"0".repeat(ZEROS_PER_STAR), "*")
}

/// The input with a flipped bit, with trailing bytes, or with both, which imitates a flag that announces a field.
fn variations(bytes: &[u8]) -> Vec<Vec<u8>> {
    let extended = |count| [bytes, &vec![1; count]].concat();
    let mut inputs = Vec::from_iter((1..=TRAILING_BYTES_MAX).map(extended));
    for count in [0, 1, 2, 4, 8, 16] {
        let flipped_bytes = if count == 0 {
            FLIPPED_BYTES_MAX
        } else {
            FLAG_BYTES_MAX
        };
        for bit in 0..8 * bytes.len().min(flipped_bytes) {
            let mut input = extended(count);
            input[bit / 8] ^= 1 << (bit % 8);
            inputs.push(input);
        }
    }
    inputs
}

/// Names a field, at any depth, that has only one value. It reads the indented output of `{:#?}`.
fn constant_field(samples: &[impl Debug], fixed_fields: &[&str]) -> Option<String> {
    let text = format!("{samples:#?}");
    let lines = Vec::from_iter(text.lines());
    // The lines between the brackets of the value that starts at a line.
    let inside = |at: usize| {
        let indent = |at: usize| lines[at].len() - lines[at].trim_start().len();
        (at + 1..lines.len()).take_while(move |&next| indent(next) > indent(at))
    };
    let mut values = BTreeMap::<String, BTreeSet<String>>::new();
    for (at, line) in lines.iter().enumerate() {
        let opening = line.trim().rsplit(": ").next().unwrap();
        let Some(owner) = opening.strip_suffix(" {").or(opening.strip_suffix('(')) else {
            continue;
        };
        let mut fields = inside(at);
        let mut position = 0;
        while let Some(start) = fields.next() {
            let rest = inside(start).count();
            // A value on several lines ends with its closing bracket.
            fields.by_ref().take(rest + rest.min(1)).for_each(drop);
            let value = String::from_iter(lines[start..=start + rest].iter().map(|own| own.trim()));
            let name = match lines[start].trim().split_once(": ") {
                Some((name, _)) => name.to_owned(),
                None => position.to_string(),
            };
            let is_fixed = CONSTANT_FIELDS.contains(&&*name) || fixed_fields.contains(&&*name);
            if !is_fixed && !value.ends_with("<redacted>,") {
                let field = format!("the field `{name}` of `{owner}`");
                values.entry(field).or_default().insert(value);
            }
            position += 1;
        }
    }
    let constant = values.into_iter().find(|(_, values)| values.len() == 1);
    constant.map(|(field, _)| field)
}

#[test]
fn a_field_with_one_value_is_found() {
    use ticketing_raftlog::raft::{Ballot, Body, EntryId};
    use ticketing_raftlog::{LogIndex, Term};

    let vote = |term, index, transfer| Body::Vote {
        last: EntryId {
            term: Term(term),
            index: LogIndex(index),
        },
        transfer,
    };
    let found = |other| constant_field(&[vote(1, 1, false), other], &[]);
    assert_eq!(found(vote(2, 2, true)), None);
    assert!(found(vote(2, 2, false)).unwrap().contains("`transfer`"));
    assert!(found(vote(2, 1, true)).unwrap().contains("`LogIndex`"));
    assert!(constant_field(&[Ballot::Granted, Ballot::Uncertain(Term(1))], &[]).is_some());
}
