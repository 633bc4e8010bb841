//! Each line is a `Cookie` header. None may forge a visitor, or hide a genuine cookie beside it.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ticketing_core::rooms::Network;
use ticketing_gateway::rooms::cookie::{Scope, Signer};
use ticketing_gateway::rooms::visitor::{Bearer, Pass, Visitor};
use ticketing_protocol::extension::SigningKey;

/// The only visitor whose signature is in the corpus.
const GENUINE: Visitor = Visitor::Admitted(Pass {
    bearer: Bearer::Called {
        number: 7,
        home: Network(0xc000_0201_0000_0020),
    },
    issued_s: 10,
    ends_s: 100,
    first_ends_s: 90,
    generation: 2,
});

fuzz_target!(|bytes: &[u8]| {
    let signer = Signer::new("shop/a:b", &SigningKey([1; 32]));
    let read = |bytes: &[u8]| signer.read(bytes.split(|&byte| byte == b'\n'), Scope::default());
    assert!(read(bytes).iter().all(|&it| it == GENUINE));

    let set_cookie = signer.write(GENUINE, Scope::default());
    let pair = set_cookie.split(';').next().unwrap().as_bytes();
    for parts in [[bytes, pair], [pair, bytes]] {
        assert_eq!(read(&parts.join(&b';')), [GENUINE]);
    }
});
