//! The durable mark: a server's record of how far its other files had come.
//!
//! A journal that lost its last entries looks like one that never had them, and a file that was replaced by
//! an older copy still matches its checksum. Comparing them with the mark reveals both.
//!
//! Invariants:
//! - Both slots of the file claim only what is already durable. A power loss may leave the mark stale by
//!   [`SYNC_DELAY_MIN`], or by more on a slow disk, but never ahead of the other files.
//! - One slot is overwritten only while the other is durable, so every crash leaves a valid one.

use std::io::{self, ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use bbq_types::{ClusterVersion, LogId};
use tokio::time::Instant;

use super::scan::Scan;
use crate::encoding::{Input, to_u64};
use crate::env::disk::{Disk, DiskFile};
use crate::error::{Context as _, OpenError, is_media_error};
use crate::mirrored::{BadCopy, remove_if_exists};

pub(super) const MARK_FILE: &str = "mark";
/// The first format in which a standalone journal must have a mark. A Raft log always must.
const STANDALONE_MARK_SINCE: ClusterVersion = ClusterVersion(22);

/// Each slot has a block to itself, so that a torn write of one cannot affect the other.
const SLOT_BYTES: usize = 4096;
/// How long a change of the mark may wait for its fsync.
const SYNC_DELAY_MIN: Duration = Duration::from_secs(1);
/// Appends wait while the mark is synced. On a slow disk, the delay therefore grows to this multiple of the time that
/// a sync takes, up to [`SYNC_DELAY_MAX`].
const SYNC_DELAY_FACTOR: u32 = 10;
const SYNC_DELAY_MAX: Duration = Duration::from_secs(60);

/// The claims of `journal/mark`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    /// The last entry that was fsynced.
    pub(super) durable: LogId,
    /// The generation of the newest segment.
    pub(super) generation: u32,
    /// The Raft commit index, at most `durable.index`.
    pub(super) commit_index: u64,
    /// The last entry that a completed checkpoint covers.
    pub(super) checkpoint_index: u64,
    /// The write counter of the vote.
    pub(super) vote_writes: u64,
    /// The write counter of the cluster configuration.
    pub(super) config_writes: u64,
}

/// News for the mark, other than the journal thread's own progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum MarkUpdate {
    /// The commit index has moved.
    Committed,
    /// The checkpoint at this index is durable.
    Checkpointed(u64),
    /// Both copies of the vote are durable with this write counter.
    VoteWritten(u64),
    /// The same for the cluster configuration. The first one turns a standalone journal into a Raft log.
    ConfigWritten(u64),
}

/// One of the two blocks of the file. Slot 0 takes every change, and slot 1 is a copy from its last fsync.
///
/// ```text
/// | write counter u64 | durable term u64 | durable index u64 | generation u64 | commit index u64 |
/// | checkpoint index u64 | vote writes u64 | configuration writes u64 | crc u32 | zeros up to 4 KiB |
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Slot {
    /// Rises with every write of slot 0. Equal slots therefore prove that slot 0 has been fsynced.
    write_counter: u64,
    mark: Mark,
}

impl Slot {
    /// The slot without its padding.
    fn encode(&self) -> Vec<u8> {
        let mark = &self.mark;
        let fields = [
            self.write_counter,
            mark.durable.term,
            mark.durable.index,
            mark.generation.into(),
            mark.commit_index,
            mark.checkpoint_index,
            mark.vote_writes,
            mark.config_writes,
        ];
        let mut bytes = fields.map(u64::to_be_bytes).concat();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Input::new(bytes);
        let mut next = || input.u64().ok();
        let write_counter = next()?;
        let mark = Mark {
            durable: LogId { term: next()?, index: next()? },
            generation: next()?.try_into().ok()?,
            commit_index: next()?,
            checkpoint_index: next()?,
            vote_writes: next()?,
            config_writes: next()?,
        };
        let slot = Self { write_counter, mark };
        bytes.starts_with(&slot.encode()).then_some(slot)
    }
}

/// The contents of the file. A slot is `None` if it is missing, unreadable or invalid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slots([Option<Slot>; 2]);

impl Slots {
    pub(super) fn read(disk: &dyn Disk, directory: &Path) -> io::Result<Self> {
        let path = directory.join(MARK_FILE);
        // Each slot gets its own read, because a torn sector may be unreadable.
        let read = |number: usize| {
            let mut bytes = Vec::new();
            let reader = disk.reader(&path, to_u64(number * SLOT_BYTES));
            match reader.and_then(|reader| reader.take(to_u64(SLOT_BYTES)).read_to_end(&mut bytes)) {
                Ok(_) => Ok(Slot::decode(&bytes)),
                Err(error) if error.kind() == ErrorKind::NotFound || is_media_error(&error) => Ok(None),
                Err(error) => Err(error),
            }
        };
        Ok(Self([read(0)?, read(1)?]))
    }

    fn newest(&self) -> Option<Slot> {
        self.0[0].or(self.0[1])
    }

    /// The newest valid mark. No crash explains `None`.
    pub(super) fn mark(&self) -> Option<Mark> {
        self.newest().map(|slot| slot.mark)
    }

    pub(super) fn bad_slot(&self, directory: &Path) -> Option<BadCopy> {
        let problem = "one of its two slots is invalid";
        (self.0[0].is_some() != self.0[1].is_some())
            .then(|| BadCopy { file: directory.join(MARK_FILE), problem })
    }
}

/// The result of comparing a journal with its mark.
#[derive(Debug)]
pub(crate) struct MarkCheck {
    /// All zeros if it has no valid slot.
    pub(super) mark: Mark,
    /// The damage, if the journal ends before the mark or lacks a valid mark. Unlike other damage, it leaves
    /// a consistent store, which an operator may choose to keep.
    pub(crate) lost_tail: Option<OpenError>,
    pub(crate) bad_slot: Option<BadCopy>,
}

/// Compares the scanned journal with its mark. `applied` is the checkpoint, and `format` the directory's. A broken
/// record beyond the mark is a torn write. Changes nothing.
pub(super) fn check(
    disk: &dyn Disk,
    directory: &Path,
    (scan, applied): (&Scan, LogId),
    (format, is_replicated): (ClusterVersion, bool),
) -> Result<MarkCheck, OpenError> {
    let path = directory.join(MARK_FILE);
    let slots = Slots::read(disk, directory).context("read", &path)?;
    let last = scan.last_after(applied);
    let lost_tail = match slots.mark() {
        Some(Mark { durable, .. }) if last.index < durable.index || last < durable => {
            let reason = format!(
                "the journal has lost its last entries: it ends at entry {last}, but entry {durable} was durable"
            );
            Some(OpenError::Corrupt { file: directory.to_owned(), offset: 0, reason })
        }
        None if is_replicated || format >= STANDALONE_MARK_SINCE => {
            let reason = "it is missing or has no valid slot, so the journal may have lost its last entries"
                .to_owned();
            Some(OpenError::Corrupt { file: path, offset: 0, reason })
        }
        Some(_) | None => None,
    };
    Ok(MarkCheck { mark: slots.mark().unwrap_or_default(), lost_tail, bad_slot: slots.bad_slot(directory) })
}

/// The open file, which is overwritten in place. It must not be used after an error.
#[derive(Debug)]
pub(super) struct MarkFile {
    file: Box<dyn DiskFile>,
    newest: Slot,
    sync_deadline: Option<Instant>,
    sync_delay: Duration,
}

impl MarkFile {
    /// Durably creates the file. This is not atomic, so nothing may depend on an earlier one.
    pub(super) fn create(disk: &dyn Disk, directory: &Path, mark: Mark) -> io::Result<Self> {
        let path = directory.join(MARK_FILE);
        remove_if_exists(disk, &path)?;
        let file = Self::start(disk.create(&path)?, &Slots([None; 2]), mark)?;
        disk.sync_directory(directory)?;
        Ok(file)
    }

    /// Durably sets both slots to `mark`. Replaces a file that has no valid slot.
    pub(super) fn open(disk: &dyn Disk, directory: &Path, mark: Mark) -> io::Result<Self> {
        let found = Slots::read(disk, directory)?;
        if found.mark().is_none() {
            return Self::create(disk, directory, mark);
        }
        Self::start(disk.open(&directory.join(MARK_FILE))?, &found, mark)
    }

    /// After a kill or a failed fsync, the slot of `found` that was written last may be only in the page cache,
    /// and another fsync may skip it. So that slot is written again before the other is touched.
    fn start(file: Box<dyn DiskFile>, found: &Slots, mark: Mark) -> io::Result<Self> {
        let mut file = Self {
            file,
            newest: found.newest().unwrap_or_default(),
            sync_deadline: None,
            sync_delay: SYNC_DELAY_MIN,
        };
        if let [Some(first), second] = found.0
            && second.is_none_or(|second| second == first)
        {
            // The last write was the copy to slot 1, whether it is complete or torn.
            file.copy_to_second_slot()?;
        }
        file.write_first_slot(mark)?;
        file.sync()?;
        Ok(file)
    }

    /// Changes the mark and writes it, without an fsync. A claim is withdrawn only after [`Self::sync`].
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Mark)) -> io::Result<()> {
        let mut mark = self.newest.mark;
        change(&mut mark);
        if mark == self.newest.mark { Ok(()) } else { self.write_first_slot(mark) }
    }

    /// When [`Self::sync`] is due; `None` if both slots are durable.
    pub(super) fn sync_deadline(&self) -> Option<Instant> {
        self.sync_deadline
    }

    /// Makes the mark durable in both slots.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.sync_deadline.take().is_some() {
            let started = Instant::now();
            self.file.sync_data()?;
            self.copy_to_second_slot()?;
            self.sync_delay = (started.elapsed() * SYNC_DELAY_FACTOR).clamp(SYNC_DELAY_MIN, SYNC_DELAY_MAX);
        }
        Ok(())
    }

    fn write_first_slot(&mut self, mark: Mark) -> io::Result<()> {
        self.newest = Slot { write_counter: self.newest.write_counter.wrapping_add(1), mark };
        self.sync_deadline.get_or_insert_with(|| Instant::now() + self.sync_delay);
        self.write_slot(0)
    }

    fn copy_to_second_slot(&self) -> io::Result<()> {
        self.write_slot(1)?;
        self.file.sync_data()
    }

    fn write_slot(&self, number: usize) -> io::Result<()> {
        // The kernel overwrites a whole block without reading it, so this also replaces an unreadable one.
        let mut block = self.newest.encode();
        block.resize(SLOT_BYTES, 0);
        self.file.write_all_at(&block, to_u64(number * SLOT_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::env::disk::OsEnv;

    const ENCODED_BYTES: usize = 68;

    #[test]
    fn slot_matches_golden_bytes_and_rejects_every_flip_and_cut() {
        let mark = Mark {
            durable: LogId { term: 2, index: 3 },
            generation: 4,
            commit_index: 5,
            checkpoint_index: 6,
            vote_writes: 7,
            config_writes: 8,
        };
        let slot = Slot { write_counter: 1, mark };
        let mut bytes = slot.encode();
        assert_eq!(bytes.len(), ENCODED_BYTES);
        assert_eq!(bytes[..64], [1, 2, 3, 4, 5, 6, 7, 8].map(u64::to_be_bytes).concat());
        assert_eq!(Slot::decode(&bytes), Some(slot));
        assert_eq!(Slot::decode(&[0; SLOT_BYTES]), None);
        assert!((0..bytes.len()).all(|cut| Slot::decode(&bytes[..cut]).is_none()));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Slot::decode(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    fn mark_at(index: u64) -> Mark {
        Mark { durable: LogId { term: 1, index }, ..Mark::default() }
    }

    #[test]
    fn further_changes_do_not_postpone_the_sync() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = MarkFile::create(&OsEnv, directory.path(), mark_at(1)).unwrap();
        assert_eq!(file.sync_deadline(), None);
        file.update(|mark| *mark = mark_at(2)).unwrap();
        let deadline = file.sync_deadline().unwrap();
        file.update(|mark| *mark = mark_at(3)).unwrap();
        assert_eq!(file.sync_deadline(), Some(deadline));
    }

    #[test]
    fn write_that_is_torn_at_any_byte_leaves_the_old_mark_or_the_new() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(MARK_FILE);
        let mut file = MarkFile::create(&OsEnv, directory.path(), mark_at(1)).unwrap();
        let created = std::fs::read(&path).unwrap();
        file.update(|mark| *mark = mark_at(2)).unwrap();
        let updated = std::fs::read(&path).unwrap();
        file.sync().unwrap();
        let synced = std::fs::read(&path).unwrap();
        for (old, new, offset, allowed) in
            [(&created, &updated, 0, 1..=2), (&updated, &synced, SLOT_BYTES, 2..=2)]
        {
            for cut in offset..=offset + ENCODED_BYTES {
                for (head, tail) in [(old, new), (new, old)] {
                    file.file.write_all_at(&[&head[..cut], &tail[cut..]].concat(), 0).unwrap();
                    let mark = Slots::read(&OsEnv, directory.path()).unwrap().mark().unwrap();
                    assert!(allowed.contains(&mark.durable.index), "torn at {cut}: {mark:?}");
                }
            }
        }
    }

    /// The two slots on a disk where a write destroys its slot until an fsync succeeds.
    #[derive(Clone, Copy, Debug)]
    struct Blocks {
        cached: [Option<Slot>; 2],
        durable: [Option<Slot>; 2],
        is_dirty: [bool; 2],
        operations_left: usize,
    }

    #[derive(Clone, Debug)]
    struct CrashingFile(Arc<Mutex<Blocks>>);

    impl CrashingFile {
        fn operate(&self, operation: impl FnOnce(&mut Blocks)) -> io::Result<()> {
            let mut blocks = self.0.lock().unwrap();
            blocks.operations_left = blocks.operations_left.checked_sub(1).ok_or(ErrorKind::Other)?;
            operation(&mut blocks);
            Ok(())
        }
    }

    impl DiskFile for CrashingFile {
        fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
            let number = usize::from(at > 0);
            self.operate(|blocks| {
                blocks.cached[number] = Slot::decode(bytes);
                blocks.durable[number] = None;
                blocks.is_dirty[number] = true;
            })
        }

        fn sync_data(&self) -> io::Result<()> {
            self.operate(|blocks| {
                for number in [0, 1] {
                    if std::mem::take(&mut blocks.is_dirty[number]) {
                        blocks.durable[number] = blocks.cached[number];
                    }
                }
            })
        }

        fn sync_all(&self) -> io::Result<()> {
            self.sync_data()
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Err(ErrorKind::Unsupported.into())
        }

        fn length(&self) -> io::Result<u64> {
            Err(ErrorKind::Unsupported.into())
        }

        fn allocate(&self, _: u64) -> io::Result<()> {
            Err(ErrorKind::Unsupported.into())
        }
    }

    /// Opens the mark, raises it, and lowers it again as a truncation does. Crashes before each operation in
    /// each way, and repeats that on the result.
    fn crash_everywhere(blocks: &Blocks, crashes_left: u32) {
        assert!(Slots(blocks.durable).mark().is_some(), "{blocks:?}");
        if crashes_left == 0 {
            return;
        }
        for operations_left in 0..20 {
            let disk = CrashingFile(Arc::new(Mutex::new(Blocks { operations_left, ..*blocks })));
            let result = MarkFile::start(Box::new(disk.clone()), &Slots(blocks.cached), mark_at(1)).and_then(
                |mut file| {
                    file.update(|mark| *mark = mark_at(2))?;
                    file.update(|mark| *mark = mark_at(1))?;
                    file.sync()
                },
            );
            let killed = *disk.0.lock().unwrap();
            let failed_fsync = Blocks { is_dirty: [false; 2], ..killed };
            let power_cut = Blocks { cached: killed.durable, ..failed_fsync };
            for next in [killed, failed_fsync, power_cut] {
                crash_everywhere(&next, crashes_left - 1);
            }
            if result.is_ok() {
                assert_eq!(killed.durable.map(|slot| slot.unwrap().mark), [mark_at(1); 2]);
                return;
            }
        }
        panic!("the mark was never synced");
    }

    #[test]
    fn no_sequence_of_kills_failed_fsyncs_and_power_cuts_destroys_both_slots() {
        let slots = [Some(Slot::default()); 2];
        crash_everywhere(
            &Blocks { cached: slots, durable: slots, is_dirty: [false; 2], operations_left: 0 },
            3,
        );
    }
}
