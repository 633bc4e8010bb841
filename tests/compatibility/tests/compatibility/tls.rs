//! Tests the crates.io client against this server over TLS.

use std::time::Duration;

use published::{TicketBroker, TicketError, TlsMode};
use ticketing_harness::{Certificate, Options, Server};

fn broker(server: &Server, tls: TlsMode) -> TicketBroker {
    TicketBroker::builder()
        .addrs([server.address.to_string()])
        .allow_loopback_no_auth()
        .tls(tls)
        .connect()
        .expect("valid config")
}

#[tokio::test(flavor = "multi_thread")]
async fn works_over_tls_with_several_shards() {
    let certificate = Certificate::loopback();
    let server = Server::start(Options::shards(2).sections(&certificate.client_section()));
    let broker = broker(&server, TlsMode::Ca(certificate.file.clone()));
    assert!(broker.wait_ready(Duration::from_secs(10)).await);
    let second = Duration::from_secs(1);
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..16_u32 {
        let broker = broker.clone();
        tasks.spawn(async move {
            for round in 0..100_u32 {
                let key = format!("key-{}", (task + round) % 8);
                let ticket = broker
                    .acquire(&key, 30 * second, 30 * second, second)
                    .await
                    .expect("acquired");
                ticket.release().await.expect("released");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("the task should not panic");
    }
    server.wait_metric("locks_held", 0);
    assert_eq!(server.metric("replies_total{kind=\"acquired\"}"), 1_600);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_untrusted_certificate() {
    let (certificate, other) = (Certificate::loopback(), Certificate::loopback());
    let server = Server::start(Options::shards(1).sections(&certificate.client_section()));

    let broker = broker(&server, TlsMode::Ca(other.file.clone()));
    assert!(!broker.wait_ready(Duration::from_secs(1)).await);
    let second = Duration::from_secs(1);
    let refused = broker.acquire("k", second, second, second).await;
    assert!(!matches!(refused, Ok(_) | Err(TicketError::Busy)));
}
