//! Real servers under faults: power cuts, kills, failing disks, partitions and hostile clients.
//!
//! `make test-faults` runs these tests, and needs root and `/dev/fuse`. It leaves the modules named `slow` to
//! `make test-full` and the long runs.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod every_file;
mod full_disk;
mod hostile;
mod hung_disk;
mod kills;
mod powerloss;
mod probe;
mod rig;
mod rolling_restart;
mod slow_disk;
mod snapshots;
mod soak;
mod upgrade;
