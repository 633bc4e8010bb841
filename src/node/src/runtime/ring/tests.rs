use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

use rustix::net::{SendFlags, send};
use ticketing_core::channels::channel;

use super::*;
use crate::limits::PEER_READ_BYTES_PER_WAIT;
use crate::runtime::{Helpers, fd};

const HANG_LIMIT: Duration = Duration::from_secs(30);

/// Waits once. Fails if nothing ends the wait.
fn wait(ring: &mut Ring, doorbell: &Doorbell) -> Vec<Completion> {
    let began = Instant::now();
    ring.wait(doorbell, Some(HANG_LIMIT)).unwrap();
    assert!(began.elapsed() < HANG_LIMIT, "nothing ended the wait");
    std::iter::from_fn(|| ring.next_completion()).collect()
}

/// Repeats `call` until it would not block.
fn retry<T>(
    ring: &mut Ring,
    socket: &mut PeerSocket,
    mut call: impl FnMut(&mut PeerSocket) -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match call(socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ring.watch(socket, 0),
            result => return result,
        }
        wait(ring, &Doorbell::new());
    }
}

fn read_to_end(ring: &mut Ring, socket: &mut PeerSocket) -> Vec<u8> {
    let mut received = Vec::new();
    retry(ring, socket, |socket| socket.read_to_end(&mut received)).unwrap();
    received
}

fn connect() -> (PeerSocket, TcpStream) {
    let listener = PeerSocket::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let remote = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    remote.set_read_timeout(Some(HANG_LIMIT)).unwrap();
    let socket = PeerSocket::new(listener.accept().unwrap().0).unwrap();
    (socket, remote)
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    let (mut ring, doorbell) = (Ring::new().unwrap(), Doorbell::new());
    let (request, requests) = mpsc::channel();
    let (reply, replies) = channel(1, &doorbell);
    thread::spawn(move || requests.iter().try_for_each(|n: u32| reply.try_send(n)));
    for number in 0..20_000 {
        request.send(number).unwrap();
        while replies.try_recv() != Some(number) {
            wait(&mut ring, &doorbell);
        }
    }
}

#[test]
fn ringing_a_busy_thread_costs_no_system_call() {
    let (mut ring, doorbell) = (Ring::new().unwrap(), Doorbell::new());
    ring.wait(&doorbell, Some(Duration::ZERO)).unwrap();
    doorbell.ring();
    ring.wait(&doorbell, None).unwrap();
    assert!(ring.ring.completion().is_empty());
}

#[test]
fn a_wait_lasts_until_its_timeout() {
    let (mut ring, timeout) = (Ring::new().unwrap(), Duration::from_millis(5));
    let began = Instant::now();
    ring.wait(&Doorbell::new(), Some(timeout)).unwrap();
    assert!(began.elapsed() >= timeout);
}

#[test]
fn a_signal_is_no_error() {
    signal_hook::flag::register(libc::SIGURG, Arc::default()).unwrap();
    let waiter = Ring::spawn("test", None, |mut ring| {
        for _ in 0..20 {
            ring.wait(&Doorbell::new(), None).unwrap();
        }
    });
    let waiter = waiter.unwrap();
    while !waiter.is_finished() {
        fd::signal_thread(&waiter, libc::SIGURG);
        thread::sleep(Duration::from_millis(1));
    }
    waiter.join().unwrap();
}

#[test]
fn helpers_run_concurrently_and_end_the_wait() {
    let (mut ring, doorbell) = (Ring::new().unwrap(), Doorbell::new());
    let (helpers, (proceed, blocked)) = (Helpers::new(&doorbell), mpsc::channel());
    helpers.start(move || blocked.recv().is_ok());
    helpers.start(move || proceed.send(()).is_ok());
    for _ in 0..2 {
        while helpers.next_result() != Some(true) {
            wait(&mut ring, &doorbell);
        }
    }
}

#[test]
fn serves_more_sockets_than_both_queues_hold() {
    let mut ring = Ring::new().unwrap();
    let mut pairs = Vec::from_iter((0..2 * RING_DEPTH + 8).map(|_| connect()));
    for (token, (socket, remote)) in (0..).zip(&mut pairs) {
        assert!(socket.read(&mut [0]).is_err());
        ring.watch(socket, token);
        // Watching again must not add a poll.
        ring.watch(socket, token);
        remote.write_all(b"x").unwrap();
    }
    // Submit all polls before taking a completion, so that the completion queue overflows.
    for _ in 0..3 {
        ring.wait(&Doorbell::new(), None).unwrap();
    }
    let mut ready = Vec::new();
    while ready.len() < pairs.len() {
        for completion in wait(&mut ring, &Doorbell::new()) {
            let Completion::Ready(token) = completion else {
                panic!("{completion:?}");
            };
            assert_eq!(pairs[token as usize].0.read(&mut [0; 8]).unwrap(), 1);
            ready.push(token);
        }
    }
    assert_eq!(ring.operations.len(), 1, "only the eventfd's read is left");
}

#[test]
fn reads_past_urgent_data_to_an_eof_that_arrives_with_it() {
    let (mut socket, mut remote) = connect();
    remote.write_all(b"one").unwrap();
    assert_eq!(send(&remote, b"!", SendFlags::OOB), Ok(1));
    remote.write_all(b"two").unwrap();
    remote.shutdown(Shutdown::Write).unwrap();
    let received = read_to_end(&mut Ring::new().unwrap(), &mut socket);
    assert_eq!(received, b"onetwo");
}

#[test]
fn a_flood_is_read_in_bounded_steps() {
    const BYTES: usize = 64 * PEER_READ_BYTES_PER_WAIT;
    let (mut ring, (mut socket, mut remote)) = (Ring::new().unwrap(), connect());
    thread::spawn(move || remote.write_all(&vec![0; BYTES]));
    let (mut buffer, mut total) = ([0; 1_024], 0);
    while total < BYTES {
        let reads = std::iter::from_fn(|| socket.read(&mut buffer).ok());
        let step: usize = reads.take_while(|&count| count > 0).sum();
        assert!(step <= PEER_READ_BYTES_PER_WAIT, "{step}");
        total += step;
        ring.watch(&socket, 0);
        if total < BYTES {
            wait(&mut ring, &Doorbell::new());
        }
    }
}

#[test]
fn a_blocked_write_continues_when_the_remote_end_reads() {
    let (mut ring, (mut socket, mut remote)) = (Ring::new().unwrap(), connect());
    let part = [7; 1 << 16];
    let sent: usize = std::iter::from_fn(|| socket.write(&part).ok()).sum();
    let reader = thread::spawn(move || io::copy(&mut remote, &mut io::sink()));
    let more = retry(&mut ring, &mut socket, |socket| socket.write(&part)).unwrap();
    socket.finish();
    assert_eq!(reader.join().unwrap().unwrap(), (sent + more) as u64);
}

#[test]
fn dropping_a_socket_ends_its_polls_and_closes_it() {
    let (mut ring, (mut socket, _remote)) = (Ring::new().unwrap(), connect());
    while socket.write(&[0; 1 << 16]).is_ok() {}
    assert!(socket.read(&mut [0]).is_err());
    ring.watch(&socket, 0);
    ring.wait(&Doorbell::new(), Some(Duration::ZERO)).unwrap();
    let state = Rc::downgrade(socket.state());
    drop(socket);
    while state.strong_count() > 0 {
        wait(&mut ring, &Doorbell::new());
    }
}

#[test]
fn connect_binds_the_source_address_and_reports_a_refusal() {
    let (mut ring, from) = (Ring::new().unwrap(), [127, 0, 0, 9].into());
    let listener = PeerSocket::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let mut address = listener.local_addr().unwrap();
    let mut connect = |address| {
        let mut socket = PeerSocket::connect(from, address)?;
        retry(&mut ring, &mut socket, PeerSocket::check_connected)
    };
    connect(address).unwrap();
    assert_eq!(listener.accept().unwrap().1.ip(), from);
    address.set_ip(from);
    let refused = connect(address).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
}

#[test]
fn a_write_keeps_its_file_and_its_bytes() {
    let (mut ring, file) = (
        Ring::new().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    // The buffer grows, and is then reused.
    for (byte, length, start) in [
        (1, 4_096, Start::Inline),
        (2, 1 << 20, Start::OnWorker),
        (3, 4_096, Start::Inline),
    ] {
        ring.write_at(
            &file.reopen().unwrap().into(),
            &vec![byte; length],
            0,
            start,
        );
        let written = loop {
            if let Some(Completion::Written(result)) = wait(&mut ring, &Doorbell::new()).pop() {
                break result.unwrap();
            }
        };
        assert!(std::fs::read(file.path()).unwrap()[..written] == vec![byte; length]);
    }
}
