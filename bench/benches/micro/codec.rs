//! Encoding and parsing of client frames.

use std::hint::black_box;

use criterion::{Criterion, Throughput};
use ticketing_protocol::{Parsed, ParsedReply, Reply, Request, parse_reply, parse_request};

const FRAMES: u64 = 256;
const KEY: &[u8] = b"sale/2026-07/seat-A-0012";
const TOKEN: u64 = 1_883_323_119_960_065;

pub fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec, 256 frames");
    group.throughput(Throughput::Elements(FRAMES));
    let mut out = Vec::new();
    group.bench_function("encode requests", |bencher| {
        bencher.iter(|| {
            out.clear();
            requests(black_box(KEY), &mut out);
            out.len()
        });
    });
    group.bench_function("parse requests", |bencher| {
        bencher.iter(|| {
            let mut rest = black_box(&out[..]);
            let mut ids = 0;
            while let Parsed::Frame { request, consumed } = parse_request(rest) {
                ids += request.map_or(0, |request| request.request_id());
                rest = &rest[consumed..];
            }
            assert!(rest.is_empty(), "unparsed requests remain");
            ids
        });
    });
    group.bench_function("encode replies", |bencher| {
        bencher.iter(|| {
            out.clear();
            replies(black_box(TOKEN), &mut out);
            out.len()
        });
    });
    group.bench_function("parse replies", |bencher| {
        bencher.iter(|| {
            let mut rest = black_box(&out[..]);
            let mut ids = 0;
            while let ParsedReply::Frame { reply, consumed } = parse_reply(rest) {
                ids += reply.request_id().unwrap_or_default();
                rest = &rest[consumed..];
            }
            assert!(rest.is_empty(), "unparsed replies remain");
            ids
        });
    });
    group.finish();
}

fn requests(key: &[u8], out: &mut Vec<u8>) {
    for request_id in (1..=FRAMES).step_by(2) {
        Request::Acquire {
            request_id,
            wait_s: 10,
            lease_s: 30,
            key,
        }
        .encode(out);
        Request::Release {
            request_id: request_id + 1,
            token: TOKEN,
            key,
        }
        .encode(out);
    }
}

fn replies(token: u64, out: &mut Vec<u8>) {
    for request_id in (1..=FRAMES).step_by(2) {
        Reply::Acquired { request_id, token }.encode(out);
        let request_id = request_id + 1;
        Reply::Released { request_id }.encode(out);
    }
}
