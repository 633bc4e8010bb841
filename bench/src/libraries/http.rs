//! Crowds through the HTTP API. The cost is the gateway's.

use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use ticketing_harness::{Cluster, Gateway};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::crowds::{Caller, Outcomes};
use super::feature::{Crowd, LEASE_S, Mode};
use super::start_gateway;
use crate::Result;
use crate::machine::cpu_time;

type CallResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(super) struct Http {
    gateway: Gateway,
    runtime: Runtime,
    calls: JoinSet<CallResult<String>>,
}

impl Http {
    pub fn start(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            gateway: start_gateway(cluster)?,
            runtime: Runtime::new()?,
            calls: JoinSet::new(),
        })
    }
}

impl Caller for Http {
    fn pid(&self) -> Option<u32> {
        Some(self.gateway.process.pid())
    }

    fn cpu_time(&self) -> Result<Duration> {
        Ok(cpu_time(self.gateway.process.pid())?)
    }

    fn start_calls(&mut self, crowd: &Crowd) -> Result<()> {
        for number in 0..crowd.calls {
            let call = call(self.gateway.address, acquire_body(crowd, number));
            self.calls.spawn_on(call, self.runtime.handle());
        }
        Ok(())
    }

    /// Closes the connections.
    fn cancel_calls(&mut self) -> Result<()> {
        self.calls.abort_all();
        Ok(())
    }

    fn wait_for_calls(&mut self) -> Result<Outcomes> {
        let mut outcomes = Outcomes::new();
        while let Some(ended) = self.runtime.block_on(self.calls.join_next()) {
            let outcome = match ended {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => error.to_string(),
                Err(error) if error.is_cancelled() => "canceled".to_owned(),
                Err(error) => return Err(error.into()),
            };
            *outcomes.entry(outcome).or_default() += 1;
        }
        Ok(outcomes)
    }
}

fn acquire_body(crowd: &Crowd, number: u32) -> Value {
    let keys = crowd.keys(&number.to_string());
    let keys = keys.into_iter().map(|key| match crowd.mode() {
        Mode::Exclusive => json!(key),
        Mode::Shared => json!({"key": key, "shared": true}),
        Mode::Permits(permits) => json!({"key": key, "permits": permits}),
    });
    json!({
        "keys": Vec::from_iter(keys),
        "wait_s": crowd.wait_s(),
        "lease_s": LEASE_S,
        "dismissible": crowd.is_dismissible(),
    })
}

/// Acquires and releases on a new connection, and returns the outcome.
async fn call(gateway: SocketAddr, acquire: Value) -> CallResult<String> {
    let stream = TcpStream::connect(gateway).await?;
    // Thousands of ports in TIME_WAIT would slow the next crowd's connects.
    stream.set_zero_linger()?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut response = post(&mut sender, gateway, "acquire", &acquire).await?;
    if let Some(token) = response.get("token") {
        let release = json!({"keys": acquire["keys"], "token": token});
        response = post(&mut sender, gateway, "release", &release).await?;
    }
    Ok(match response["released"].as_bool() {
        Some(true) => "released",
        Some(false) => "not_current",
        None => response["code"].as_str().ok_or("no error code")?,
    }
    .to_owned())
}

async fn post(
    sender: &mut SendRequest<String>,
    gateway: SocketAddr,
    operation: &str,
    body: &Value,
) -> CallResult<Value> {
    let request = Request::post(format!("/v1/{operation}"))
        .header(HOST, gateway.to_string())
        .header(CONTENT_TYPE, "application/json")
        .body(body.to_string())?;
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let body = response.into_body().collect().await?.to_bytes();
    Ok(serde_json::from_slice(&body)?)
}
