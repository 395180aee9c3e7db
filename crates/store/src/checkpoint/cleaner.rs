//! Gives the disk space of body files back, a few files at a time.
//!
//! A file is removed once half of it is unused. Values that are still used move to a new file first.
//!
//! The counts here only say where to look. The rows decide: each key of a file is looked up before the file is removed.

use std::collections::{BTreeMap, BTreeSet};

use crate::bodies::{self, Pointer};
use crate::body_writer::BodyWriter;
use crate::codec::length;
use crate::state::State;
use crate::{ReadError, StoreOptions};

/// A checkpoint waits for a step, so a step ends after this many files, or after this many rows were looked up.
const STEP_FILES: usize = 64;
const STEP_ROWS: usize = 20_000;

#[derive(Debug)]
pub(super) struct Cleaner {
    due: BTreeSet<u64>,
    /// For the files that were looked at and stayed: after how many released bytes they are due again.
    slack: BTreeMap<u64, u64>,
    /// Files whose values could not be moved, and the free bytes that each needs.
    without_room: BTreeMap<u64, u64>,
}

/// The values of a file that rows point to.
struct UsedValues {
    rows: Vec<(Vec<u8>, Pointer)>,
    bytes: u64,
}

impl Cleaner {
    /// Removes files that a crash left unfinished. All others are due, because the counts were in memory.
    pub(super) fn start(state: &State) -> Result<Self, ReadError> {
        let newest = state.newest_body_file()?;
        let (due, unfinished): (BTreeSet<_>, _) =
            state.bodies.list()?.into_iter().partition(|&file| file <= newest);
        unfinished.into_iter().try_for_each(|file| state.bodies.remove(file))?;
        Ok(Self { due, slack: BTreeMap::new(), without_room: BTreeMap::new() })
    }

    /// Counts the rows that were removed since the last call, and looks whether there is room again.
    pub(super) fn find_due(&mut self, state: &State) {
        if self.waits_for_room() {
            let free = state.bodies.free_bytes();
            self.due
                .extend(self.without_room.extract_if(.., |_, needed| *needed <= free).map(|(file, _)| file));
        }
        for (file, bytes) in state.bodies.take_released() {
            match self.slack.remove(&file).filter(|&slack| slack > bytes) {
                Some(slack) => _ = self.slack.insert(file, slack - bytes),
                None => _ = self.due.insert(file),
            }
        }
    }

    pub(super) fn waits_for_room(&self) -> bool {
        !self.without_room.is_empty()
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn step(&mut self, state: &State, options: &StoreOptions) -> Result<(), ReadError> {
        self.find_due(state);
        let mut writer = BodyWriter::new(state, options.body_file_bytes());
        let (mut emptied, mut rows, mut moved) = (Vec::new(), 0, 0);
        for _ in 0..STEP_FILES {
            let Some(file) = self.due.pop_first() else { break };
            self.without_room.remove(&file);
            let Some((keys, bytes)) = unless_damaged(state.bodies.keys(file))? else { continue };
            rows += keys.len();
            let used = used_values(state, file, keys)?;
            // Acks and purges need the rest of the reserve.
            let needed = used.bytes + options.reserve_bytes / 2;
            if used.bytes > bytes / 2 {
                self.slack.insert(file, used.bytes - bytes / 2);
            } else if used.bytes == 0 || state.bodies.free_bytes() >= moved + needed {
                moved += used.bytes;
                let copy =
                    |(key, pointer): &(Vec<u8>, Pointer)| writer.put(key, state.bodies.read(key, pointer)?);
                emptied.extend(unless_damaged(used.rows.iter().try_for_each(copy))?.map(|()| file));
            } else {
                self.without_room.insert(file, needed);
            }
            if rows >= STEP_ROWS || moved >= length(options.body_file_bytes()) {
                break;
            }
        }
        writer.flush()?;
        for &file in &emptied {
            state.meta.remove(bodies::key(file))?;
        }
        if !emptied.is_empty() {
            // Otherwise a power cut brings rows back that point into these files.
            state.persist()?;
        }
        emptied.into_iter().try_for_each(|file| state.bodies.remove(file))
    }
}

fn used_values(state: &State, file: u64, keys: Vec<Vec<u8>>) -> Result<UsedValues, ReadError> {
    let mut used = UsedValues { rows: Vec::new(), bytes: 0 };
    for key in keys {
        let pointer = state.tree_of(&key).get(&key)?.and_then(|row| Pointer::decode(&key, &row));
        if let Some(pointer) = pointer.filter(|pointer| pointer.file == file) {
            used.bytes += u64::from(pointer.bytes);
            used.rows.push((key, pointer));
        }
    }
    Ok(used)
}

/// A damaged file stays: its other messages can still be read.
fn unless_damaged<T>(read: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
    if let Err(error @ ReadError::BlobFile { .. }) = &read {
        tracing::warn!(%error, "a body file can't be cleaned");
        return Ok(None);
    }
    read.map(Some)
}
