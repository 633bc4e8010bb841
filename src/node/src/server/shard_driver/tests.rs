//! Races between a grant and its client's close, on a real socket.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use ticketing_core::shard::fixture::about_to_grant;

use super::*;
use crate::limits::RING_DEPTH;
use crate::runtime::Executor;

#[test]
fn blocked_grant_is_not_written_after_a_close() {
    check(|driver, id| {
        driver.shard.tick(0);
        driver.handle(Event::Written(id, 0));
        poll(driver, id);
    });
}

#[test]
fn grant_is_not_written_if_a_close_follows_the_last_read() {
    check(|driver, id| {
        poll(driver, id);
        let _ = driver.turn(|| {});
    });
}

/// Checks that `race` sends the grant to an open connection, and releases that of a closed one.
fn check(race: fn(&mut Driver, ConnectionId)) {
    let main = move || async move {
        for closes in [false, true] {
            let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            // The start of a frame.
            client.write_all(b"A").unwrap();
            if closes {
                client.shutdown(Shutdown::Write).unwrap();
            }
            let stream = ClientStream::Plain(listener.accept().await.unwrap());
            // Let the reactor find the socket readable.
            runtime::sleep(Duration::from_millis(20)).await;

            let (shard, id, _replica) = about_to_grant();
            let mut driver = Driver::new(shard, Clock::start(), Arc::default(), Duration::ZERO);
            let socket = Client::new(Box::new(stream), Waker::noop().clone());
            driver.sockets.insert(id, socket);
            race(&mut driver, id);
            if closes {
                let read = poll_fn(|cx| driver.poll_connection(id, cx));
                let flow = runtime::timeout(Duration::from_secs(30), read).await;
                assert!(flow.unwrap().is_break());
            }
            let released = driver.shard.table().stats().grants_abandoned;
            driver.close(id);
            let is_sent = matches!(client.read(&mut [0]), Ok(1));
            assert_eq!((is_sent, released), (!closes, closes.into()));
        }
    };
    Executor::spawn("test", None, RING_DEPTH, main)
        .unwrap()
        .join()
        .unwrap();
}

fn poll(driver: &mut Driver, id: ConnectionId) {
    let _ = driver.poll_connection(id, &mut Context::from_waker(Waker::noop()));
}
