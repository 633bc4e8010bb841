//! Random bytes from the kernel.

use ticketing_core::fatal::Fatal;

use super::exit::exit;

/// A random ID or seed of `N` bytes.
pub(super) fn random_id<const N: usize>() -> [u8; N] {
    let mut id = [0; N];
    random(&mut id);
    id
}

/// A secret hash seed, so that clients cannot choose colliding keys.
pub(super) fn secret_seed() -> u64 {
    let mut seed = [0; 8];
    random(&mut seed);
    u64::from_le_bytes(seed)
}

fn random(bytes: &mut [u8]) {
    if let Err(error) = getrandom::fill(bytes) {
        exit(
            Fatal::Environment,
            format_args!("cannot get random bytes from the kernel: {error}"),
        );
    }
}
