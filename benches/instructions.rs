//! Runs rounds of publish, lease and ack, for `make instructions` to count under callgrind.
//!
//! The argument is the number of rounds, each with one message. Startup is not counted.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

#[path = "round/mod.rs"]
mod round;

use bytes::Bytes;

/// The same allocator as the server's.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    let rounds = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(1000_u64);
    let body = Bytes::from(vec![b'x'; 1024]);
    let mut harness = round::Harness::new();
    for _ in 0..rounds {
        harness.round(1, &body);
    }
}
