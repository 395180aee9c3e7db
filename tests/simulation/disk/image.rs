//! The disk contents that survive a crash.
//!
//! An image is computed at the moment of the crash, and the next incarnation's disk starts from it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rand::RngExt as _;

use super::inode::{Inode, draw_survival_rate};
use super::{Crash, State, Trees, apply_change};

/// The disk after a crash. After a kill, it includes dirty data that the kernel has not written yet.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub(super) names: BTreeMap<PathBuf, u64>,
    pub(super) durable_names: BTreeMap<PathBuf, u64>,
    pub(super) inodes: BTreeMap<u64, Inode>,
    pub(super) rows: Trees,
}

impl State {
    pub(super) fn crash_image(&mut self, crash: Crash) -> Image {
        match crash {
            Crash::Kill => {
                // Recovery persists the rows that it finds before it reads them, so they count as durable.
                let kept = self.rng.random_range(self.flushed..=self.log.len());
                let rows = self.rows_after(kept);
                let (names, durable_names) = (self.names.clone(), self.durable_names.clone());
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
                    let (cached, durable) = (self.names.get(&path), self.durable_names.get(&path));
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
