//! The server side of the client handshake: a challenge-response proof of the client token.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_lite::future;
use ticketing_core::auth::credentials::{Credentials, Login};
use ticketing_core::auth::shared::Shared;
use ticketing_protocol::handshake::{
    ACCEPTED, AUTH_LEN, Mode, REFUSED, ServerHello, single_fingerprint, verify_client_auth,
};
use ticketing_protocol::limits::SLOT_UNKNOWN;
use ticketing_security::tls::Acceptor;

use crate::runtime::{self, Throttle};
use crate::security::capacity::{Admission, Capacity};
use crate::security::stream::ClientStream;

#[derive(Clone, Debug)]
pub struct HandshakeConfig {
    pub credentials: Shared<Credentials>,
    pub capacity: Capacity,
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
        credentials: Shared<Credentials>,
        capacity: Capacity,
        deadline: Duration,
        tls: Option<Shared<Acceptor>>,
    ) -> Self {
        Self {
            credentials,
            capacity,
            fingerprint: single_fingerprint(),
            mode: Mode::Single,
            slot: SLOT_UNKNOWN,
            deadline,
            tls,
        }
    }
}

/// Why a handshake failed. Only a wrong proof is sent a refusal, which clients take as permanent.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("wrong token or cluster fingerprint")]
    Refused,
    #[error("evicted at a connection limit")]
    Evicted,
    #[error("credential {0} is at its connection limit")]
    CredentialFull(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Runs the handshake on a fresh connection. `throttle` limits its use of the executor.
///
/// # Errors
/// The reason for which the caller must close the connection.
pub async fn accept(
    stream: &ClientStream,
    gate: &HandshakeConfig,
    throttle: &Throttle,
    admission: &mut Admission,
) -> Result<Login, Failure> {
    // Pass the futures by reference. Each wrapper would otherwise hold several copies, for as long
    // as the connection's task lives.
    let handshake = pin!(async {
        let evicted = async {
            admission.evicted().await;
            Err(Failure::Evicted)
        };
        let login = future::or(evicted, throttle.run(pin!(challenge(stream, gate)))).await?;
        if !admission.authenticate() {
            return Err(Failure::Evicted);
        }
        stream.write_all(&[ACCEPTED]).await?;
        Ok(login)
    });
    runtime::timeout(gate.deadline, handshake).await?
}

async fn challenge(stream: &ClientStream, gate: &HandshakeConfig) -> Result<Login, Failure> {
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
    let (credentials, mut proved) = (gate.credentials.get(), None);
    for (credential, token) in credentials.tokens() {
        if verify_client_auth(token.bytes(), &gate.fingerprint, &hello, &proof) {
            proved = Some((credential, token));
        }
    }
    let Some((credential, token)) = proved else {
        // The attempt must be logged even if the caller has already reset the connection.
        let _ = stream.write_all(&[REFUSED]).await;
        stream.finish();
        return Err(Failure::Refused);
    };
    Login::new(credential, token).ok_or_else(|| Failure::CredentialFull(credential.name.clone()))
}
