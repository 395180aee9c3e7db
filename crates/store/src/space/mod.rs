//! Room on the disk: how much there is, and whether that is enough to take in more messages.
//!
//! Below a reserve nothing more comes in, so that acks, purges and checkpoints, which write too, always find room. Beside the reserve
//! stands a spare file of the same size, see `spare`: it is what is left when somebody else fills the disk.
//!
//! It never asks the disk itself: a thread of its own looks, see `keeper`. Between two looks, what was written since counts as taken.

mod keeper;
mod spare;

use std::path::Path;
use std::sync::Arc;

use keeper::Keeper;
pub(super) use spare::{NAME as SPARE, make_way, size as spare_bytes};
use tokio::sync::mpsc::UnboundedSender;

use super::codec::length;
use super::env::{Disk, Threads};
use super::{DiskCheck, StoreEvent, StoreOptions};

/// Whether the disk has room for more messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskSpace {
    /// It has.
    Enough,
    /// Nobody knows before the next look, or the next checkpoint, which is under way.
    Unknown,
    /// It has not: only what frees room may be done.
    Low {
        /// Bytes that are free.
        free: u64,
        /// Bytes that must be, before more is taken in.
        needed: u64,
    },
}

/// The disk's free space, as the store's owner knows it.
#[derive(Debug)]
pub(super) struct Space {
    keeper: Keeper,
    reserve: u64,
    last: DiskCheck,
    /// Whether the last look found less than the reserve. It ends only with some more than that, so that what is refused stays
    /// refused while a journal file comes and goes.
    is_low: bool,
    /// Bytes written since the store was opened, roughly.
    written: u64,
    /// The same when the latest look was ordered.
    ordered: u64,
}

impl Space {
    /// Looks once, and has a thread look from now on.
    pub(super) fn open(
        (disk, threads): (Arc<dyn Disk>, &Arc<dyn Threads>),
        (root, spare): (&Path, Option<&Path>),
        options: &StoreOptions,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<Self> {
        let reserve = options.reserve_bytes;
        let (keeper, last) = Keeper::start((disk, threads), (root, spare), reserve, events)?;
        let mut space = Self { keeper, reserve, last, is_low: false, written: 0, ordered: 0 };
        space.saw(last);
        Ok(space)
    }

    /// Takes note of what was written.
    pub(super) fn wrote(&mut self, bytes: u64) {
        self.written = self.written.saturating_add(bytes);
    }

    /// Takes note of what was seen.
    pub(super) fn saw(&mut self, look: DiskCheck) {
        self.last = look;
        self.is_low = look.free < self.needed();
    }

    /// Whether there is room for more, if `pending` bytes of messages still have to go to the state files.
    pub(super) fn room(&self, pending: u64) -> DiskSpace {
        let (free, needed) = (self.last.free, self.needed());
        if self.is_low {
            return DiskSpace::Low { free, needed };
        }
        let written = self.written - self.last.written;
        if self.is_behind(pending) || free.saturating_sub(written) < needed {
            DiskSpace::Unknown
        } else {
            DiskSpace::Enough
        }
    }

    /// Whether a checkpoint should store what is pending before more comes in: sled takes up to twice the room of what it is given,
    /// and the reserve has room for a part of that only.
    pub(super) fn is_behind(&self, pending: u64) -> bool {
        let needed = self.needed();
        let later = pending.saturating_mul(2).saturating_sub(self.reserve / 2);
        self.last.free < needed.saturating_add(later)
    }

    /// Orders a look if so much was written since the last one that it matters.
    pub(super) fn look_if_due(&mut self) {
        let grown = self.written - self.ordered;
        let is_awaited = self.last.written < self.ordered;
        let needed = self.needed();
        let estimate = self.last.free.saturating_sub(self.written - self.last.written);
        // Below the reserve, too: what frees room is written first.
        let due = estimate < needed && (!self.is_low || grown > self.reserve / 16);
        if due && !is_awaited && grown > 0 {
            self.ordered = self.written;
            self.keeper.look(self.written);
        }
    }

    /// How much journal may gather before a checkpoint lets it go.
    pub(super) fn journal_max(&self) -> u64 {
        if self.last.free < self.reserve.saturating_mul(2) { self.reserve / 8 } else { u64::MAX }
    }

    /// The free bytes needed to accept more data.
    fn needed(&self) -> u64 {
        let spare = if self.last.spare_is_missing { self.reserve } else { 0 };
        let more = if self.is_low { self.reserve / 4 } else { 0 };
        self.reserve.saturating_add(spare).saturating_add(more)
    }

    /// Bytes that were free when the disk was last looked at.
    pub(super) fn free(&self) -> u64 {
        self.last.free
    }
}

/// The size of a journal file that is wanted to be so large: smaller on a disk that is nearly full, but large enough for what goes
/// into it at once.
pub(super) fn affordable(disk: &dyn Disk, directory: &Path, wanted: u64, least: usize) -> u64 {
    // A disk that can't tell has to refuse.
    let free = disk.free_bytes(directory).unwrap_or(u64::MAX);
    wanted.min(free / 8).max(length(least))
}
