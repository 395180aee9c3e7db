//! The state that the checks of all trees share, and how they read a row.
//!
//! Each row that is read counts as progress. A row that does not decode is reported as damage, and the check
//! goes on.

use std::collections::BTreeMap;
use std::path::Path;

use bbq_types::{QueueId, QueueRecord, Sequence, SubQueue, SubQueueId};
use sled::IVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::blobs::format::Pointer;
use crate::check::report::{ADVICE_AUTOMATIC, CheckProgress, Finding, Report};
use crate::encoding::rows::ChunkKey;
use crate::encoding::{Malformed, to_u64};
use crate::env::tree::Tree;
use crate::error::ReadError;
use crate::state::StateDb;
use crate::state::sweep::Sweep;

pub(super) struct RowChecker<'a, 'b> {
    pub(super) state: &'a StateDb,
    pub(super) file: &'a Path,
    pub(super) report: &'a mut Report,
    pub(super) progress: &'a mut CheckProgress<'b>,
    pub(super) bad_value_advice: &'static str,
    pub(super) queues: BTreeMap<QueueId, QueueRecord>,
    pub(super) sweeps: Vec<Sweep>,
    pub(super) paged: BTreeMap<SubQueueId, PagedTally>,
}

impl RowChecker<'_, '_> {
    pub(super) fn add_damage(&mut self, location: String, problem: impl Into<String>) {
        self.report.add_damage(self.file, location, problem);
    }

    pub(super) fn add_leftover(&mut self, count: u64, problem: &str) {
        if count > 0 {
            self.report.add_leftover(self.file, format!("{count} rows"), problem, ADVICE_AUTOMATIC);
        }
    }

    /// Unwraps `decoded`, or reports the error as damage.
    pub(super) fn ok_or_report<T>(
        &mut self,
        location: impl FnOnce() -> String,
        decoded: Result<T, Malformed>,
    ) -> Option<T> {
        decoded.map_err(|malformed| self.add_damage(location(), malformed.0)).ok()
    }

    pub(super) fn count_row(&mut self, row: sled::Result<(IVec, IVec)>) -> Result<(IVec, IVec), ReadError> {
        let (key, value) = row?;
        self.progress.add(to_u64(key.len() + value.len()));
        Ok((key, value))
    }

    /// Resolves a row that may be a pointer. Reports damage and returns `None` if its blob file is corrupt.
    pub(super) fn resolve_value(
        &mut self,
        key: &[u8],
        row: IVec,
        location: impl Fn() -> String,
    ) -> Result<Option<IVec>, ReadError> {
        self.progress.add(Pointer::decode(key, &row).map_or(0, |pointer| pointer.bytes.into()));
        match self.state.resolve_value(key, row) {
            Err(ReadError::BlobFile { file, offset, reason, .. }) => {
                let location = format!("byte {offset}, {}", location());
                self.report.add(Finding {
                    file,
                    location,
                    problem: reason.to_owned(),
                    advice: self.bad_value_advice,
                });
                Ok(None)
            }
            result => result,
        }
    }

    pub(super) fn decode_tree<T>(
        &mut self,
        tree: &Tree,
        name: &str,
        decode: impl Fn(&[u8], &[u8]) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, ReadError> {
        let mut decoded_rows = Vec::new();
        for row in tree {
            let (key, value) = self.count_row(row)?;
            let location = || format!("tree {name}, key {}", hex(&key));
            decoded_rows.extend(self.ok_or_report(location, decode(&key, &value)));
        }
        Ok(decoded_rows)
    }
}

/// Three counts of the paged messages of a sub-queue, which must agree.
#[derive(Debug, Default)]
pub(super) struct PagedTally {
    /// The bits in its bitmaps.
    pub(super) marked: u64,
    /// The messages in its chunks that have a bit.
    pub(super) stored: MessageSum,
    /// The delivery states in its pages and in `paged_in`.
    pub(super) states: MessageSum,
}

/// The size and the hash of a set of messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MessageSum {
    pub(super) count: u64,
    hash: u64,
}

impl MessageSum {
    pub(super) fn add(&mut self, sequence: Sequence, size: u64) {
        self.count += 1;
        self.hash = self.hash.wrapping_add(xxh3_64_with_seed(&size.to_be_bytes(), sequence.0));
    }
}

pub(super) fn chunk_location(queue: &QueueRecord, key: ChunkKey) -> String {
    let name = &queue.name;
    if key.sub_queue.sub_queue == SubQueue::PAYLOADS {
        return format!(
            "results and error texts of queue {name} (id {}) at position {}",
            queue.id.0, key.first
        );
    }
    let sub_queue = key.sub_queue.sub_queue.number();
    format!("chunk of queue {name} (id {}, sub-queue {sub_queue}) at message {}", queue.id.0, key.first)
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
