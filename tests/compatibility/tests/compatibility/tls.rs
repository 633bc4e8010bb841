//! Tests the crates.io client against this server over TLS.

use std::time::Duration;

use published::{TicketBroker, TlsMode};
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
            for round in 0..10_u32 {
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
    assert_eq!(server.metric("replies_total{kind=\"acquired\"}"), 160);
}
