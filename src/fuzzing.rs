//! Fuzz targets: one function for each parser of untrusted bytes.
//! A parser must not panic, hang or grow without bound. Input that it accepts must be valid.
//!
//! `make fuzz` runs them under libFuzzer. `tests/suite/server/corpora.rs` runs them over the inputs found so far.

use crate::{config, service};

pub type FuzzTarget = fn(&[u8]);

/// All targets with their names. A target's corpus is the directory of the same name in `fuzz/corpus/`.
pub const TARGETS: [(&str, FuzzTarget); 17] = [
    ("backup", bbq_store::fuzzing::backup),
    ("chunks", bbq_store::fuzzing::chunks),
    ("config", config::fuzzing::config),
    ("control", bbq_transport::fuzzing::control),
    ("entries", bbq_store::fuzzing::entries),
    ("guard", bbq_transport::fuzzing::guard),
    ("headers", bbq_transport::fuzzing::headers),
    ("journal", bbq_store::fuzzing::journal),
    ("keys", bbq_store::fuzzing::keys),
    ("messages", service::fuzzing::messages),
    ("names", bbq_types::fuzzing::names),
    ("receipts", bbq_types::fuzzing::receipts),
    ("records", bbq_store::fuzzing::records),
    ("requests", service::fuzzing::requests),
    ("sqs-json", bbq_sqs::fuzzing::json),
    ("sqs-query", bbq_sqs::fuzzing::query),
    ("sqs-signature", bbq_sqs::fuzzing::signature),
];

/// Looks up a target by its name.
#[must_use]
pub fn target(name: &str) -> Option<FuzzTarget> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}
