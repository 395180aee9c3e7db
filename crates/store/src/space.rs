//! Disk space accounting: decides whether there is enough free space to accept more messages.
//!
//! Publishes are rejected when the free space falls below a reserve, so that acks, purges and checkpoints can
//! still write. A preallocated spare file as large as the reserve is deleted as a last resort if another
//! process fills the disk.
//!
//! The task that owns the store never calls `statvfs` itself. `DiskMonitor` does so on its own thread.
//! Between two checks, the bytes written since the last check are subtracted from the free space.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use bbq_os::platform;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, timeout};

use crate::encoding::to_u64;
use crate::env::disk::Disk;
use crate::env::{Threads, yield_point};
use crate::event::{DiskCheck, StoreEvent};
use crate::options::StoreOptions;

/// Whether the disk has enough space for more messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskSpace {
    Enough,
    /// Undecided until a pending disk check or checkpoint finishes.
    Unknown,
    /// Free space is below the reserve. Only operations that free space are allowed.
    Low {
        /// Free bytes at the last check.
        free: u64,
        /// Free bytes required to accept messages again.
        needed: u64,
    },
}

/// Estimates the free disk space between two checks by `DiskMonitor`.
#[derive(Debug)]
pub(crate) struct SpaceTracker {
    monitor: DiskMonitor,
    reserve: u64,
    last_check: DiskCheck,
    /// The size of the index of ids. A backup or a snapshot needs room for a copy of it.
    id_bytes: u64,
    /// The pins of the backups and snapshots in progress.
    copies: Vec<Weak<()>>,
    /// Whether the last check may have been measured while a copy used its room.
    had_copy: bool,
    /// Whether the last check found too little space. Clearing this flag takes an extra margin (hysteresis),
    /// so that it does not flap as journal segments are created and deleted.
    is_low: bool,
    /// Bytes written since the store was opened, roughly.
    bytes_written: u64,
    /// The value of `bytes_written` at the last check request.
    written_at_request: u64,
}

impl SpaceTracker {
    /// Checks the free space once and starts the monitor thread.
    pub(crate) fn open(
        (disk, threads): (Arc<dyn Disk>, &Arc<dyn Threads>),
        (root, spare): (&Path, Option<&Path>),
        options: &StoreOptions,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<Self> {
        let reserve = options.reserve_bytes;
        let (monitor, last_check) = DiskMonitor::start((disk, threads), (root, spare), reserve, events)?;
        let mut space = Self {
            monitor,
            reserve,
            last_check,
            id_bytes: 0,
            copies: Vec::new(),
            had_copy: false,
            is_low: false,
            bytes_written: 0,
            written_at_request: 0,
        };
        space.record_check(last_check);
        Ok(space)
    }

    pub(crate) fn record_write(&mut self, bytes: u64) {
        self.bytes_written = self.bytes_written.saturating_add(bytes);
    }

    pub(crate) fn set_id_bytes(&mut self, bytes: u64) {
        if std::mem::replace(&mut self.id_bytes, bytes) != bytes {
            self.is_low = self.last_check.free < self.required_free();
        }
    }

    /// Lets a backup or a snapshot use the room that is kept for it, while `pin` lives.
    pub(crate) fn record_copy(&mut self, pin: &Arc<()>) {
        self.copies.push(Arc::downgrade(pin));
    }

    pub(crate) fn record_check(&mut self, check: DiskCheck) {
        self.had_copy = !self.copies.is_empty();
        self.copies.retain(|pin| pin.strong_count() > 0);
        self.last_check = check;
        self.is_low = check.free < self.required_free();
    }

    /// The disk's status, given `pending` bytes of messages that a checkpoint still has to write.
    pub(crate) fn status(&self, pending: u64) -> DiskSpace {
        let free = self.last_check.free;
        let needed = self.required_free();
        if self.is_low {
            return DiskSpace::Low { free, needed };
        }
        let bytes_written = self.bytes_written - self.last_check.bytes_written;
        if self.needs_checkpoint(pending) || free.saturating_sub(bytes_written) < needed {
            DiskSpace::Unknown
        } else {
            DiskSpace::Enough
        }
    }

    /// Whether a checkpoint should flush `pending` bytes of messages before more are accepted. sled needs up
    /// to twice that many bytes of disk space, and the checkpoint may use at most half of the reserve.
    pub(crate) fn needs_checkpoint(&self, pending: u64) -> bool {
        let needed = self.required_free();
        let extra = pending.saturating_mul(2).saturating_sub(self.reserve / 2);
        self.last_check.free < needed.saturating_add(extra)
    }

    /// Whether half of the reserve will be left once a checkpoint has flushed `pending` bytes.
    pub(crate) fn can_hold(&self, pending: u64) -> bool {
        let free = self.last_check.free.saturating_sub(self.bytes_written - self.last_check.bytes_written);
        free >= pending.saturating_mul(2).saturating_add(self.reserve / 2)
    }

    /// Requests a check if the writes since the last one may have reached the reserve, or have used a
    /// noticeable part of the headroom.
    pub(crate) fn check_if_due(&mut self) {
        let written_since_request = self.bytes_written - self.written_at_request;
        let is_pending = self.last_check.bytes_written < self.written_at_request;
        let needed = self.required_free();
        let estimated_free =
            self.last_check.free.saturating_sub(self.bytes_written - self.last_check.bytes_written);
        // Keep checking while space is low, because even acks and purges write to the journal before they
        // free any space.
        let is_due = estimated_free < needed && !self.is_low
            || written_since_request > self.headroom().max(self.reserve) / 16;
        if is_due && !is_pending && written_since_request > 0 {
            self.written_at_request = self.bytes_written;
            self.monitor.request_check(self.bytes_written);
        }
    }

    /// The journal size that forces a checkpoint. Unlimited unless space is low.
    pub(crate) fn journal_bytes_limit(&self) -> u64 {
        if self.last_check.free < self.reserve.saturating_mul(2) { self.reserve / 8 } else { u64::MAX }
    }

    /// The free bytes needed to accept more data.
    fn required_free(&self) -> u64 {
        let spare = if self.last_check.spare_is_missing { self.reserve } else { 0 };
        let margin = if self.is_low { self.reserve / 4 } else { 0 };
        let copy = if self.had_copy { 0 } else { self.id_bytes };
        self.reserve.saturating_add(spare).saturating_add(margin).saturating_add(copy)
    }

    /// The free bytes at the last check.
    pub(crate) fn free(&self) -> u64 {
        self.last_check.free
    }

    /// How many of the free bytes may be used before the disk is low.
    pub(crate) fn headroom(&self) -> u64 {
        self.last_check.free.saturating_sub(self.required_free())
    }

    /// The size of the data directory at the last check, without the spare file.
    pub(crate) fn used(&self) -> Option<u64> {
        self.last_check.capacity.map(|capacity| capacity.saturating_sub(self.last_check.free))
    }
}

/// The disk space of the files in `directory` and below, without the spare file. Files that vanish meanwhile
/// are skipped, and links are not followed.
fn directory_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        Ok(metadata) if entry.file_name() != SPARE_FILE => metadata.blocks() * 512,
        Ok(_) | Err(_) => 0,
    };
    entries.map(bytes).sum()
}

/// The size for a new journal segment: `preferred_bytes`, capped at an eighth of the free space, but at least
/// `min_bytes`.
pub(crate) fn segment_size(disk: &dyn Disk, directory: &Path, preferred_bytes: u64, min_bytes: usize) -> u64 {
    // If the query fails, assume unlimited space and let the allocation fail.
    let free = disk.free_bytes(directory).unwrap_or(u64::MAX);
    preferred_bytes.min(free / 8).max(to_u64(min_bytes))
}

/// The check interval while there is plenty of free space. If another program fills the disk within it, a write can
/// fail before the spare file is released.
const NORMAL_INTERVAL: Duration = Duration::from_secs(1);
/// The check interval while space is low, so that publishes resume soon after it is freed.
const LOW_SPACE_INTERVAL: Duration = Duration::from_millis(250);

/// Handle to the thread that measures free space, periodically and on request, and manages the spare file.
/// Dropping it joins the thread.
#[derive(Debug)]
struct DiskMonitor {
    /// Each request carries the current `SpaceTracker::bytes_written`.
    requests: Option<UnboundedSender<u64>>,
    thread: Option<JoinHandle<()>>,
}

impl DiskMonitor {
    fn start(
        (disk, threads): (Arc<dyn Disk>, &Arc<dyn Threads>),
        (root, spare): (&Path, Option<&Path>),
        reserve: u64,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<(Self, DiskCheck)> {
        let (requests, receiver) = unbounded_channel();
        let mut worker = MonitorWorker {
            disk,
            threads: Arc::clone(threads),
            root: root.to_owned(),
            spare: spare.map(Path::to_owned),
            reserve,
            bytes_written: 0,
            capacity: None,
            next_measurement: Instant::now(),
        };
        let first_check = worker.check();
        let thread = threads.spawn("bbq-space", Box::pin(worker.run(receiver, events)))?;
        Ok((Self { requests: Some(requests), thread }, first_check))
    }

    fn request_check(&self, bytes_written: u64) {
        if let Some(requests) = &self.requests {
            _ = requests.send(bytes_written);
        }
    }
}

impl Drop for DiskMonitor {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

struct MonitorWorker {
    disk: Arc<dyn Disk>,
    threads: Arc<dyn Threads>,
    root: PathBuf,
    /// The path of the spare file. A custom environment has none.
    spare: Option<PathBuf>,
    reserve: u64,
    /// The value of `SpaceTracker::bytes_written` that the latest request carried.
    bytes_written: u64,
    /// See [`DiskCheck::capacity`].
    capacity: Option<u64>,
    next_measurement: Instant,
}

impl MonitorWorker {
    async fn run(mut self, mut requests: UnboundedReceiver<u64>, events: UnboundedSender<StoreEvent>) {
        let mut interval = NORMAL_INTERVAL;
        loop {
            match timeout(interval, requests.recv()).await {
                Ok(Some(bytes_written)) => self.bytes_written = bytes_written,
                Ok(None) => return,
                Err(_) => {}
            }
            yield_point(&self.threads).await;
            let check = self.check();
            interval = if check.free < self.reserve.saturating_mul(4) {
                LOW_SPACE_INTERVAL
            } else {
                NORMAL_INTERVAL
            };
            _ = events.send(StoreEvent::DiskChecked(check));
        }
    }

    fn check(&mut self) -> DiskCheck {
        let mut free = self.free_bytes();
        let mut spare_is_missing = false;
        if let Some(spare) = &self.spare {
            let mut is_present = has_spare(spare, self.reserve);
            let result = if spare.exists() && free < self.reserve / 4 {
                remove_spare(spare).map(|()| is_present = false)
            } else if !is_present && free >= self.reserve.saturating_mul(2) {
                create_spare(spare, self.reserve).map(|()| is_present = true)
            } else {
                Ok(())
            };
            // On failure the next check retries, and `required_free` keeps the space free until then.
            if result.is_ok() {
                free = self.free_bytes();
            }
            spare_is_missing = !is_present;
            self.measure_capacity_if_due(free);
        }
        DiskCheck { free, capacity: self.capacity, spare_is_missing, bytes_written: self.bytes_written }
    }

    /// Walks the data directory, but for at most a hundredth of the time.
    fn measure_capacity_if_due(&mut self, free: u64) {
        let started = Instant::now();
        if started >= self.next_measurement {
            self.capacity = free.checked_add(directory_bytes(&self.root));
            self.next_measurement = started + started.elapsed() * 100;
        }
    }

    /// The free bytes on the disk. If the query fails, the space counts as unlimited.
    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(&self.root).unwrap_or(u64::MAX)
    }
}

/// The name of the spare file, which holds no data and only reserves disk space.
pub(crate) const SPARE_FILE: &str = "spare";

/// Deletes the spare file if fewer than `needed` bytes are free. A failure surfaces at the next write.
pub(crate) fn release_spare_if_needed(disk: &dyn Disk, root: &Path, needed: u64) {
    if disk.free_bytes(root).is_ok_and(|free| free < needed) {
        _ = remove_spare(&root.join(SPARE_FILE));
    }
}

/// The size of the spare file, or 0 if it is missing.
pub(crate) fn spare_bytes(root: &Path) -> u64 {
    fs::metadata(root.join(SPARE_FILE)).map_or(0, |file| file.len())
}

fn remove_spare(spare: &Path) -> io::Result<()> {
    fs::remove_file(spare)?;
    // Some file systems release the space only after this fsync.
    let directory = spare.parent().unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// Creates or resizes the spare file. Without fallocate support it stays empty.
fn create_spare(spare: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(true).open(spare)?;
    platform::allocate(&file, bytes).inspect_err(|_| _ = fs::remove_file(spare))
}

/// Whether the spare file has this size, or is empty for lack of fallocate support.
fn has_spare(spare: &Path, bytes: u64) -> bool {
    fs::metadata(spare).is_ok_and(|file| file.len() == bytes || file.len() == 0)
}
