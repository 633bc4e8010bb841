//! The server side of the client handshake: a challenge-response proof of the client token.

use std::io;
use std::time::Duration;

use ticketing_protocol::handshake::{
    ACCEPTED, AUTH_LEN, Mode, REFUSED, ServerHello, single_fingerprint, verify_client_auth,
};
use ticketing_protocol::limits::SLOT_UNKNOWN;

use crate::runtime::{self, Throttle};
use crate::security::shared::Shared;
use crate::security::tls::{Acceptor, ClientStream};
use crate::security::token::{Token, Tokens};

#[derive(Clone, Debug)]
pub struct HandshakeConfig {
    /// The accepted client tokens.
    pub tokens: Shared<Tokens>,
    /// The cluster fingerprint that the client's proof must include.
    pub fingerprint: [u8; 32],
    /// Single or cluster mode, sent in the hello.
    pub mode: Mode,
    /// This node's slot, sent in the hello.
    pub slot: u8,
    /// How long the whole handshake may take, TLS included.
    pub deadline: Duration,
    /// TLS, if clients must use it.
    pub tls: Option<Shared<Acceptor>>,
}

impl HandshakeConfig {
    #[must_use]
    pub fn single(
        tokens: Shared<Tokens>,
        deadline: Duration,
        tls: Option<Shared<Acceptor>>,
    ) -> Self {
        Self {
            tokens,
            fingerprint: single_fingerprint(),
            mode: Mode::Single,
            slot: SLOT_UNKNOWN,
            deadline,
            tls,
        }
    }
}

/// How a handshake ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client knows the token.
    Accepted,
    /// The client failed to prove that it knows the token, and was sent a refusal.
    Refused,
    /// The connection failed or timed out. The server sends no refusal, because the client would
    /// take it for a permanent error.
    Dropped,
}

/// Runs the handshake on a fresh connection. `throttle` limits its use of the executor.
pub async fn accept(stream: &ClientStream, gate: &HandshakeConfig, throttle: &Throttle) -> Outcome {
    match runtime::timeout(gate.deadline, throttle.run(challenge(stream, gate))).await {
        Ok(Ok(true)) => Outcome::Accepted,
        Ok(Ok(false)) => Outcome::Refused,
        Ok(Err(_)) | Err(_) => Outcome::Dropped,
    }
}

async fn challenge(stream: &ClientStream, gate: &HandshakeConfig) -> io::Result<bool> {
    let mut nonce = [0; 16];
    getrandom::fill(&mut nonce).map_err(|error| io::Error::other(error.to_string()))?;
    let hello = ServerHello {
        mode: gate.mode,
        slot: gate.slot,
        nonce,
    };
    stream.write_all(&hello.encode()).await?;
    let mut proof = [0; AUTH_LEN];
    stream.read_exact(&mut proof).await?;
    // Try every token, so that timing does not reveal which one matched.
    let tokens = gate.tokens.get();
    let proves =
        |token: &Token| verify_client_auth(token.bytes(), &gate.fingerprint, &hello, &proof);
    let authenticated = tokens.iter().filter(|token| proves(token)).count() > 0;
    stream
        .write_all(&[if authenticated { ACCEPTED } else { REFUSED }])
        .await?;
    if !authenticated {
        stream.finish();
    }
    Ok(authenticated)
}
