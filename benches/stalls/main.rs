//! How long a client waits for its own queue while others do something large.
//!
//! A client publishes one message after another. Each row has something large happen beside it, and shows the client's median and
//! slowest publish. The benchmark fails if one took longer than 100 ms.
//!
//! `cargo bench --bench stalls` runs all rows; after `--`: names of rows, and `--any-time` to accept any time.
//!
//! | variable | means |
//! |---|---|
//! | `BBQ_STALLS_SERVER` | the binary to measure, in place of this build's |
//! | `BBQ_STALLS_SCALE` | a number that all sizes are divided by |
//! | `TMPDIR` | where the servers keep their data: in memory, the disk has no part in the times |

#![expect(clippy::unwrap_used, reason = "a benchmark ends where something is not as it must be")]

#[path = "../../tests/support/mod.rs"]
mod support;

use support::bulk;

mod publisher;

mod rows;

mod stage;

use std::process::ExitCode;
use std::time::Duration;

use rows::ROWS;
use stage::Size;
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
        eprintln!("{unknown:?}: there is only --any-time, and the rows {}", names.join(", "));
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let size = Size::from_environment();
    let mut over = Vec::new();
    println!("{:<12} {:>10} {:>10}  meanwhile", "row", "median ms", "slowest ms");
    for row in ROWS.iter().filter(|row| chosen.is_empty() || chosen.iter().any(|name| name == row.name)) {
        let begun = Instant::now();
        let seen = runtime.block_on((row.run)(size));
        let milliseconds = |time: Duration| time.as_secs_f64() * 1000.0;
        println!(
            "{:<12} {:>10.1} {:>10.1}  {} ({} publishes; {:.0} s in all)",
            row.name,
            milliseconds(seen.median),
            milliseconds(seen.slowest),
            seen.meanwhile,
            seen.publishes,
            begun.elapsed().as_secs_f64(),
        );
        if seen.slowest > LIMIT {
            over.push(row.name);
        }
    }
    if over.is_empty() || flags.iter().any(|flag| flag == "--any-time") {
        return ExitCode::SUCCESS;
    }
    eprintln!("a publish took longer than {LIMIT:?} in: {}", over.join(", "));
    ExitCode::FAILURE
}
