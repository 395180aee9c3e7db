//! The journal thread: writes and fsyncs entries, and publishes its `Progress`.
//!
//! Group commit needs no timer: the entries that arrive during one fdatasync form the next batch.
//!
//! Invariant: the first error stops the thread. A failed fsync may have discarded dirty pages, so a retry
//! could succeed without the data being on disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bbq_types::LogId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::watch;
use tokio::time::Instant;

use super::FreeSegments;
use super::segment::{self, SegmentHeader, SegmentKind, SegmentName};
use crate::encoding::to_u64;
use crate::env::{Disk, DiskFile, Threads, yield_point};
use crate::error::with_advice;
use crate::space::segment_size;
use crate::{NotifyOn, StoreEvent};

/// The size at which a batch is closed and fsynced. This bounds the latency of the batch's first entry.
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) enum WriterCommand {
    Append(Append),
    /// Remove all entries after this one.
    Truncate(LogId),
}

pub(super) struct Append {
    pub(super) id: LogId,
    /// Space for the record header, followed by the payload.
    pub(super) record: Vec<u8>,
    pub(super) notify_on: NotifyOn,
}

/// The state of the journal thread, including the segment file that it appends to.
pub(super) struct Writer {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) threads: Arc<dyn Threads>,
    pub(super) directory: PathBuf,
    pub(super) segment_bytes: u64,
    pub(super) free: FreeSegments,
    pub(super) file: Box<dyn DiskFile>,
    pub(super) header: SegmentHeader,
    /// The offset in `file` at which the next record goes.
    pub(super) end: usize,
    /// The size of `file`. Less than `segment_bytes` if the disk was nearly full.
    pub(super) capacity: u64,
    /// The last entry that was written, whether or not it has been fsynced.
    pub(super) written: LogId,
    /// The index of the last entry that was fsynced.
    pub(super) durable: u64,
    pub(super) truncations_completed: u64,
    pub(super) progress: Progress,
    pub(super) events: UnboundedSender<StoreEvent>,
}

impl Writer {
    /// Runs until the channel is closed and drained, or until the first error.
    pub(super) async fn run(mut self, mut commands: UnboundedReceiver<WriterCommand>) {
        let _guard = PanicGuard { progress: self.progress.clone(), events: self.events.clone() };
        let mut next = None;
        while let Some(command) = match next.take() {
            Some(command) => Some(command),
            None => commands.recv().await,
        } {
            let result = match command {
                WriterCommand::Append(first) => self.write_batch(first, &mut commands).await,
                WriterCommand::Truncate(last) => self.truncate(last).await.map(|()| None),
            };
            match result {
                Ok(command) => next = command,
                Err(error) => {
                    self.progress.fail();
                    let path = self.header.name.path(&self.directory);
                    let error = with_advice(format!("journal: could not write {}: {error}", path.display()));
                    _ = self.events.send(StoreEvent::Failed { error });
                    return;
                }
            }
        }
    }

    /// Writes `first` and any appends queued behind it, then fsyncs once. Returns the truncation that ended
    /// the batch, if any.
    async fn write_batch(
        &mut self,
        first: Append,
        commands: &mut UnboundedReceiver<WriterCommand>,
    ) -> io::Result<Option<WriterCommand>> {
        let started = Instant::now();
        let mut bytes = 0;
        let mut notify_on = NotifyOn::Durable;
        let mut next = Some(WriterCommand::Append(first));
        while let Some(WriterCommand::Append(append)) = next {
            bytes += append.record.len();
            notify_on = notify_on.min(append.notify_on);
            yield_point(&self.threads).await;
            self.write(append).await?;
            next = if bytes < BATCH_BYTES_MAX { commands.try_recv().ok() } else { None };
        }
        if notify_on == NotifyOn::Written {
            _ = self.events.send(StoreEvent::Written { index: self.written.index });
        }
        yield_point(&self.threads).await;
        self.sync().await?;
        let event =
            StoreEvent::Durable { index: self.durable, bytes: to_u64(bytes), took: started.elapsed() };
        _ = self.events.send(event);
        Ok(next)
    }

    async fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        yield_point(&self.threads).await;
        self.durable = self.written.index;
        self.progress.set_durable(self.durable, self.truncations_completed);
        Ok(())
    }

    async fn write(&mut self, Append { id, mut record, .. }: Append) -> io::Result<()> {
        if id.index != self.written.index + 1 || id.term < self.written.term {
            return Err(io::Error::other(format!("entry {id} cannot follow entry {}", self.written)));
        }
        if !segment::fits(self.end, record.len(), self.capacity) {
            // Sync first: once the new segment exists, recovery assumes that all earlier entries are durable.
            self.sync().await?;
            self.start_segment(self.header.name.generation, record.len()).await?;
        }
        segment::seal_record(&mut record, self.header.salt, id, self.durable);
        let end = self.end + record.len();
        self.header.append_end_mark(&mut record, self.end, self.capacity);
        self.file.write_all_at(&record, segment::position(self.end))?;
        self.end = end;
        self.written = id;
        Ok(())
    }

    /// Starts a new segment after the last written entry, large enough for a record of `record_bytes` bytes.
    async fn start_segment(&mut self, generation: u32, record_bytes: usize) -> io::Result<()> {
        let name = SegmentName { generation, first: self.written.index + 1 };
        self.header = SegmentHeader::new(name, self.written.term, self.disk.salt());
        let min_bytes = record_bytes + segment::HEADER_BYTES;
        let fits_regular_segment = to_u64(min_bytes + segment::END_MARK_BYTES) <= self.segment_bytes;
        self.file = if fits_regular_segment && let Some(free_path) = self.free.take() {
            (self.header.kind, self.capacity) = (SegmentKind::Reused, self.segment_bytes);
            segment::reuse(&*self.disk, (&free_path, &self.directory), self.header, self.capacity)?
        } else {
            self.capacity = segment_size(&*self.disk, &self.directory, self.segment_bytes, min_bytes);
            segment::create(&*self.disk, &self.directory, self.header, self.capacity)?
        };
        yield_point(&self.threads).await;
        self.disk.sync_directory(&self.directory)?;
        if self.progress.has_failed() {
            // The checkpoint thread's fsync of this directory may have failed. If so, the directory may not
            // be durable even though our fsync succeeded.
            return Err(io::Error::other("a checkpoint has failed"));
        }
        self.progress.set_newest_segment(name);
        self.end = segment::HEADER_BYTES;
        Ok(())
    }

    /// Removes the entries after `last`. Takes effect atomically when the new segment's name becomes durable.
    async fn truncate(&mut self, last: LogId) -> io::Result<()> {
        if last > self.written {
            return Err(io::Error::other(format!(
                "cannot truncate to {last}: the journal ends at {}",
                self.written
            )));
        }
        if self.durable < last.index {
            self.sync().await?;
        }
        self.written = last;
        self.start_segment(self.header.name.generation + 1, 0).await?;
        yield_point(&self.threads).await;
        let mut segments = segment::list(&*self.disk, &self.directory)?;
        for path in segment::take_superseded(&mut segments) {
            self.disk.remove(&path)?;
            yield_point(&self.threads).await;
        }
        self.durable = last.index;
        self.truncations_completed += 1;
        self.progress.set_durable(self.durable, self.truncations_completed);
        _ = self.events.send(StoreEvent::Truncated { last });
        Ok(())
    }
}

/// Reports a panic of a background thread as a failure, so that nothing waits for the thread forever.
pub(crate) struct PanicGuard {
    pub(crate) progress: Progress,
    pub(crate) events: UnboundedSender<StoreEvent>,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.progress.fail();
            let name = std::thread::current().name().unwrap_or("store").to_owned();
            _ = self
                .events
                .send(StoreEvent::Failed { error: format!("thread {name} panicked; see standard error") });
        }
    }
}

#[derive(Debug, Default)]
struct ProgressState {
    durable: u64,
    /// The Raft commit index. `None` on a standalone node, where every durable entry is committed.
    committed: Option<u64>,
    truncations_requested: u64,
    /// The newest segment whose directory entry is durable.
    newest: SegmentName,
    /// Whether the `Journal` has been dropped.
    closed: bool,
    /// Whether the journal thread or the checkpoint thread has failed. This flag is never reset.
    failed: bool,
}

/// The journal's progress. The `Journal` handle and the journal thread update it, and the checkpoint thread
/// waits on it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<watch::Sender<ProgressState>>);

impl Progress {
    pub(super) fn starting_at(durable: u64, newest: SegmentName) -> Self {
        let progress = Self::default();
        progress.0.send_modify(|state| {
            state.durable = durable;
            state.newest = newest;
        });
        progress
    }

    /// Records that a new segment and its directory entry are durable.
    pub(super) fn set_newest_segment(&self, newest: SegmentName) {
        self.0.send_modify(|state| state.newest = newest);
    }

    pub(crate) fn newest_segment(&self) -> SegmentName {
        self.0.borrow().newest
    }

    /// Sets the durable index, unless a truncation that the writer has not yet processed makes it stale.
    pub(super) fn set_durable(&self, durable: u64, truncations_completed: u64) {
        self.0.send_modify(|state| {
            if truncations_completed == state.truncations_requested {
                state.durable = durable;
            }
        });
    }

    pub(super) fn commit(&self, committed: u64) {
        self.0.send_modify(|state| state.committed = state.committed.max(Some(committed)));
    }

    /// Whether a commit index has ever been set, which means that the journal is a Raft log.
    pub(crate) fn is_replicated(&self) -> bool {
        self.0.borrow().committed.is_some()
    }

    /// Records that the entries after `last` are being removed.
    pub(super) fn truncate(&self, last: u64) {
        self.0.send_modify(|state| {
            state.truncations_requested += 1;
            state.durable = state.durable.min(last);
        });
    }

    pub(crate) fn truncations_requested(&self) -> u64 {
        self.0.borrow().truncations_requested
    }

    pub(super) fn close(&self) {
        self.0.send_modify(|state| state.closed = true);
    }

    pub(crate) fn fail(&self) {
        self.0.send_modify(|state| state.failed = true);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.borrow().failed
    }

    /// Waits until entry `index` is durable and committed. Returns false if the journal fails or closes.
    /// Also returns false if the number of requested truncations differs from `expected_truncations`,
    /// because `index` may then refer to a different entry. Cancel safe.
    pub(crate) async fn wait(&self, index: u64, expected_truncations: u64) -> bool {
        let mut states = self.0.subscribe();
        let is_reached = |state: &ProgressState| {
            state.durable >= index && state.committed.is_none_or(|committed| committed >= index)
        };
        let is_cancelled = |state: &ProgressState| {
            state.truncations_requested != expected_truncations || state.failed || state.closed
        };
        let reached = states.wait_for(|state| is_reached(state) || is_cancelled(state)).await;
        reached.is_ok_and(|state| {
            !state.failed && state.truncations_requested == expected_truncations && is_reached(&state)
        })
    }
}
