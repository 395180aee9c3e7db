//! Checks that sled's log is synced while a large checkpoint is being written, not only at its end.
//!
//! sled reuses a segment as soon as the data that replaces it is written. If that data is not synced by then,
//! a power cut destroys rows of an earlier checkpoint. The store's `fsync.c` prevents this.

// Links `fsync.c`.
use bbq_store as _;

use crate::powerloss::disk::{Counters, Disk};
use crate::powerloss::mount::Mounted;

const SEGMENT_BYTES: usize = 4 << 20;

/// The test binary links the store, and with it `fsync.c`, just as the server does.
#[test]
fn sled_syncs_its_log_while_writing() {
    let directory = tempfile::Builder::new().prefix("bbq-powerloss-").tempdir().unwrap();
    let mounted = Mounted::new(Disk::default(), directory.path()).unwrap();
    let config = sled::Config::new().path(directory.path().join("state")).segment_size(SEGMENT_BYTES);
    let db = config.flush_every_ms(None).open().unwrap();
    for row in 1..=1600_u32 {
        db.insert(row.to_be_bytes(), vec![b'.'; 30_000]).unwrap();
        if row % 100 == 0 {
            db.flush().unwrap();
        }
    }
    let Counters { state_bytes, state_at_risk, .. } = mounted.disk().counters;
    assert!(state_bytes > 20 * SEGMENT_BYTES, "only {state_bytes} bytes were written");
    // sled writes a few segments at the same time.
    assert!(state_at_risk < state_bytes / 4, "{state_at_risk} of {state_bytes} bytes were unsynced at once");
}
