//! Ticketing's and etcd's HTTP/JSON gateways, through the same client.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use ticketing_bench::Result;
use ticketing_loadgen::engine::{Failure, Grant, LockClient, Outcome, Params};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::LEASE;
use crate::systems::System;

/// One task's keep-alive connection.
pub struct Caller {
    connection: Mutex<SendRequest<String>>,
    /// etcd's lock owner. It is granted once, before the measurement, and outlasts it.
    etcd_lease: Option<Value>,
}

impl Caller {
    /// Opens a connection for each task.
    pub async fn connect(system: System, address: &str, tasks: usize) -> Result<Vec<Self>> {
        let mut callers = Vec::new();
        for _ in 0..tasks {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let (sender, driver) = handshake(TokioIo::new(stream)).await?;
            tokio::spawn(driver);
            let mut caller = Self {
                connection: sender.into(),
                etcd_lease: None,
            };
            if system == System::EtcdHttp {
                let lease = caller
                    .post("/v3/lease/grant", json!({"TTL": LEASE.as_secs()}))
                    .await;
                caller.etcd_lease = Some(lease.map_err(|it| it.message)?["ID"].take());
            }
            callers.push(caller);
        }
        Ok(callers)
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value, Failure> {
        let request = hyper::Request::post(path)
            .header("host", "localhost")
            .header("content-type", "application/json")
            .body(body.to_string())?;
        let mut connection = self.connection.lock().await;
        connection.ready().await?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        match head.status.is_success() {
            true => Ok(serde_json::from_slice(&body)?),
            false => Err(Failure::new(Outcome::Failed, body.escape_ascii())),
        }
    }
}

impl LockClient for Caller {
    /// The path and body of the release.
    type Lock = (&'static str, Value);

    async fn acquire(&self, keys: &[u32], params: &Params) -> Result<Grant<Self::Lock>, Failure> {
        let key = params.key_name(keys[0]);
        if let Some(lease) = &self.etcd_lease {
            let body = json!({"name": BASE64_STANDARD.encode(key), "lease": lease});
            let grant = self.post("/v3/lock/lock", body).await?;
            return Ok(Grant::unfenced((
                "/v3/lock/unlock",
                json!({"key": grant["key"]}),
            )));
        }
        let body =
            json!({"key": key, "lease_s": params.lease.as_secs(), "wait_s": params.wait.as_secs()});
        let token = self.post("/v1/acquire", body).await?["token"].take();
        Ok(Grant {
            token: Some(token.as_str().unwrap_or_default().parse()?),
            ..Grant::unfenced(("/v1/release", json!({"key": key, "token": token})))
        })
    }

    async fn release(&self, (path, body): Self::Lock) -> Result<bool, Failure> {
        let reply = self.post(path, body).await?;
        Ok(self.etcd_lease.is_some() || reply["released"] == true || reply["retried"] == true)
    }
}
