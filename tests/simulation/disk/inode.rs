//! A simulated file: its contents in the page cache, its contents on disk, and the dirty ranges.
//!
//! As in Linux, a failed fsync marks the dirty data clean. Reads still return it and the next fsync does not
//! write it, so the old contents reappear when it is evicted from the cache.

use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::SmallRng;

const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    cached: Vec<u8>,
    synced: Vec<u8>,
    dirty: Vec<Range<usize>>,
    /// An fsync has failed, so clean data in the cache may not be on disk.
    sync_failed: bool,
}

impl Inode {
    /// A file whose contents are all on disk.
    pub(super) fn durable(bytes: Vec<u8>) -> Self {
        Self { cached: bytes.clone(), synced: bytes, dirty: Vec::new(), sync_failed: false }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.cached
    }

    pub(super) fn empty(&mut self) {
        self.cached.clear();
        self.dirty.clear();
    }

    pub(super) fn write(&mut self, bytes: &[u8], at: usize) {
        let end = at + bytes.len();
        self.grow(end);
        self.cached[at..end].copy_from_slice(bytes);
        self.dirty.push(at..end);
    }

    /// Extends the file with zeros, which are not dirty.
    pub(super) fn grow(&mut self, bytes: usize) {
        if self.cached.len() < bytes {
            self.cached.resize(bytes, 0);
        }
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        let old = self.cached.len();
        self.cached.resize(bytes, 0);
        self.dirty.push(old.min(bytes)..old.max(bytes));
    }

    pub(super) fn sync(&mut self) {
        self.synced.resize(self.cached.len(), 0);
        for range in self.dirty.drain(..) {
            let end = range.end.min(self.cached.len());
            if range.start < end {
                self.synced[range.start..end].copy_from_slice(&self.cached[range.start..end]);
            }
        }
    }

    /// A failed fsync: some sectors reach the disk, and all become clean.
    pub(super) fn fail_sync(&mut self, rng: &mut SmallRng) {
        let keeps = draw_survival_rate(rng);
        self.synced = self.torn(rng, keeps);
        self.dirty.clear();
        self.sync_failed = true;
    }

    /// The disk contents if each dirty sector is written with probability `keeps`.
    pub(super) fn torn(&self, rng: &mut SmallRng, keeps: f64) -> Vec<u8> {
        let mut contents = self.synced.clone();
        if rng.random_bool(0.5) {
            contents.resize(self.cached.len(), 0);
        }
        for sector in self.dirty.iter().flat_map(|range| sectors(range.clone(), self.cached.len())) {
            if rng.random_bool(keeps) {
                if contents.len() < sector.end {
                    contents.resize(sector.end, 0);
                }
                contents[sector.clone()].copy_from_slice(&self.cached[sector]);
            }
        }
        contents
    }

    /// After a failed fsync, evicts a random set of clean sectors, which reverts them to the disk contents.
    pub(super) fn evict(&mut self, rng: &mut SmallRng) {
        if !self.sync_failed {
            return;
        }
        let mut disk = self.synced.clone();
        disk.resize(self.cached.len(), 0);
        for sector in self.dirty.iter().flat_map(|range| sectors(range.clone(), self.cached.len())) {
            disk[sector.clone()].copy_from_slice(&self.cached[sector]);
        }
        let shows = draw_survival_rate(rng);
        for sector in sectors(0..self.cached.len(), self.cached.len()) {
            if self.cached[sector.clone()] != disk[sector.clone()] && !rng.random_bool(shows) {
                self.cached[sector.clone()].copy_from_slice(&disk[sector]);
            }
        }
    }
}

/// The probability that a sector survives: sometimes 0 or 1, mostly in between.
pub(super) fn draw_survival_rate(rng: &mut SmallRng) -> f64 {
    [0.0, 0.2, 0.5, 0.9, 1.0][rng.random_range(0..5)]
}

/// Splits `range`, clipped to `length`, at sector boundaries.
fn sectors(range: Range<usize>, length: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end.min(length);
    let mut at = range.start;
    std::iter::from_fn(move || {
        let begin = at;
        at = (begin / SECTOR * SECTOR + SECTOR).min(end);
        (begin < end).then_some(begin..at)
    })
}
