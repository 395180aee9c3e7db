//! The output of a check: its progress, and its findings with their remedies.
//!
//! A finding is either damage, which is the loss or corruption of confirmed data, or a harmless leftover.

use std::path::{Path, PathBuf};

use bbq_types::LogId;
use bytes::Bytes;

use crate::error::OpenError;
use crate::mirrored::BadCopy;
use crate::state::StateDb;

/// Maximum number of findings that `Findings` stores. Further ones are only counted.
const FINDINGS_MAX: usize = 1000;

const ADVICE_BAD_COPY: &str = "the server rewrites it from the other copy when it next starts";
pub(super) const ADVICE_BAD_VALUE: &str = "start the server, which repairs this from parity or from its peers. Messages that \
    it cannot repair become dead letters without a body";
pub(super) const ADVICE_BAD_INDEX: &str = "start the server, which replaces that file";
pub(super) const ADVICE_AUTOMATIC: &str = "the server cleans this up when it next starts";

/// One problem found by [`check`](super::check).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub file: PathBuf,
    /// Where in the file, such as "byte 4096".
    pub location: String,
    pub problem: String,
    /// The remedy. Empty for lost data, whose remedy depends on whether other nodes have it.
    pub advice: &'static str,
}

/// A bounded list of findings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The first 1,000 findings.
    pub items: Vec<Finding>,
    /// The total number, including those not in `items`.
    pub count: u64,
}

/// The result of checking a data directory: its contents and its problems.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The last entry covered by the checkpoint.
    pub applied: LogId,
    /// The last entry of the journal.
    pub last: LogId,
    /// See [`Snapshot::config_index`](crate::Snapshot::config_index).
    pub config_index: u64,
    /// A cluster node's encoded configuration, which only the Raft layer can compare with `config_index`.
    pub cluster_config: Option<Bytes>,
    /// Queues in the checkpoint.
    pub queues: u64,
    /// Live messages in the checkpoint.
    pub messages: u64,
    /// Chunks in the checkpoint, including those without live messages.
    pub chunks: u64,
    /// Entries in the journal.
    pub entries: u64,
    /// Loss or corruption of confirmed data.
    pub damage: Findings,
    /// Harmless leftovers, usually from a crash.
    pub leftovers: Findings,
}

impl Findings {
    pub(super) fn add(&mut self, finding: Finding) {
        self.count += 1;
        if self.items.len() < FINDINGS_MAX {
            self.items.push(finding);
        }
    }
}

impl Report {
    /// Records `error` as damage if it reports corruption, and returns it otherwise.
    pub(super) fn record_error(&mut self, error: OpenError) -> Result<(), OpenError> {
        match error {
            OpenError::Corrupt { file, offset, reason } => {
                self.add_damage(&file, format!("byte {offset}"), reason);
            }
            OpenError::State { directory, reason } => {
                self.add_damage(&directory, "the state database".to_owned(), reason);
            }
            OpenError::Io { ref path, error: ref cause, .. } if error.is_damage() => {
                self.add_damage(path, "the file".to_owned(), cause.to_string());
            }
            OpenError::Locked { .. }
            | OpenError::ForeignDirectory { .. }
            | OpenError::NotADataDirectory { .. }
            | OpenError::UnsupportedFormat { .. }
            | OpenError::Io { .. }
            | OpenError::Memory { .. }
            | OpenError::Options { .. } => return Err(error),
        }
        Ok(())
    }

    /// Adds damage found outside the store, for example in a certificate.
    pub fn add(&mut self, finding: Finding) {
        self.damage.add(finding);
    }

    /// Adds a bad copy of a [`MirroredFile`](crate::MirroredFile). Nothing is lost, and a power loss can
    /// cause it, so it is not damage.
    pub fn add_bad_copy(&mut self, copy: &BadCopy) {
        self.add_leftover(&copy.file, "the file".to_owned(), copy.problem, ADVICE_BAD_COPY);
    }

    pub(super) fn add_damage(&mut self, file: &Path, location: String, problem: impl Into<String>) {
        self.damage.add(Finding { file: file.to_owned(), location, problem: problem.into(), advice: "" });
    }

    pub(super) fn add_leftover(
        &mut self,
        file: &Path,
        location: String,
        problem: impl Into<String>,
        advice: &'static str,
    ) {
        self.leftovers.add(Finding { file: file.to_owned(), location, problem: problem.into(), advice });
    }
}

/// Counts the bytes read and reports them to a callback.
pub(super) struct CheckProgress<'a> {
    pub(super) read_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) callback: &'a mut dyn FnMut(u64, u64),
}

impl CheckProgress<'_> {
    pub(super) fn add(&mut self, bytes: u64) {
        // Only an estimate: files are preallocated, and some rows are read twice.
        self.read_bytes = (self.read_bytes + bytes).min(self.total_bytes);
        (self.callback)(self.read_bytes, self.total_bytes);
    }
}

/// A missing or truncated blob file keeps the server from starting, so its damage gets the general advice.
pub(super) fn advice_unless_files_are_cut(state: &StateDb, advice: &'static str) -> &'static str {
    if state.blobs.verify_lengths(&state.meta).is_ok() { advice } else { "" }
}
