//! The order of a conversion's steps.

use std::collections::BTreeMap;
use std::path::Path;

use bbq_store::{Import, StoreOptions, epochs_to_skip};
use bbq_types::{EngineRecord, Epoch, QueueRecord, Sequence};

use crate::archive::Archive;
use crate::conversion::{Choices, Conversion};
use crate::error::{Result, malformed};
use crate::format::EarlyFormat;
use crate::jobs::{self, Jobs};
use crate::queues::{self, Queue};
use crate::{catalog, messages, settings};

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

    let mut queues = read_queues(&mut conversion)?;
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

fn read_queues(conversion: &mut Conversion<'_>) -> Result<Vec<Queue>> {
    let mut queues = Vec::new();
    for row in conversion.archive.rows("queues", &[]) {
        let (key, value) = row?;
        let mut queue = queues::read_queue(conversion.format, &key, &value)?;
        let record = &mut queue.record;
        for change in settings::translate(conversion.format, &record.name, &mut record.settings)? {
            conversion.note(change, format!("queue {}", record.name));
        }
        queues.push(queue);
    }
    Ok(queues)
}
