//! A place: the state of an acquire that its caller keeps between requests, so that gateways need share
//! nothing (`docs/adr/0026-places.md`).

use bytes::{Buf as _, BufMut as _};
use subtle::ConstantTimeEq as _;
use ticketing_client::Sequence;
use ticketing_core::auth::token::AuthToken;

const FIELDS_BYTES: usize = 4 + 16 + 8 + 4 + 2 + 8 + 4;
const SIGNATURE_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// The number of the request that this place answered.
    pub attempt: u32,
    /// `None` until the leader has queued the acquire.
    pub sequence: Option<Sequence>,
    /// The end of the wait in Unix time, or 0 for a wait of 0.
    pub deadline_ms: u64,
    /// The last known position.
    pub ahead: Option<u32>,
    /// The last advised time until the next poll.
    pub interval_ms: u16,
    /// When that poll is due, in Unix time.
    pub due_ms: u64,
    /// A digest of the modes and the lease.
    pub terms: u32,
}

/// Signs the places of one acquire. A buyer who sees a place can neither alter it nor use it elsewhere.
pub(super) struct Signer<'a> {
    pub secret: &'a AuthToken,
    /// A digest of the cluster's domain, the id and the keys.
    pub subject: [u8; 32],
}

impl Signer<'_> {
    pub fn encode(&self, place: Place) -> String {
        let mut bytes = Vec::with_capacity(FIELDS_BYTES + SIGNATURE_BYTES);
        bytes.put_u32(place.attempt);
        bytes.put_u64(place.sequence.map_or(0, |it| it.term));
        bytes.put_u64(place.sequence.map_or(0, |it| it.arrival));
        bytes.put_u64(place.deadline_ms);
        bytes.put_u32(place.ahead.unwrap_or(u32::MAX));
        bytes.put_u16(place.interval_ms);
        bytes.put_u64(place.due_ms);
        bytes.put_u32(place.terms);
        bytes.put_slice(&self.sign(&bytes)[..SIGNATURE_BYTES]);
        hex::encode(bytes)
    }

    /// `None` unless a signer with the same secret and subject wrote `text`.
    pub fn decode(&self, text: &str) -> Option<Place> {
        let mut bytes = [0; FIELDS_BYTES + SIGNATURE_BYTES];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        let (mut fields, signature) = bytes.split_at(FIELDS_BYTES);
        bool::from(self.sign(fields)[..SIGNATURE_BYTES].ct_eq(signature)).then(|| Place {
            attempt: fields.get_u32(),
            sequence: Some(Sequence {
                term: fields.get_u64(),
                arrival: fields.get_u64(),
            })
            .filter(|it| it.arrival != 0),
            deadline_ms: fields.get_u64(),
            ahead: Some(fields.get_u32()).filter(|&it| it != u32::MAX),
            interval_ms: fields.get_u16(),
            due_ms: fields.get_u64(),
            terms: fields.get_u32(),
        })
    }

    fn sign(&self, fields: &[u8]) -> [u8; 32] {
        self.secret
            .derive(&[b"TCK/PLACE", &self.subject[..], fields].concat())
    }
}
