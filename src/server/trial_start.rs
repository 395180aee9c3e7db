//! Proves that a server can start on a restored directory, before `bbq restore` moves it into place.
//!
//! Checksums show that a backup is as it was written, but not that its rows make sense. So the trial runs the
//! checks of `bbq check`, the engine's invariants, and then a broker from its first epoch to its last checkpoint.
//!
//! Invariant: the trial runs on a copy. A start fires schedules and expires messages, and only the real server,
//! with its own clock and settings, may do that to the restored state.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bbq_auth::tokens::TokenTable;
use bbq_broker::BrokerSettings;
use bbq_store::{OpenError, Opened, ScratchCopy, Snapshot, StoreOptions};

use super::admin_token::plan_admin_token;
use crate::config::Config;
use crate::service::tokens::TokenWriter;

/// The end of the year 9999 in milliseconds, which is the latest time that the API can express.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// A 32-bit counter must have half of its range left.
const COUNTER_32_MAX: u64 = 1 << 31;
/// No server counts this far, and it leaves room in a signed 64-bit field.
const COUNTER_64_MAX: u64 = 1 << 62;

/// Starts and stops a broker on a copy of `directory`. Blocks.
///
/// # Errors
/// If the state is inconsistent or exceeds the memory budget, or the disk has no room for the copy.
///
/// # Panics
/// If the state breaks an invariant of the engine or the broker. [`bbq_store::restore_with`] makes that an error.
pub fn trial_start(directory: &Path, config: &Config) -> Result<()> {
    // The copy is thrown away, so it needs no scrub and only the smallest reserve.
    let options = StoreOptions {
        scrub_bytes_per_second: 0,
        reserve_bytes: 1 << 20,
        accepts_lost_tail: true,
        ..config.store.clone()
    };
    let copy = ScratchCopy::create(directory, &options)?;

    // Opening comes first, because it refuses a state that is too large before loading it.
    let snapshot = open(copy.path(), &options)?.snapshot;
    check_counters(&snapshot)?;
    bbq_raft::verify_checkpoint(snapshot);
    let report = bbq_store::check::check(copy.path(), |_, _| {})?;
    if let Some(finding) = report.damage.items.first() {
        bail!("{}: {}", finding.location, finding.problem);
    }

    let opened = open(copy.path(), &options)?;
    // Dropping this runtime ends the broker's background reads before the copy is deleted.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run_broker(opened, config.broker.clone()))
}

fn open(directory: &Path, options: &StoreOptions) -> Result<Opened> {
    bbq_store::open(directory, options).map_err(|error| match error {
        OpenError::Memory { budget, needed, .. } => anyhow!(
            "its state does not fit into {} MiB of memory; pass --memory {}MiB or more, also to the server",
            budget.total() >> 20,
            needed.total().div_ceil(1 << 20)
        ),
        error => error.into(),
    })
}

/// Refuses counters and clocks so near their end that a server would start, and overflow them later.
fn check_counters(snapshot: &Snapshot) -> Result<()> {
    let Snapshot { applied, engine, queues, .. } = snapshot;
    let next_sequence = queues.iter().map(|queue| queue.next_sequence.0).max().unwrap_or(0);
    let counters = [
        ("log index", applied.index, COUNTER_64_MAX),
        ("term", applied.term, COUNTER_64_MAX),
        ("epoch", u64::from(engine.epoch.0), COUNTER_32_MAX),
        ("next queue id", u64::from(engine.next_queue.0), COUNTER_32_MAX),
        ("next page id", engine.next_page.0, COUNTER_64_MAX),
        ("next sequence", next_sequence, COUNTER_64_MAX),
        ("time in milliseconds", engine.now.0, TIME_MS_MAX),
        ("clock offset in milliseconds", engine.clock_offset.0.unsigned_abs(), TIME_MS_MAX),
    ];
    for (name, value, limit) in counters {
        ensure!(value <= limit, "its {name} is {value}, and the limit is {limit}");
    }
    Ok(())
}

/// Does what the first start after a restore does: begins an epoch, loads the schedules and tokens, and creates
/// an admin token.
async fn run_broker(opened: Opened, settings: BrokerSettings) -> Result<()> {
    let (handle, broker) = bbq_broker::start(opened, settings)?;
    let create_token = async {
        let writer = TokenWriter::new(Arc::new(TokenTable::default()), handle.clone()).without_limit();
        let created = writer.commit(|table| plan_admin_token(table, None)).await;
        handle.stop();
        created
    };
    let (stopped, created) = tokio::join!(Box::pin(broker.run()), create_token);
    // If the broker has failed, its error names the cause.
    stopped?;
    created.map(drop).context("cannot create an admin token")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_admin_token_is_created_at_the_memory_limit_for_tokens() {
        let directory = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { reserve_bytes: 1 << 20, segment_bytes: 1 << 20, ..StoreOptions::default() };
        let settings = BrokerSettings { state_bytes: 3, ..BrokerSettings::default() };
        assert_eq!(settings.token_bytes_max(), 0);
        run_broker(open(directory.path(), &options).unwrap(), settings).await.unwrap();
    }
}
