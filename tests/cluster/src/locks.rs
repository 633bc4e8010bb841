//! Bulk lock operations for setting up and checking cluster state.

use ticketing_core::limits::SEGMENT_BYTES;
use ticketing_harness::{RawClient, Result, TIMEOUT, raw};
use ticketing_protocol::Reply;

use crate::nodes::Cluster;

/// The longest lease allowed, so that none expires during a scenario.
const LEASE_S: u8 = 250;
/// Few enough acquires at once that the server does not shed them.
const PIPELINE_DEPTH: usize = 256;

/// A held key and its fencing token.
pub type Held = (String, u64);

/// Acquires a free key and returns its token.
pub fn hold(client: &mut RawClient, key: &str, lease_s: u8) -> Result<u64> {
    client.send_acquire(key, 0, lease_s);
    match client.try_reply(TIMEOUT) {
        Ok(Reply::Acquired { token, .. }) => Ok(token),
        other => Err(format!("{key} was not granted: {other:?}")),
    }
}

/// Acquires `count` free keys of about 100 bytes each.
pub fn acquire(cluster: &Cluster, prefix: &str, count: usize) -> Result<Vec<Held>> {
    let keys: Vec<_> = (0..count).map(|n| format!("{prefix}-{n:0>92}")).collect();
    let encode = |id, key: &String| raw::acquire(id, key, 0, LEASE_S);
    pipeline(cluster, &keys, encode, |key, reply| match reply {
        Reply::Acquired { token, .. } => Ok((key.clone(), token)),
        other => Err(format!("{key} was not granted: {other:?}")),
    })
}

/// Checks that none of the keys can be acquired.
pub fn check_held(cluster: &Cluster, held: &[Held]) -> Result {
    let encode = |id, (key, _): &Held| raw::acquire(id, key, 0, LEASE_S);
    pipeline(cluster, held, encode, |(key, _), reply| match reply {
        Reply::Busy { .. } => Ok(()),
        other => Err(format!("expected Busy for held key {key}, got {other:?}")),
    })
    .map(drop)
}

/// Releases the locks, failing if any was lost.
pub fn release_all(cluster: &Cluster, held: &[Held]) -> Result {
    let encode = |id, (key, token): &Held| raw::release(id, key, *token);
    pipeline(cluster, held, encode, |(key, _), reply| match reply {
        Reply::Released { .. } => Ok(()),
        other => Err(format!("{key} was not released: {other:?}")),
    })
    .map(drop)
}

/// Writes past the first log segment, which `cluster init` always creates at the default size.
pub fn fill_first_segment(cluster: &Cluster) -> Result {
    let names: Vec<_> = (0..256 * 16).map(|n| format!("{n:0>120}")).collect();
    let keys: Vec<_> = names.iter().map(String::as_str).collect();
    let sets: Vec<_> = keys.chunks(16).collect();
    let bytes_per_round = 2 * names.concat().len();
    for _ in (0..SEGMENT_BYTES).step_by(bytes_per_round) {
        let encode = |id, set: &&[&str]| raw::acquire_set(id, set, 0, LEASE_S);
        let held = pipeline(cluster, &sets, encode, |set, reply| match reply {
            Reply::SetAcquired { token, .. } => Ok((*set, token)),
            other => Err(format!("a key set was not granted: {other:?}")),
        })?;
        let encode = |id, (set, token): &(&[&str], u64)| raw::release_set(id, set, *token);
        pipeline(cluster, &held, encode, |_, reply| match reply {
            Reply::SetReleased { .. } => Ok(()),
            other => Err(format!("a key set was not released: {other:?}")),
        })?;
    }
    Ok(())
}

/// Sends the leader one request per item and returns the checked replies in item order.
fn pipeline<T, R>(
    cluster: &Cluster,
    items: &[T],
    encode: impl Fn(u64, &T) -> Vec<u8>,
    check: impl Fn(&T, Reply) -> Result<R>,
) -> Result<Vec<R>> {
    let mut client = cluster.connect_leader()?;
    let mut requests = (1..).zip(items).map(|(id, item)| encode(id, item));
    client.send_bytes(&Vec::from_iter(requests.by_ref().take(PIPELINE_DEPTH)).concat());
    let mut replies = Vec::new();
    for _ in items {
        let reply = client.try_reply(TIMEOUT);
        replies.push(reply.map_err(|error| format!("no reply: {error}"))?);
        if let Some(request) = requests.next() {
            client.send_bytes(&request);
        }
    }
    replies.sort_by_key(|reply| reply.request_id());
    (1..)
        .zip(items)
        .zip(replies)
        .map(|((id, item), reply)| match reply.request_id() == Some(id) {
            true => check(item, reply),
            false => Err(format!("expected a reply to request {id}, got {reply:?}")),
        })
        .collect()
}
