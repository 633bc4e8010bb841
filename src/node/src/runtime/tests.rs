use std::cell::Cell;
use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::mpsc;

use blocking::unblock;
use ticketing_core::channels::{Doorbell, channel};

use super::*;
use crate::limits::{MEMLOCK_LARGE_BYTES, RING_DEPTH, RING_DEPTH_LARGE};

fn run<F: Future<Output = ()> + 'static>(main: impl FnOnce() -> F + Send + 'static) {
    let executor =
        Executor::spawn("test", None, RING_DEPTH_LARGE, main).expect("the executor should start");
    executor.join().expect("the executor should not panic");
}

fn listen() -> (Listener, SocketAddr) {
    let listener = Listener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("bound");
    let address = listener.local_addr().expect("an address");
    (listener, address)
}

async fn read(socket: &Socket, buffer: &mut [u8]) -> usize {
    poll_fn(|cx| socket.poll_read(cx, buffer))
        .await
        .expect("readable")
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    run(|| async {
        let back = Doorbell::new();
        let (request_tx, request_rx) = mpsc::channel();
        let (reply_tx, reply_rx) = channel::<u32>(1, &back);
        std::thread::spawn(move || {
            for number in request_rx {
                assert_eq!(reply_tx.try_send(number), Ok(()));
            }
        });
        for number in 0..20_000 {
            assert_eq!(request_tx.send(number), Ok(()));
            let received = timeout(Duration::from_secs(20), async {
                loop {
                    poll_fn(|cx| back.poll_rung(cx)).await;
                    if let Some(number) = reply_rx.try_recv() {
                        return number;
                    }
                }
            });
            assert_eq!(
                received.await.expect("the reply should wake the executor"),
                number
            );
        }
    });
}

#[test]
fn serves_more_sockets_than_the_ring_depth() {
    // Use enough sockets to overflow both the submission and completion queues of io_uring.
    let sockets = 3 * RING_DEPTH;
    run(move || async move {
        let (listener, address) = listen();
        let clients = unblock(move || {
            let connect = |_| TcpStream::connect(address).expect("connected");
            (0..sockets).map(connect).collect::<Vec<_>>()
        });
        let served = Rc::new(Cell::new(0));
        // Start a read on every socket before any client sends, so that all reads are pending at
        // once.
        for _ in 0..sockets {
            let socket = listener.accept().await.expect("accepted");
            let served = Rc::clone(&served);
            spawn_local(async move {
                let mut byte = [0; 8];
                assert_eq!(read(&socket, &mut byte).await, 1);
                let sent = poll_fn(|cx| socket.poll_write(cx, &byte[..1])).await;
                assert_eq!(sent.ok(), Some(1));
                assert_eq!(read(&socket, &mut byte).await, 0, "expected EOF");
                served.set(served.get() + 1);
            });
        }
        let mut clients = clients.await;
        unblock(move || {
            for (number, client) in clients.iter_mut().enumerate() {
                client.write_all(&[number as u8]).expect("sent");
            }
            for (number, client) in clients.iter_mut().enumerate() {
                let mut byte = [0];
                client.read_exact(&mut byte).expect("a reply");
                assert_eq!(byte, [number as u8]);
            }
        })
        .await;
        let all = timeout(Duration::from_secs(20), async {
            while served.get() < sockets {
                sleep(Duration::from_millis(1)).await;
            }
        });
        all.await.expect("every socket should see EOF");
    });
}

#[test]
fn sees_eof_that_arrives_with_the_last_bytes() {
    run(|| async {
        let (listener, address) = listen();
        let client = unblock(move || {
            let mut client = TcpStream::connect(address).expect("connected");
            client.write_all(b"last").expect("sent");
            client.shutdown(Shutdown::Write).expect("ended");
            client
        });
        let socket = listener.accept().await.expect("accepted");
        let _client = client.await;
        sleep(Duration::from_millis(5)).await;
        let mut buffer = [0; 64];
        let end = timeout(Duration::from_secs(20), async {
            assert_eq!(read(&socket, &mut buffer).await, 4);
            assert_eq!(read(&socket, &mut buffer).await, 0);
            assert_eq!(
                read(&socket, &mut buffer).await,
                0,
                "a read after EOF should return EOF again"
            );
        });
        end.await.expect("reads should not hang");
    });
}

#[test]
fn reads_past_urgent_data() {
    use rustix::net::{SendFlags, send};
    run(|| async {
        let (listener, address) = listen();
        let client = unblock(move || TcpStream::connect(address).expect("connected"));
        let socket = listener.accept().await.expect("accepted");
        let mut client = client.await;
        let mut buffer = [0; 64];
        for _ in 0..50 {
            // Send everything before the first read.
            client.write_all(b"one").expect("sent");
            assert_eq!(send(&client, b"!", SendFlags::OOB), Ok(1));
            client.write_all(b"two").expect("sent");
            let all = timeout(Duration::from_secs(20), async {
                let mut received = Vec::new();
                while !received.ends_with(b"two") {
                    let count = read(&socket, &mut buffer).await;
                    received.extend_from_slice(&buffer[..count]);
                }
                received
            });
            assert_eq!(all.await.expect("reads should not hang"), b"onetwo");
        }
    });
}

#[test]
fn writer_survives_backpressure() {
    const BYTES: usize = 32 << 20;
    run(|| async {
        let (listener, address) = listen();
        let (proceed, wait) = mpsc::channel::<()>();
        let reader = std::thread::spawn(move || {
            let mut client = TcpStream::connect(address).expect("connected");
            let _ = wait.recv();
            let (mut sum, mut count, mut part) = (0_u64, 0, vec![0; 1 << 16]);
            loop {
                match client.read(&mut part).expect("readable") {
                    0 => return (sum, count),
                    more => {
                        sum += part[..more]
                            .iter()
                            .map(|&byte| u64::from(byte))
                            .sum::<u64>();
                        count += more;
                    }
                }
            }
        });
        let socket = listener.accept().await.expect("accepted");
        let bytes: Vec<u8> = (0..BYTES).map(|at| (at % 251) as u8).collect();
        let (mut sent, mut waited) = (0, 0);
        poll_fn(|cx| {
            while sent < BYTES {
                match socket.poll_write(cx, &bytes[sent..]) {
                    Poll::Ready(more) => sent += more.expect("written"),
                    Poll::Pending => {
                        waited += 1;
                        // Start the reader only once the socket is full.
                        let _ = proceed.send(());
                        return Poll::Pending;
                    }
                }
            }
            Poll::Ready(())
        })
        .await;
        assert!(waited > 0, "32 MiB must fill the socket buffer");
        socket.finish();
        let read = unblock(move || reader.join().expect("the reader should not panic")).await;
        let sum = bytes.iter().map(|&byte| u64::from(byte)).sum();
        assert_eq!(read, (sum, BYTES));
    });
}

#[test]
fn dropping_a_polled_socket_closes_it() {
    run(|| async {
        let (listener, address) = listen();
        let client = unblock(move || TcpStream::connect(address).expect("connected"));
        let socket = listener.accept().await.expect("accepted");
        let mut client = client.await;
        let mut byte = [0];
        let waiting = timeout(Duration::from_millis(5), read(&socket, &mut byte)).await;
        assert!(
            waiting.is_err(),
            "the read should time out: nothing was sent"
        );
        drop(socket);
        let end = unblock(move || {
            let limit = Duration::from_secs(20);
            client.set_read_timeout(Some(limit)).expect("set");
            client
                .read(&mut [0])
                .expect("the client should see EOF before the timeout")
        });
        assert_eq!(end.await, 0);
    });
}

#[test]
fn dropping_a_socket_with_a_pending_event_closes_it() {
    run(|| async {
        let (listener, address) = listen();
        let client = unblock(move || TcpStream::connect(address).expect("connected"));
        let socket = listener.accept().await.expect("accepted");
        let mut client = client.await;
        let mut byte = [0];
        let waiting = timeout(Duration::from_millis(5), read(&socket, &mut byte)).await;
        assert!(
            waiting.is_err(),
            "the read should time out: nothing was sent"
        );
        // Make the socket readable, then drop it before the event loop can handle that event.
        client.write_all(&byte).expect("sent");
        drop(socket);
        let refused = unblock(move || {
            let limit = Duration::from_secs(20);
            client.set_write_timeout(Some(limit)).expect("set");
            let part = [7; 1 << 16];
            loop {
                if let Err(error) = client.write_all(&part) {
                    return error.kind();
                }
            }
        });
        let refused = refused.await;
        assert!(
            matches!(
                refused,
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
            ),
            "{refused}"
        );
    });
}

#[test]
fn backlog_holds_a_burst_and_sockets_inherit_options() {
    use rustix::net::sockopt;

    use crate::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES};
    let somaxconn = std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("readable");
    let somaxconn: usize = somaxconn.trim().parse().expect("a number");
    let mut files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    files.current = files.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, files).expect("raised");
    // Open more connections than the usual default backlog of 1,024 holds, if the kernel allows.
    let burst = somaxconn.min(2_048);
    run(move || async move {
        let (listener, address) = listen();
        let mut waiting = Vec::new();
        for number in 0..burst {
            // `accept` has not been called yet, so this connect times out if the listen backlog is
            // too small.
            let limit = Duration::from_secs(20);
            let stream = TcpStream::connect_timeout(&address, limit);
            waiting.push(stream.unwrap_or_else(|error| panic!("{number}: {error}")));
        }
        let socket = listener.accept().await.expect("accepted");
        let stream = socket.stream.borrow();
        let fd = fd::of_stream(&stream);
        assert_eq!(sockopt::socket_reuseaddr(fd), Ok(true));
        assert_eq!(sockopt::tcp_nodelay(fd), Ok(true));
        assert_eq!(sockopt::socket_keepalive(fd), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(fd), Ok(KEEPALIVE_IDLE));
        assert_eq!(sockopt::tcp_keepintvl(fd), Ok(KEEPALIVE_INTERVAL));
        assert_eq!(sockopt::tcp_keepcnt(fd), Ok(KEEPALIVE_PROBES));
    });
}

#[test]
fn rings_are_large_only_with_a_large_memlock_limit() {
    let depths = [
        Some(MEMLOCK_LARGE_BYTES - 1),
        Some(MEMLOCK_LARGE_BYTES),
        None,
    ]
    .map(executor::ring_depth);
    assert_eq!(depths, [RING_DEPTH, RING_DEPTH_LARGE, RING_DEPTH_LARGE]);
}

#[test]
fn memlock_limit_applies_without_the_capability() {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
    // Capabilities belong to a thread, so this does not affect other tests.
    let is_exempt = std::thread::spawn(|| {
        let mut sets = capabilities(None).expect("read capabilities");
        sets.effective.remove(CapabilitySet::IPC_LOCK);
        set_capabilities(None, sets).expect("drop a capability");
        is_memlock_exempt()
    });
    assert!(!is_exempt.join().expect("no panic"));
}

#[test]
fn a_spawned_task_starts_later_and_outlives_its_handle() {
    run(|| async {
        let ran = Rc::new(Cell::new(false));
        let flag = Rc::clone(&ran);
        drop(spawn_local(async move { flag.set(true) }));
        assert!(!ran.get());
        spawn_local(async {}).await;
        assert!(ran.get());
    });
}

#[test]
fn a_busy_loop_that_yields_to_the_reactor_does_not_starve_sockets() {
    run(|| async {
        let (listener, address) = listen();
        let mut client = TcpStream::connect(address).expect("connected");
        let socket = listener.accept().await.expect("accepted");
        client.write_all(b"x").expect("sent");
        let peek = rustix::net::RecvFlags::PEEK;
        rustix::net::recv(fd::of_stream(&socket.stream.borrow()), &mut [0], peek).expect("arrived");
        let reader = spawn_local(async move { read(&socket, &mut [0; 8]).await });
        for _ in 0..3 {
            yield_to_reactor().await;
        }
        assert_eq!(future::poll_once(reader).await, Some(Some(1)));
    });
}

#[test]
fn throttled_work_lets_timers_run() {
    const TASKS: u32 = 50;
    const SLICE: Duration = Duration::from_millis(1);
    run(|| async {
        let (throttle, done) = (Rc::new(Throttle::new(SLICE)), Rc::new(Cell::new(0)));
        // A pending future must not hold up the others.
        let stuck = Rc::clone(&throttle);
        spawn_local(async move { stuck.run(future::pending::<()>()).await });
        for _ in 0..TASKS {
            let (throttle, done) = (Rc::clone(&throttle), Rc::clone(&done));
            spawn_local(async move {
                throttle.run(async { std::thread::sleep(SLICE) }).await;
                done.update(|done| done + 1);
            });
        }
        while done.get() < TASKS {
            let before = done.get();
            yield_to_reactor().await;
            assert!(done.get() - before <= 3, "{before} to {}", done.get());
        }
    });
}

#[test]
fn throttle_runs_work_in_order_and_skips_cancelled_work() {
    run(|| async {
        // With an empty slice, the throttle pauses before every poll.
        let throttle = Rc::new(Throttle::new(Duration::ZERO));
        let done = Rc::new(Cell::new(0));
        let mut cancelled = Box::pin(throttle.run(async {}));
        assert!(future::poll_once(&mut cancelled).await.is_none());
        for position in 0..10 {
            let (throttle, done) = (Rc::clone(&throttle), Rc::clone(&done));
            spawn_local(async move {
                let work = async { assert_eq!(done.replace(position + 1), position) };
                throttle.run(work).await;
            });
        }
        sleep(Duration::from_millis(1)).await;
        assert_eq!(done.get(), 0);
        drop(cancelled);
        throttle.run(async {}).await;
        assert_eq!(done.get(), 10);
    });
}
