//! More rows than fit into a few of sled's segments.

use crate::powerloss::disk::{Disk, Tally};
use crate::powerloss::mount::Mounted;
use crate::powerloss::run::mounting_is_allowed;

const SEGMENT_BYTES: usize = 4 << 20;

/// sled uses a segment again once what replaced its rows is written. If that is not on the disk by then, a power cut takes rows that
/// an earlier checkpoint had stored. So whatever is written at once, little of it may wait for an fsync.
/// This program has the store in it, and with it `fsync.c`, as the server has.
#[test]
fn the_log_of_sled_is_synced_while_it_is_written() {
    if !mounting_is_allowed() {
        return;
    }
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
    let Tally { state_bytes, state_at_risk, .. } = mounted.disk().tally;
    assert!(state_bytes > 20 * SEGMENT_BYTES, "{state_bytes} bytes are too few");
    // sled writes a few segments at the same time.
    assert!(state_at_risk < state_bytes / 4, "{state_at_risk} of {state_bytes} bytes waited for an fsync");
}
