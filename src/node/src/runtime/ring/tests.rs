use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use rustix::net::{SendFlags, send};
use ticketing_core::channels::channel;

use super::*;
use crate::limits::PEER_READ_BYTES_PER_WAIT;
use crate::runtime::{Helpers, PeerSocket, fd, listen};

const HANG_LIMIT: Duration = Duration::from_secs(30);

/// Waits once. Fails if nothing ends the wait.
fn wait(ring: &mut Ring, doorbell: &Doorbell) -> Vec<Completion> {
    let began = Instant::now();
    ring.wait(doorbell, Some(HANG_LIMIT)).unwrap();
    assert!(began.elapsed() < HANG_LIMIT, "nothing ended the wait");
    std::iter::from_fn(|| ring.next_completion()).collect()
}

/// Repeats `call` until it would not block.
fn retry<T>(ring: &mut Ring, mut call: impl FnMut(&mut Ring) -> io::Result<T>) -> T {
    loop {
        match call(ring) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait(ring, &Doorbell::new()),
            result => return result.unwrap(),
        };
    }
}

fn connect(token: u64) -> (PeerSocket, TcpStream) {
    let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
    let remote = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let socket = PeerSocket::new(listener.accept().unwrap().0, token, HANG_LIMIT).unwrap();
    (socket, remote)
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    let (mut ring, doorbell) = (Ring::new(None).unwrap(), Doorbell::new());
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
    let (mut ring, doorbell) = (Ring::new(None).unwrap(), Doorbell::new());
    ring.wait(&doorbell, Some(Duration::ZERO)).unwrap();
    doorbell.ring();
    ring.wait(&doorbell, None).unwrap();
    assert!(ring.ring.completion().is_empty());
}

#[test]
fn a_loop_that_never_sleeps_does_not_starve_its_sockets() {
    let (mut ring, doorbell) = (Ring::new(None).unwrap(), Doorbell::new());
    let (socket, mut remote) = connect(0);
    assert!(socket.on(&mut ring).read(&mut [0]).is_err());
    ring.wait(&doorbell, NO_SLEEP).unwrap();
    remote.write_all(b"x").unwrap();
    ticketing_harness::wait_until("the socket is ready", || {
        doorbell.ring();
        ring.wait(&doorbell, None).unwrap();
        ring.next_completion().is_some()
    });
}

#[test]
fn a_wait_lasts_until_its_timeout() {
    let (mut ring, timeout) = (Ring::new(None).unwrap(), Duration::from_millis(5));
    let began = Instant::now();
    ring.wait(&Doorbell::new(), Some(timeout)).unwrap();
    assert!(began.elapsed() >= timeout);
}

#[test]
fn a_signal_is_no_error() {
    signal_hook::flag::register(libc::SIGURG, Arc::default()).unwrap();
    let waiter = thread::spawn(|| {
        let mut ring = Ring::new(None).unwrap();
        for _ in 0..20 {
            ring.wait(&Doorbell::new(), None).unwrap();
        }
    });
    while !waiter.is_finished() {
        fd::signal_thread(&waiter, libc::SIGURG);
        thread::sleep(Duration::from_millis(1));
    }
    waiter.join().unwrap();
}

#[test]
fn helpers_run_concurrently_and_end_the_wait() {
    let (mut ring, doorbell) = (Ring::new(None).unwrap(), Doorbell::new());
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
    let mut ring = Ring::new(None).unwrap();
    let mut pairs = Vec::from_iter((0..2 * RING_DEPTH as u64 + 8).map(connect));
    for (socket, remote) in &mut pairs {
        // The second read must not add a poll.
        for _ in 0..2 {
            assert!(socket.on(&mut ring).read(&mut [0]).is_err());
        }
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
            assert_eq!(
                pairs[token as usize]
                    .0
                    .on(&mut ring)
                    .read(&mut [0; 8])
                    .unwrap(),
                1
            );
            ready.push(token);
        }
    }
    assert_eq!(ring.operations.len(), 1, "only the eventfd's read is left");
}

#[test]
fn reads_past_urgent_data_to_an_eof_that_arrives_with_it() {
    let (socket, mut remote) = connect(0);
    remote.write_all(b"one").unwrap();
    assert_eq!(send(&remote, b"!", SendFlags::OOB), Ok(1));
    remote.write_all(b"two").unwrap();
    remote.shutdown(Shutdown::Write).unwrap();
    let (mut ring, mut received) = (Ring::new(None).unwrap(), Vec::new());
    retry(&mut ring, |ring| socket.on(ring).read_to_end(&mut received));
    assert_eq!(received, b"onetwo");
}

#[test]
fn a_flood_is_read_in_bounded_steps() {
    const BYTES: usize = 64 * PEER_READ_BYTES_PER_WAIT;
    let (mut ring, (socket, mut remote)) = (Ring::new(None).unwrap(), connect(0));
    thread::spawn(move || remote.write_all(&vec![0; BYTES]));
    let (mut buffer, mut total) = ([0; 1_024], 0);
    while total < BYTES {
        let reads = std::iter::from_fn(|| socket.on(&mut ring).read(&mut buffer).ok());
        let step: usize = reads.take_while(|&count| count > 0).sum();
        assert!(step <= PEER_READ_BYTES_PER_WAIT, "{step}");
        total += step;
        if total < BYTES {
            wait(&mut ring, &Doorbell::new());
        }
    }
}

#[test]
fn a_blocked_write_continues_when_the_remote_end_reads() {
    let (mut ring, (socket, mut remote)) = (Ring::new(None).unwrap(), connect(0));
    let part = [7; 1 << 16];
    let sent: usize = std::iter::from_fn(|| socket.on(&mut ring).write(&part).ok()).sum();
    let reader = thread::spawn(move || io::copy(&mut remote, &mut io::sink()));
    let more = retry(&mut ring, |ring| socket.on(ring).write(&part));
    socket.finish();
    assert_eq!(reader.join().unwrap().unwrap(), (sent + more) as u64);
}

#[test]
fn dropping_a_socket_ends_its_polls_and_closes_it() {
    let (mut ring, (socket, _remote)) = (Ring::new(None).unwrap(), connect(0));
    while socket.on(&mut ring).write(&[0; 1 << 16]).is_ok() {}
    assert!(socket.on(&mut ring).read(&mut [0]).is_err());
    ring.wait(&Doorbell::new(), Some(Duration::ZERO)).unwrap();
    let state = Rc::downgrade(&socket.0);
    drop(socket);
    while state.strong_count() > 0 {
        wait(&mut ring, &Doorbell::new());
    }
}

#[test]
fn a_write_keeps_its_file_and_its_bytes() {
    let (mut ring, file) = (
        Ring::new(None).unwrap(),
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

#[test]
fn an_operation_that_fails_and_is_retried_is_logged() {
    let (mut ring, (socket, _remote)) = (Ring::new(None).unwrap(), connect(1));
    let poll = Operation::Poll(Rc::clone(&socket.0), Direction::Read);
    for operation in [Operation::WakeUp, poll] {
        ring.queue(opcode::PollAdd::new(Fd(-1), 1).build(), operation);
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    tracing::subscriber::with_default(subscriber.finish(), || wait(&mut ring, &Doorbell::new()));
    let log = std::fs::read_to_string(log).unwrap();
    for operation in ["wait for a wake-up", "poll a peer's socket"] {
        assert!(log.contains(&format!("{operation}: Bad file")), "{log}");
    }
}
