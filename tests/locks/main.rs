//! Tests of the lock table through its public API. They use no I/O or real time.

mod encoding;
mod foreign;
mod limits;
mod matrix;
mod model;
mod random;
mod requests;
mod script;
mod set_requests;
mod sets;
mod snapshot;
mod step_down;

use ticketing::locks::{Attempt, ClientId, Origin, Owner};

fn attempt(acquire_id: u64, number: u32) -> Attempt {
    let client = ClientId([0xc1; 16]);
    Attempt {
        owner: Owner { client, acquire_id },
        number: number.try_into().expect("a positive number"),
    }
}

fn origin(request_id: u64) -> Origin {
    Origin {
        shard: 3,
        connection: 4,
        generation: 5,
        request_id,
    }
}

/// Encodes a key set without sorting or validating it.
fn key_set(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut bytes = vec![0];
    for key in keys {
        bytes[0] += 1;
        bytes.push(key.as_ref().len() as u8);
        bytes.extend_from_slice(key.as_ref());
    }
    bytes
}
