//! The disk contents that survive a crash.
//!
//! An image is computed at the moment of the crash, and the next incarnation's disk starts from it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::inode::{Inode, draw_survival_rate};
use super::{Crash, JOURNAL, State, Trees, apply_change};

/// The disk after a crash. After a kill, it includes dirty data that the kernel has not written yet.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub(super) names: BTreeMap<PathBuf, u64>,
    pub(super) durable_names: BTreeMap<PathBuf, u64>,
    pub(super) inodes: BTreeMap<u64, Inode>,
    pub(super) rows: Trees,
}

/// A fault of a stopped node's disk.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    /// A bit flips near the end of what was written to the newest journal segment.
    FlipInTail,
    /// The end of what was written to the newest journal segment turns into zeros.
    ZeroTail,
    /// A bit flips in any file of the journal.
    Flip,
    /// Any file of the journal loses its end.
    Cut,
    /// Any file of the journal disappears.
    Remove,
    /// Everything disappears.
    Wipe,
}

impl Image {
    pub fn damage(&mut self, damage: Damage, rng: &mut SmallRng) {
        let in_tail = matches!(damage, Damage::FlipInTail | Damage::ZeroTail);
        let is_target = |path: &&PathBuf| {
            path.starts_with(JOURNAL)
                && (!in_tail || path.extension().is_some_and(|extension| extension == "seg"))
        };
        let paths: Vec<_> = self.names.keys().filter(is_target).cloned().collect();
        let Some(last) = paths.len().checked_sub(1) else { return };
        let path = &paths[if in_tail { last } else { rng.random_range(0..=last) }];
        let inode = self.names[path];
        let mut bytes = self.inodes[&inode].bytes().to_vec();
        let Some(end) = bytes.iter().rposition(|byte| *byte != 0) else { return };
        let at = match damage {
            Damage::FlipInTail => end.saturating_sub(rng.random_range(0..30)),
            _ => rng.random_range(0..=end),
        };
        match damage {
            Damage::FlipInTail | Damage::Flip => bytes[at] ^= 1 << rng.random_range(0..8),
            Damage::ZeroTail => bytes[at..].fill(0),
            Damage::Cut => bytes.truncate(at),
            Damage::Remove => {
                self.names.remove(path);
                self.durable_names.remove(path);
            }
            Damage::Wipe => return *self = Self::default(),
        }
        self.inodes.insert(inode, Inode::durable(bytes));
    }

    /// The index up to which the durable mark claims the journal; `None` without a valid slot. This follows
    /// `docs/internals/format.md`, so that it does not share a bug with the store.
    pub fn marked_index(&self) -> Option<u64> {
        let inode = self.names.get(&PathBuf::from(JOURNAL).join("mark"))?;
        self.inodes[inode].bytes().chunks(4096).find_map(|slot| {
            let (fields, rest) = slot.split_at_checked(64)?;
            let is_valid = rest.starts_with(&crc32fast::hash(fields).to_be_bytes());
            is_valid.then(|| u64::from_be_bytes(fields[16..24].try_into().unwrap()))
        })
    }

    /// Whether the disk has no file.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

impl State {
    pub(super) fn crash_image(&mut self, crash: Crash) -> Image {
        match crash {
            Crash::Kill => {
                // Recovery persists the rows that it finds before it reads them, so they count as durable.
                let kept = self.rng.random_range(self.flushed..=self.log.len());
                let rows = self.rows_after(kept);
                let names = self.names.clone();
                let durable_names = self.durable_names.clone();
                let named: BTreeSet<_> = names.values().chain(durable_names.values()).collect();
                let mut inodes = self.inodes.clone();
                inodes.retain(|inode, _| named.contains(inode));
                inodes.values_mut().for_each(|inode| inode.evict(&mut self.rng));
                Image { names, durable_names, inodes, rows }
            }
            Crash::PowerCut => {
                let kept = self.rng.random_range(0..=self.log.len());
                let rows = self.rows_after(kept);
                let keeps = draw_survival_rate(&mut self.rng);
                let paths: BTreeSet<_> =
                    self.names.keys().chain(self.durable_names.keys()).cloned().collect();
                let mut image = Image { rows, ..Image::default() };
                for (number, path) in (1..).zip(paths) {
                    let cached = self.names.get(&path);
                    let durable = self.durable_names.get(&path);
                    let chosen = if self.rng.random_bool(0.5) { cached } else { durable };
                    if let Some(inode) = chosen {
                        let contents = self.inodes[inode].torn(&mut self.rng, keeps);
                        image.inodes.insert(number, Inode::durable(contents));
                        image.names.insert(path, number);
                    }
                }
                image.durable_names.clone_from(&image.names);
                image
            }
        }
    }

    fn rows_after(&self, kept: usize) -> Trees {
        let mut rows = self.persisted.clone();
        for change in self.log[..kept].iter().flatten() {
            apply_change(&mut rows, change);
        }
        rows
    }
}
