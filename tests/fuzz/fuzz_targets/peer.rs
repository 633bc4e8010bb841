//! Fuzzes the peer frame parser. It must not panic or over-read, and accepted frames must re-encode
//! to the same bytes.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ticketing_core::peers::wire::{HEADER_BYTES, Parsed, parse};

fuzz_target!(|bytes: &[u8]| {
    check(bytes);
    if let Some(frame) = sealed(bytes) {
        check(&frame);
    }
});

fn check(bytes: &[u8]) {
    match parse(bytes) {
        Parsed::Incomplete { need } => assert!(need > bytes.len()),
        Parsed::Malformed(_) => {}
        Parsed::Frame { frame, consumed } => {
            let mut round_tripped = Vec::new();
            frame.encode(&mut round_tripped);
            assert_eq!(round_tripped, &bytes[..consumed]);
        }
    }
}

/// Fixes the length and checksum, which random input would almost never get right.
fn sealed(bytes: &[u8]) -> Option<Vec<u8>> {
    let body = bytes.len().checked_sub(HEADER_BYTES)?;
    let mut frame = bytes.to_vec();
    frame[..4].copy_from_slice(&(body as u32).to_le_bytes());
    frame[5..8].fill(0);
    frame[16..24].fill(0);
    let crc = crc32c::crc32c(&frame);
    frame[16..20].copy_from_slice(&crc.to_le_bytes());
    Some(frame)
}
