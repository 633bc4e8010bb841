//! Cross-core channels.

use std::thread;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use ticketing_core::channels::{Doorbell, channel};
use ticketing_core::limits::SHARD_CHANNEL_MESSAGES;

pub fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("channel, one message");
    group.throughput(Throughput::Elements(1));
    let (sender, receiver) = channel(SHARD_CHANNEL_MESSAGES, &Doorbell::new());
    group.bench_function("same thread", |bencher| {
        bencher.iter(|| {
            let sent = sender.try_send(7_u64);
            assert!(sent.is_ok(), "the channel must not be full");
            receiver.try_recv()
        });
    });
    group.bench_function("between threads", |bencher| {
        bencher.iter_custom(between_threads);
    });
    group.finish();
}

/// Times sending `messages` to a thread that parks whenever the channel is empty.
fn between_threads(messages: u64) -> Duration {
    let doorbell = Doorbell::new();
    let (sender, receiver) = channel(SHARD_CHANNEL_MESSAGES, &doorbell);
    let producer = thread::spawn(move || {
        let begin = Instant::now();
        for number in 0..messages {
            let mut message = number;
            while let Err(rejected) = sender.try_send(message) {
                message = rejected;
                thread::yield_now();
            }
        }
        begin
    });
    for number in 0..messages {
        assert_eq!(
            receiver.recv_blocking(&doorbell),
            Some(number),
            "messages must arrive in order"
        );
    }
    let end = Instant::now();
    let begin = producer.join().expect("the producer must not panic");
    end.duration_since(begin)
}
