//! Lists such as `a:5225, b:5225`.

use std::ffi::OsStr;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Arg, Command};

/// The items of one occurrence of a flag.
#[derive(Clone, Debug)]
pub struct List<T>(pub Vec<T>);

/// Parses a list, and each of its items with `item`.
pub fn list<P: TypedValueParser>(item: P) -> impl TypedValueParser<Value = List<P::Value>> {
    ListParser(item)
}

/// The items of all occurrences of a flag.
#[must_use]
pub fn items<T: Clone>(lists: &[List<T>]) -> Vec<T> {
    lists.iter().flat_map(|list| &list.0).cloned().collect()
}

/// Splits at commas and whitespace. A final comma is allowed.
///
/// # Errors
/// An item is empty, as an unset shell variable leaves it.
pub fn split(text: &str) -> Result<Vec<&str>, &'static str> {
    let text = text.trim();
    let parts = text.strip_suffix(',').unwrap_or(text).split(',');
    if parts.clone().any(|part| part.trim().is_empty()) {
        return Err("an item is empty; write the list like a,b,c");
    }
    Ok(parts.flat_map(str::split_whitespace).collect())
}

#[derive(Clone)]
struct ListParser<P>(P);

impl<P: TypedValueParser> TypedValueParser for ListParser<P> {
    type Value = List<P::Value>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let words = StringValueParser::new()
            .try_map(|text| {
                split(&text).map(|words| Vec::from_iter(words.into_iter().map(str::to_owned)))
            })
            .parse_ref(command, arg, value)?;
        let parse = |word: &String| self.0.parse_ref(command, arg, word.as_ref());
        Result::from_iter(words.iter().map(parse)).map(List)
    }
}

#[test]
fn commas_and_whitespace_separate_items() {
    for text in ["a,b", "a, b", " a ,b, ", "a b", "a\r\nb\r\n", "a,\u{a0}b"] {
        assert_eq!(split(text), Ok(vec!["a", "b"]), "{text:?}");
    }
    for text in ["", " ", ",", ",a", "a,,b", "a, ,b"] {
        assert!(split(text).is_err(), "{text:?}");
    }
}
