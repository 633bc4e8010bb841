//! Paused clocks, blocked runtimes, and user code that panics or blocks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use ticketing_client::rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use ticketing_client::rustls::{self, time_provider::TimeProvider};
use ticketing_client::{AcquireOptions, Client, Event, Fake, FakeFailure, Released};
use ticketing_harness::{Certificate, Options, Server, TIMEOUT, millis, secs};
use tokio::time::{Instant, sleep};

use crate::support::{acquire, assert_indeterminate};

#[tokio::test(start_paused = true)]
async fn real_server_is_timed_by_the_real_clock() {
    let server = Server::start(Options::in_memory());
    let client = Client::single(server.address.to_string())
        .connect()
        .unwrap();
    client.ready(std::time::Duration::MAX).await.unwrap();
    let ticket = acquire(&client, "k").await.unwrap();
    sleep(secs(3_600)).await;
    assert!(!ticket.time_left().is_zero());
    let margin = ticket.time_left() - millis(50);
    ticket.ending(margin).await;
    assert!(ticket.time_left() <= margin);
    assert_eq!(ticket.release().await, Ok(Released::Released));
}

#[tokio::test(start_paused = true)]
async fn fake_and_hook_follow_the_paused_clock() {
    let (fake, (sender, ended)) = (Fake::new(), mpsc::channel());
    let hook = move |event| {
        std::thread::sleep(millis(5));
        if let Event::LockEnded { outcome, hold, .. } = event {
            sender.send((outcome, hold.as_secs())).unwrap();
        }
    };
    let client = fake
        .builder()
        .resume(true)
        .on_event(hook)
        .connect()
        .unwrap();
    fake.fail_next(FakeFailure::Indeterminate);
    assert_indeterminate(acquire(&client, "k").await);
    let (options, started) = (
        AcquireOptions::lease(secs(200)).wait(secs(255)),
        Instant::now(),
    );
    let expired = client.acquire("k", options).await.unwrap();
    let jump = async {
        sleep(secs(1)).await;
        tokio::time::advance(secs(100)).await;
    };
    let (next, ()) = tokio::join!(client.acquire("k", options), jump);
    assert_eq!(started.elapsed().as_secs(), 200);
    drop((expired, next.unwrap()));
    client.close().await;
    assert_eq!(
        Vec::from_iter(ended.try_iter()),
        [("lost", 200), ("released", 0)]
    );
}

#[test]
fn own_thread_works_while_no_runtime_does() {
    let server = Server::start(Options::in_memory());
    let client = Client::single(server.address.to_string())
        .own_thread(true)
        .connect()
        .unwrap();
    for _ in 0..2 {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let ticket =
            runtime.block_on(client.acquire("k", AcquireOptions::lease(secs(200)).wait(TIMEOUT)));
        server.wait_metric("locks_held", 1);
        drop((runtime, ticket));
        server.wait_metric("locks_held", 0);
    }
}

#[tokio::test]
async fn logger_that_blocks_or_panics_delays_no_call() {
    let (unblock, blocked) = mpsc::channel::<()>();
    let (blocked, (entered, has_entered)) = (Mutex::new(blocked), mpsc::channel());
    let writer = move || -> std::io::Sink {
        let _ = entered.send(());
        let _ = blocked.lock().unwrap().recv_timeout(TIMEOUT);
        panic!("the logger failed");
    };
    // With only one subscriber, tracing would let other tests' threads disable the call sites.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let logger = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_writer(writer);
    let _default = tracing::subscriber::set_default(logger.finish());
    let client = Fake::new().client();
    drop(acquire(&client, "a").await.unwrap());
    has_entered.recv_timeout(TIMEOUT).unwrap();
    drop(unblock);
    drop(acquire(&client, "b").await.unwrap());
}

#[tokio::test]
async fn panic_while_connecting_ends_only_that_attempt() {
    #[derive(Debug, Default)]
    struct PanicsOnce(AtomicBool);

    impl TimeProvider for PanicsOnce {
        fn current_time(&self) -> Option<UnixTime> {
            assert!(self.0.swap(true, Ordering::Relaxed), "injected failure");
            Some(UnixTime::now())
        }
    }

    let certificate = Certificate::loopback();
    let server = Server::start(Options::in_memory().sections(&certificate.client_section()));
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(&certificate.file).unwrap())
        .unwrap();
    let mut tls = rustls::ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.time_provider = Arc::new(PanicsOnce::default());
    let builder = Client::single(server.address.to_string()).one_connection();
    drop(
        acquire(&builder.tls(tls.into()).connect().unwrap(), "k")
            .await
            .unwrap(),
    );
}
