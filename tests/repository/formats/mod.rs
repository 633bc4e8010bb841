//! No binary format changes without a new version; see `tests/fixtures/README.md`.
//!
//! Each test encodes samples, and compares them with the *pins*: the bytes in `tests/fixtures/formats` for the
//! format's current version. A new field or variant that the samples do not use would change no byte, so:
//!
//! - Every enum is sampled with `every_variant!`, which does not compile without a sample of each variant.
//! - Every field must differ between the samples, so it cannot always have a default that the encoder omits. Most
//!   samples are therefore functions of a small number `n`.
//! - The decoder must still reject what it rejected, such as an unknown flag or trailing bytes.

/// Builds an array with one value of each of an enum's variants.
macro_rules! every_variant {
    ($type:ident: $($variant:ident $(($($items:tt)*))? $({$($fields:tt)*})?),+ $(,)?) => {{
        let values = [$($type::$variant $(($($items)*))? $({$($fields)*})?),+];
        match values[0] { $($type::$variant { .. } => {})+ } // Add a sample of a new variant at the call site.
        values
    }};
}

mod cookies;
mod data_files;
mod peer;
mod pins;
mod segment;
mod snapshot;
mod values;

/// The functions to which `source` passes `argument` as their only argument.
fn functions_given<'a>(source: &'a str, argument: &str) -> Vec<&'a str> {
    let is_delimiter = |letter: char| !letter.is_alphanumeric() && !"_:".contains(letter);
    let call = format!("({argument})");
    let names = source
        .match_indices(&call)
        .filter_map(|(at, _)| source[..at].rsplit(is_delimiter).next());
    names.collect()
}

/// A command or a snapshot section with a type of its own would be in no sample.
#[test]
fn a_shard_applies_only_what_the_samples_cover() {
    let source = include_str!("../../../src/core/src/shard/messages.rs");
    assert_eq!(
        functions_given(source, "payload"),
        [
            "RoomCommand::name_in",
            "RoomCommand::decode",
            "Command::decode"
        ],
        "a new kind of command needs samples in segment.rs, and a new version: raise CommandFormat::NEWEST"
    );
    assert_eq!(
        functions_given(source, "&restored.locks"),
        ["commands_in_chunk", "held_locks"],
        "a new snapshot section needs samples in snapshot.rs, and a new version: raise format::SNAPSHOT"
    );
}
