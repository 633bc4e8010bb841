//! Each line is a `Cookie` header. None may forge a visitor, or hide a genuine cookie beside it.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ticketing_gateway::rooms::cookie::{Signer, Visitor};
use ticketing_protocol::extension::SigningKey;

/// The only visitor whose signature is in the corpus.
const GENUINE: Visitor = Visitor {
    number: 7,
    issued_s: 10,
    position: 3,
    ends_s: 100,
};

fuzz_target!(|bytes: &[u8]| {
    let signer = Signer::new("shop/a:b", &SigningKey([1; 32]));
    let read = |bytes: &[u8]| signer.read(bytes.split(|&byte| byte == b'\n'), 0);
    assert!(read(bytes).is_none_or(|it| it == GENUINE));

    let (before, after) = bytes.split_at(bytes.len() / 2);
    let set_cookie = signer.write(GENUINE, false);
    let pair = set_cookie.split(';').next().unwrap().as_bytes();
    assert_eq!(read(&[before, pair, after].join(&b';')), Some(GENUINE));
});
