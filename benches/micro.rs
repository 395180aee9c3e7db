//! Microbenchmarks of the engine, the memtable and the chunk codec: `make bench-micro`.
//!
//! `bbq bench` measures the whole path through a server; docs/reference/performance.md relates the two.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

mod round;

use std::hint::black_box;

use bbq_store::inspect;
use bbq_types::{Content, Sequence, StoredMessage, Timestamp};
use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use round::Harness;

const BATCH: usize = 256;

fn body() -> Bytes {
    Bytes::from(vec![b'x'; 1024])
}

fn rounds(criterion: &mut Criterion) {
    let body = body();
    let mut group = criterion.benchmark_group("publish, lease, ack");
    for count in [1, BATCH] {
        group.throughput(Throughput::Elements(count as u64));
        let mut harness = Harness::new();
        group.bench_function(format!("{count} at once"), |bencher| {
            bencher.iter(|| harness.round(count, &body));
        });
    }
    // Timers, lease owners and tracked messages are in trees, so existing leases slow down the next one.
    for held in [1_000, 100_000] {
        let mut harness = Harness::new();
        for _ in 0..held / BATCH {
            let first = harness.publish(BATCH, &body);
            harness.lease(first, BATCH);
        }
        group.throughput(Throughput::Elements(1));
        group.bench_function(format!("1, beside {held} leases"), |bencher| {
            bencher.iter(|| harness.round(1, &body));
        });
    }
    group.finish();
}

fn memtable(criterion: &mut Criterion) {
    let body = body();
    let mut group = criterion.benchmark_group("memtable");
    group.throughput(Throughput::Elements(BATCH as u64));
    group.bench_function("publish into an empty one", |bencher| {
        bencher.iter_batched_ref(
            Harness::new,
            |harness| harness.publish(BATCH, &body),
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

fn codec(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("chunk");
    let text =
        (0..100_u64).map(|n| format!(r#"{{"order":{n},"state":"new","amount":"{}"}}"#, n * 7919 % 1000));
    let noise = (0..100_u64).map(|n| {
        let words = (0..8).map(|m| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), m).to_be_bytes());
        words.flatten().map(char::from).collect::<String>()
    });
    for (name, bodies) in [("text", text.collect::<Vec<_>>()), ("noise", noise.collect())] {
        let messages: Vec<_> = (1..)
            .zip(bodies)
            .map(|(number, body)| StoredMessage {
                sequence: Sequence(number),
                published_at: Timestamp(1_700_000_000_000),
                content: Content(body.into()),
            })
            .collect();
        let value = inspect::pack(&messages);
        group.throughput(Throughput::Elements(messages.len() as u64));
        group.bench_function(format!("encode, {name}"), |bencher| {
            bencher.iter(|| inspect::pack(black_box(&messages)));
        });
        group.bench_function(format!("decode, {name}"), |bencher| {
            bencher.iter(|| inspect::unpack(black_box(&value), Sequence(1)).unwrap());
        });
    }
    group.finish();
}

criterion_group!(benches, rounds, memtable, codec);
criterion_main!(benches);
