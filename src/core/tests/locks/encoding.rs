//! Tests for the command encoding and the proposal buffer.

use proptest::prelude::*;
use ticketing_core::locks::command::{COMMAND_BYTES_MAX, COMMAND_BYTES_MIN};
use ticketing_core::locks::limits::{KEY_BYTES_MAX, LEASE_MS_MAX};
use ticketing_core::locks::{Command, CommandError, KeySet};

use crate::key_set;

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    command.encode(&mut out);
    out
}

fn command<'a>(kind: u8, key: &'a [u8], lease_ms: u32, token: u64) -> Command<'a> {
    match kind {
        0 => Command::Grant {
            key,
            lease_ms,
            attempt: None,
            max_holders: Default::default(),
            credential: 0,
        },
        1 => Command::Release { key, token },
        _ => Command::Expire { key, token },
    }
}

#[test]
fn the_layout_of_sets_is_fixed() {
    let bytes = key_set(["a", "bc"]);
    let keys = KeySet::parse(&bytes).expect("a set");
    let grant = encoded(Command::GrantSet {
        keys,
        lease_ms: 0x0001_0203,
        attempt: None,
        modes: Default::default(),
        credential: 0,
    });
    assert_eq!(grant, b"\x04\0\0\0\x03\x02\x01\0\x02\x01a\x02bc");
    let token = 0x0102_0304_0506_0708;
    let release = encoded(Command::ReleaseSet { keys, token });
    let expire = encoded(Command::ExpireSet { keys, token });
    let rest = b"\0\0\0\0\0\0\0\x08\x07\x06\x05\x04\x03\x02\x01\x02\x01a\x02bc";
    assert_eq!((release[0], &release[1..]), (5, &rest[..]));
    assert_eq!((expire[0], &expire[1..]), (6, &rest[..]));
    for payload in [&grant, &release, &expire] {
        let command = Command::decode(payload).expect("a command");
        assert_eq!((command.key(), command.keys()), (&b"a"[..], Some(keys)));
        assert_eq!(&encoded(command), payload);
    }
}

#[test]
fn the_layout_of_owners_is_fixed() {
    let grant = Command::Grant {
        key: b"k",
        lease_ms: 5,
        attempt: Some(crate::attempt(7, 2)),
        max_holders: Default::default(),
        credential: 0,
    };
    let mut bytes = encoded(grant);
    assert_eq!(
        bytes,
        [
            &b"\x81\x01\0\0\x05\0\0\0"[..],
            &[0xc1; 16],
            b"\x07\0\0\0\0\0\0\0\x02\0\0\0k"
        ]
        .concat()
    );
    assert_eq!(Command::decode(&bytes), Ok(grant));
    assert_eq!(Command::decode(&bytes[..32]), Err(CommandError::Owner));
    bytes[32] = 0;
    assert_eq!(Command::decode(&bytes), Err(CommandError::Owner));
    bytes[0] = 0x82;
    assert_eq!(Command::decode(&bytes), Err(CommandError::Kind(0x82)));
}

#[test]
fn the_largest_set_is_the_longest_command() {
    let keys: Vec<Vec<u8>> = (0..16)
        .map(|number| format!("{number:0128}").into_bytes())
        .collect();
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let bytes = key_set(keys);
    let keys = KeySet::parse(&bytes).expect("a set");
    let largest = encoded(Command::GrantSet {
        keys,
        lease_ms: 1,
        attempt: Some(crate::attempt(0, 1)),
        modes: crate::sharing(&[0], false).modes,
        credential: 1,
    });
    assert_eq!(largest.len(), COMMAND_BYTES_MAX);
    assert!(Command::decode(&largest).is_ok());
}

#[test]
fn reports_malformed_key_set_commands() {
    let bytes = key_set(["a", "bc"]);
    let keys = KeySet::parse(&bytes).expect("a set");
    let grant = encoded(Command::GrantSet {
        keys,
        lease_ms: 1,
        attempt: None,
        modes: Default::default(),
        credential: 0,
    });
    let changed = |at: usize, byte: u8| {
        let mut payload = grant.clone();
        payload[at] = byte;
        Command::decode(&payload).map(|_| ())
    };
    assert_eq!(changed(0, 7), Err(CommandError::Kind(7)));
    assert_eq!(changed(1, 1), Err(CommandError::Reserved));
    assert_eq!(changed(2, 2), Err(CommandError::Reserved));
    assert_eq!(changed(4, 0), Err(CommandError::Lease(0)));
    assert_eq!(changed(8, 1), Err(CommandError::KeySet));
    assert_eq!(changed(8, 17), Err(CommandError::KeySet));
    assert_eq!(
        changed(10, b'c'),
        Err(CommandError::KeySet),
        "keys out of order should be rejected"
    );
    let longer = [&grant[..], &[0; 8]].concat();
    assert_eq!(
        Command::decode(&longer),
        Err(CommandError::Length {
            expected: 14,
            actual: 22
        })
    );
    let mut release = encoded(Command::ReleaseSet { keys, token: 1 });
    release[8] = 0;
    assert_eq!(Command::decode(&release), Err(CommandError::ZeroToken));
}

#[test]
fn the_layout_is_fixed() {
    let grant = Command::Grant {
        key: b"seat-1",
        lease_ms: 0x0001_0203,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    };
    assert_eq!(encoded(grant), b"\x01\x06\0\0\x03\x02\x01\0seat-1");
    let release = Command::Release {
        key: b"12345678",
        token: 0x0102_0304_0506_0708,
    };
    assert_eq!(
        encoded(release),
        b"\x02\x08\0\0\0\0\0\0\x08\x07\x06\x05\x04\x03\x02\x0112345678"
    );
    let expire = Command::Expire {
        key: b"k",
        token: 1,
    };
    assert_eq!(encoded(expire), b"\x03\x01\0\0\0\0\0\0\x01\0\0\0\0\0\0\0k");
}

#[test]
fn validates_field_ranges() {
    let longest = [b'x'; KEY_BYTES_MAX];
    let largest = encoded(Command::Release {
        key: &longest,
        token: u64::MAX,
    });
    assert_eq!(largest.len(), 16 + KEY_BYTES_MAX);
    assert!(Command::decode(&largest).is_ok());

    let grant = encoded(Command::Grant {
        key: b"k",
        lease_ms: LEASE_MS_MAX,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    });
    assert!(Command::decode(&grant).is_ok());
    let changed = |at: usize, bytes: &[u8]| {
        let mut payload = grant.clone();
        payload[at..at + bytes.len()].copy_from_slice(bytes);
        Command::decode(&payload).map(|_| ())
    };
    assert_eq!(changed(0, &[0]), Err(CommandError::Kind(0)));
    assert_eq!(changed(0, &[7]), Err(CommandError::Kind(7)));
    assert_eq!(
        changed(0, &[2]),
        Err(CommandError::Length {
            expected: 16,
            actual: 9
        })
    );
    assert_eq!(changed(1, &[0]), Err(CommandError::KeyLength(0)));
    assert_eq!(changed(1, &[129]), Err(CommandError::KeyLength(129)));
    assert_eq!(
        changed(1, &[9]),
        Err(CommandError::Length {
            expected: 17,
            actual: 9
        })
    );
    assert_eq!(
        changed(4, &0_u32.to_le_bytes()),
        Err(CommandError::Lease(0))
    );
    assert_eq!(
        changed(4, &(LEASE_MS_MAX + 1).to_le_bytes()),
        Err(CommandError::Lease(250_001))
    );
    assert_eq!(
        Command::decode(&grant[..7]),
        Err(CommandError::Length {
            expected: 8,
            actual: 7
        })
    );

    let mut expire = encoded(Command::Expire {
        key: b"k",
        token: 1,
    });
    for at in 2..=4 {
        expire[at] = 1;
        assert_eq!(Command::decode(&expire), Err(CommandError::Reserved));
        expire[at] = 0;
    }
    expire[8] = 0;
    assert_eq!(Command::decode(&expire), Err(CommandError::ZeroToken));
}

#[test]
#[should_panic(expected = "key length")]
fn encode_rejects_long_key() {
    encoded(Command::Grant {
        key: &[b'x'; KEY_BYTES_MAX + 1],
        lease_ms: 1,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    });
}

#[test]
#[should_panic(expected = "lease")]
fn encode_rejects_long_lease() {
    encoded(Command::Grant {
        key: b"k",
        lease_ms: LEASE_MS_MAX + 1,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    });
}

proptest! {
    #[test]
    fn commands_round_trip(
        kind in 0..3_u8,
        key in prop::collection::vec(any::<u8>(), 1..=KEY_BYTES_MAX),
        lease_ms in 1..=LEASE_MS_MAX,
        token in 1..=u64::MAX,
    ) {
        let command = command(kind, &key, lease_ms, token);
        let payload = encoded(command);
        prop_assert!(payload.len() >= COMMAND_BYTES_MIN);
        prop_assert_eq!(Command::decode(&payload), Ok(command));
    }

    /// Decoding arbitrary bytes never panics, and accepts only canonical encodings.
    #[test]
    fn any_bytes_decode_or_fail(
        kind in prop_oneof![0..5_u8, 128..133_u8],
        key_len in prop_oneof![0..20_u8, any::<u8>()],
        zeros in prop_oneof![3 => Just([0_u8; 2]), 1 => any::<[u8; 2]>()],
        rest in prop::collection::vec(prop_oneof![Just(0_u8), any::<u8>()], 0..160),
    ) {
        let mut payload = vec![kind, key_len, zeros[0], zeros[1]];
        payload.extend(rest);
        for len in 0..=payload.len() {
            if let Ok(command) = Command::decode(&payload[..len]) {
                prop_assert_eq!(encoded(command), &payload[..len]);
            }
        }
    }
}
