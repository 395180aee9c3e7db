//! Fuzz targets: one function for each parser of untrusted bytes.
//! A parser must not panic, hang or grow without bound. Input that it accepts must be valid.
//!
//! `make fuzz` runs them under libFuzzer. `tests/corpora.rs` runs them over the inputs found so far.

use crate::{config, service, store, transport, types};

pub type FuzzTarget = fn(&[u8]);

/// All targets by name, which is also that of their corpus in `fuzz/corpus/`.
pub const TARGETS: [(&str, FuzzTarget); 14] = [
    ("backup", store::fuzzing::backup),
    ("chunks", store::fuzzing::chunks),
    ("config", config::fuzzing::config),
    ("control", transport::fuzzing::control),
    ("entries", store::fuzzing::entries),
    ("frames", transport::fuzzing::frames),
    ("headers", transport::fuzzing::headers),
    ("journal", store::fuzzing::journal),
    ("keys", store::fuzzing::keys),
    ("messages", service::fuzzing::messages),
    ("names", types::fuzzing::names),
    ("receipts", types::fuzzing::receipts),
    ("records", store::fuzzing::records),
    ("requests", service::fuzzing::requests),
];

/// The target of a name.
#[must_use]
pub fn target(name: &str) -> Option<FuzzTarget> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}
