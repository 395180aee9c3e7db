//! The order of a conversion's steps, and what they share.

use std::collections::BTreeMap;
use std::path::Path;

use bbq_store::{Import, StoreOptions, epochs_to_skip};
use bbq_types::{EngineRecord, Epoch, QueueRecord, Sequence, Timestamp, WallTime};

use crate::archive::Archive;
use crate::error::{Result, malformed};
use crate::format::EarlyFormat;
use crate::jobs::{self, Jobs};
use crate::old_directory::OldDirectory;
use crate::queues::{self, Queue};
use crate::{catalog, messages, settings};

/// The inputs of a conversion beside the backup.
pub struct Choices<'a> {
    pub keeps_tokens: bool,
    /// Has the tokens of the formats whose backups lack them.
    pub old_directory: Option<&'a OldDirectory>,
    pub unknown_ids: UnknownIds,
    pub now: WallTime,
    /// The server's hash of a key or an ID.
    pub hash_id: fn(&str) -> u128,
}

/// The treatment of deduplication IDs that are still taken, but whose texts are not in the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownIds {
    Stop,
    Drop,
}

pub(crate) struct Conversion<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) format: EarlyFormat,
    pub(crate) choices: &'a Choices<'a>,
    pub(crate) import: Import,
    /// [`Choices::now`] on the engine's clock.
    pub(crate) now: Timestamp,
    notes: BTreeMap<&'static str, Vec<String>>,
}

impl Conversion<'_> {
    /// Records that `thing` does not come across unchanged.
    pub(crate) fn note(&mut self, change: &'static str, thing: String) {
        self.notes.entry(change).or_default().push(thing);
    }

    fn read_queues(&mut self) -> Result<Vec<Queue>> {
        let mut queues = Vec::new();
        for row in self.archive.rows("queues", &[]) {
            let (key, value) = row?;
            let mut queue = queues::read_queue(self.format, &key, &value)?;
            let record = &mut queue.record;
            for change in settings::translate(self.format, &record.name, &mut record.settings)? {
                self.note(change, format!("queue {}", record.name));
            }
            queues.push(queue);
        }
        Ok(queues)
    }
}

/// Builds a data directory in the empty directory `root`. Returns each kind of change with the things that it
/// concerns. Blocking.
///
/// # Errors
/// See [`Error`](crate::Error). The caller removes `root`.
pub fn convert(
    archive: &Archive,
    choices: &Choices<'_>,
    root: &Path,
    options: &StoreOptions,
) -> Result<BTreeMap<&'static str, Vec<String>>> {
    let format = archive.header.format;
    let state = archive.get("meta", b"state")?.ok_or_else(|| malformed("it has no checkpoint"))?;
    let engine = queues::read_engine(format, &state)?;
    // No receipt of the old server is valid.
    let engine = EngineRecord { epoch: Epoch(engine.epoch.0.saturating_add(epochs_to_skip())), ..engine };
    let now = engine.now.max(engine.clock_offset.engine_time(choices.now));
    let import = Import::new(root, options, engine)?;
    let mut conversion = Conversion { archive, format, choices, import, now, notes: BTreeMap::new() };

    let mut queues = conversion.read_queues()?;
    let empty = |queue: &Queue| QueueRecord { next_sequence: Sequence(1), ..queue.record.clone() };
    conversion.import.dirty = queues.iter().map(empty).collect();
    catalog::copy(&mut conversion)?;
    let mut jobs = Jobs::new(queues.iter().map(|queue| &queue.record));
    for queue in &mut queues {
        if format == EarlyFormat::V13 {
            jobs::copy_ids(&mut conversion, &queue.record)?;
        }
        messages::copy(&mut conversion, queue, &mut jobs)?;
    }
    if format == EarlyFormat::V13 {
        jobs.finish_messages();
        conversion.import.checkpoint()?;
        queues.iter_mut().try_for_each(|queue| jobs.copy_outcomes(&mut conversion, &mut queue.record))?;
    }
    conversion.import.dirty.merge(queues.into_iter().map(|queue| queue.record).collect());
    conversion.import.finish()?;
    Ok(conversion.notes)
}
