//! Tests of the lock table through its public API. They use no I/O or real time.

mod encoding;
mod foreign;
mod limits;
mod matrix;
mod model;
mod queueing;
mod random;
mod regrants;
mod requests;
mod script;
mod set_requests;
mod sets;
mod sharing;
mod snapshot;
mod step_down;

use ticketing_core::locks::{
    Attempt, ClientId, ConnectionId, Dismissal, LockTable, MaxHolders, Operation, Origin, Owner,
    Reason, Request, Sharing, TableLimits, Waiter,
};

/// An empty table that checks its invariants after each call.
fn checked_table(limits: TableLimits) -> LockTable {
    LockTable::new(
        TableLimits {
            checks_invariants: true,
            ..limits
        },
        0,
    )
}

fn attempt(acquire_id: u64, number: u32) -> Attempt {
    let client = ClientId([0xc1; 16]);
    Attempt {
        sender: 0,
        owner: Owner { client, acquire_id },
        number: number.try_into().expect("a positive number"),
    }
}

/// An attempt of a named acquire, from the call `sender`.
fn named(name: ClientId, sender: u64, number: u32) -> Attempt {
    let Attempt { owner, number, .. } = attempt(sender, number);
    Attempt::new(owner, number, Some(name))
}

fn origin(request_id: u64) -> Origin {
    ConnectionId::default().origin(3, request_id)
}

fn request_id(origin: Origin) -> u64 {
    match origin {
        Origin::Client { request_id, .. } => request_id,
        _ => panic!("{origin:?} is not a client"),
    }
}

fn acquire(
    origin: Origin,
    arrived_ms: u64,
    hash: u64,
    key: &[u8],
    waiter: impl Into<Waiter>,
    lease_s: u8,
) -> Request<'_> {
    let waiter = waiter.into();
    let operation = Operation::Acquire { waiter, lease_s };
    Request::new(origin, arrived_ms, hash, key, operation)
}

fn release(origin: Origin, arrived_ms: u64, hash: u64, key: &[u8], token: u64) -> Request<'_> {
    Request::new(origin, arrived_ms, hash, key, Operation::Release { token })
}

/// `limits` has each key's `max_holders`, or 0 for a shared lock.
fn sharing(limits: &[u32], dismissible: bool) -> Sharing {
    let mode = |&limit| MaxHolders::permits(limit).unwrap_or(MaxHolders::SHARED);
    Sharing {
        modes: limits.iter().map(mode).collect(),
        dismissible,
        watches_position: false,
    }
}

/// Dismisses the waiters of the keys in the bit mask.
fn dismissal(keys: u16, duration_ms: u16) -> Dismissal {
    Dismissal {
        keys,
        duration_ms,
        reason: Reason::new("sold out"),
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

/// The proposed commands one by one, except that a removal shares a group with the next holder's Grant.
fn handoffs(proposals: &ticketing_core::locks::Proposals) -> Vec<Vec<&[u8]>> {
    use ticketing_core::locks::Command::{self, Expire, Grant, Release};
    let payloads = Vec::from_iter(proposals.payloads());
    let groups = payloads.chunk_by(|a, b| match [a, b].map(|it| Command::decode(it).unwrap()) {
        [
            Release { key, .. } | Expire { key, .. },
            Grant { key: next, .. },
        ] => key == next,
        _ => false,
    });
    groups.map(Vec::from).collect()
}

/// Does what the shard does with the replies to clients that have disconnected.
fn return_undelivered(
    table: &mut LockTable,
    out: &mut ticketing_core::locks::Outputs,
    is_gone: impl Fn(Origin) -> bool,
) {
    while let Some(position) = out.replies.iter().position(|it| is_gone(it.0)) {
        if let (_, ticketing_core::locks::LockReply::Acquired { grant, .. }) =
            out.replies.remove(position)
        {
            table.undelivered(0, grant, out);
        }
    }
}
