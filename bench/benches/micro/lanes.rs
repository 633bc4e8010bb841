//! The lanes between cores.

use std::thread;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use ticketing::channels::{Doorbell, lane};
use ticketing::limits::LANE_MESSAGES;

pub fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("lane, a message");
    group.throughput(Throughput::Elements(1));
    let (sender, receiver) = lane(LANE_MESSAGES, &Doorbell::new());
    group.bench_function("sent and taken on one thread", |bencher| {
        bencher.iter(|| {
            let sent = sender.try_send(7_u64);
            assert!(sent.is_ok(), "the lane was empty");
            receiver.try_recv()
        });
    });
    group.bench_function("from one thread to another", |bencher| {
        bencher.iter_custom(between_threads);
    });
    group.finish();
}

/// How long `messages` take from one thread to another that sleeps whenever nothing is there.
fn between_threads(messages: u64) -> Duration {
    let doorbell = Doorbell::new();
    let (sender, receiver) = lane(LANE_MESSAGES, &doorbell);
    let producer = thread::spawn(move || {
        let begin = Instant::now();
        for number in 0..messages {
            let mut message = number;
            while let Err(back) = sender.try_send(message) {
                message = back;
                thread::yield_now();
            }
        }
        begin
    });
    for number in 0..messages {
        assert_eq!(receiver.recv_parked(&doorbell), Some(number), "in order");
    }
    let end = Instant::now();
    let begin = producer.join().expect("it only sends");
    end.duration_since(begin)
}
