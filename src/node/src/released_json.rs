//! Checks the JSON that nodes exchange or store against the releases' examples in `tests/fixtures/json-examples`.
//!
//! A new optional field needs no new version, because an older release ignores it.

use std::fs;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ticketing_core::channels::admin::AdminResult;
use ticketing_core::channels::inspect::LockStatus;
use ticketing_core::peers::Profile;

use crate::admin::{NodeStatus, Rooms};

const EXAMPLES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/fixtures/json-examples"
);
/// The one object in which a release refuses unknown fields: the change of a room in a relayed command.
const ROOM_CHANGE: &str = "/request/request/command/submission/settings";

/// Each example of this kind must be read as a `T`, and written again with all of its fields.
pub(crate) fn check<T: Serialize + DeserializeOwned>(kind: &str) {
    let files = fs::read_dir(EXAMPLES).unwrap();
    let text =
        String::from_iter(files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()));
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    let examples = Vec::from_iter(lines.filter(|(own, _)| *own == kind));
    assert!(!examples.is_empty(), "there is no example of {kind}");
    for (_, example) in examples {
        let read: T = serde_json::from_str(example).unwrap_or_else(|error| {
            panic!("a release's {kind} is not read: {error}; make new fields optional\n{example}")
        });
        let (written, released) = (json!(read), example.parse::<Value>().unwrap());
        assert!(
            includes(&written, &released),
            "a release needs a field of {kind} that is no longer written\nreleased: {released}\n   today: {written}"
        );
        assert_eq!(
            written.pointer(ROOM_CHANGE),
            released.pointer(ROOM_CHANGE),
            "a release refuses unknown settings of a room; omit a new one unless it is set"
        );
    }
}

/// Whether the values are equal, apart from fields that only `new` has.
fn includes(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(name, old)| new.get(name).is_some_and(|new| includes(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| includes(new, old))
        }
        _ => new == old,
    }
}

#[test]
fn the_profiles_of_every_release_are_read_and_written() {
    check::<Profile>("profile");
}

#[test]
fn the_relayed_replies_of_every_release_are_read_and_written() {
    check::<AdminResult>("result");
    check::<NodeStatus>("status");
    check::<Vec<LockStatus>>("locks");
    check::<Rooms>("rooms");
}

#[test]
fn only_an_added_field_is_compatible() {
    let old = json!([{"a": 1, "b": null}]);
    assert!(includes(&json!([{"a": 1, "b": null, "c": 2}]), &old));
    assert!(!includes(&json!([{"a": 1}]), &old));
    assert!(!includes(&json!([{"a": "1", "b": null}]), &old));
}
