//! Measures how long large operations on other queues stall a client.
//!
//! A probe client publishes sequentially while each scenario (a row of the output) runs. The benchmark prints
//! its median and slowest publish, and fails if any took longer than 100 ms.
//!
//! Usage: `make bench-stalls ARGS='[--any-time] [ROW...]'`. `--any-time` disables the limit.
//!
//! | variable | meaning |
//! |---|---|
//! | `BBQ_BINARY` | the binary to measure instead of this build's |
//! | `BBQ_STALLS_SCALE` | a divisor for all sizes |
//! | `BBQ_STALLS_DIRECTORY` | where the servers keep their data; by default in `target/tmp` |

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

use bbq_harness::bulk;

mod publisher;

mod rows;

mod fixture;

use std::process::ExitCode;
use std::time::Duration;

use fixture::Size;
use rows::ROWS;
use tokio::time::Instant;

const LIMIT: Duration = Duration::from_millis(100);

fn main() -> ExitCode {
    // Cargo adds `--bench`.
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let (flags, chosen): (Vec<_>, Vec<_>) = words.into_iter().partition(|word| word.starts_with('-'));
    let unknown = flags.iter().filter(|flag| *flag != "--any-time");
    let unknown: Vec<_> =
        unknown.chain(chosen.iter().filter(|name| !ROWS.iter().any(|row| row.name == **name))).collect();
    if !unknown.is_empty() {
        let names: Vec<_> = ROWS.iter().map(|row| row.name).collect();
        eprintln!("unknown arguments {unknown:?}: expected --any-time or rows out of {}", names.join(", "));
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let size = Size::from_environment();
    let mut too_slow = Vec::new();
    println!("{:<12} {:>10} {:>10}  meanwhile", "row", "median ms", "slowest ms");
    for row in ROWS.iter().filter(|row| chosen.is_empty() || chosen.iter().any(|name| name == row.name)) {
        let started = Instant::now();
        let measured = runtime.block_on((row.run)(size));
        let milliseconds = |time: Duration| time.as_secs_f64() * 1000.0;
        println!(
            "{:<12} {:>10.1} {:>10.1}  {} ({} publishes; {:.0} s in all)",
            row.name,
            milliseconds(measured.median),
            milliseconds(measured.slowest),
            measured.description,
            measured.publishes,
            started.elapsed().as_secs_f64(),
        );
        if measured.slowest > LIMIT {
            too_slow.push(row.name);
        }
    }
    if too_slow.is_empty() || flags.iter().any(|flag| flag == "--any-time") {
        return ExitCode::SUCCESS;
    }
    eprintln!("a publish took longer than {LIMIT:?} in: {}", too_slow.join(", "));
    ExitCode::FAILURE
}
