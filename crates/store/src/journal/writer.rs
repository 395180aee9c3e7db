//! The journal thread: writes and fsyncs entries, and publishes its `Progress`.
//!
//! The entries that arrive during one fdatasync form the next batch. Only a batch that nobody is in a hurry for waits
//! for further entries; see [`NotifyOn::Unhurried`].
//!
//! Invariant: the first error stops the thread. A failed fsync may have discarded dirty pages, so a retry
//! could succeed without the data being on disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bbq_types::{ClusterVersion, LogId};
use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

use super::free::FreeSegments;
use super::mark::{MARK_FILE, Mark, MarkFile, MarkUpdate};
use super::progress::{PanicGuard, Progress};
use super::replay::Records;
use super::saved_tails::{TRUNCATED_PREFIX, remove_old_copies};
use super::segment::{self, Predecessor, SegmentHeader, SegmentKind, SegmentName, WriteBuffer};
use crate::encoding::to_u64;
use crate::env::disk::{Disk, DiskFile, SequentialWriter};
use crate::env::{Threads, yield_point};
use crate::error::with_advice;
use crate::event::{NotifyOn, StoreEvent};
use crate::format::FormatFile;
use crate::mirrored::remove_if_exists;
use crate::space::segment_size;

/// The size at which a batch is closed and fsynced. This bounds the latency of the batch's first entry.
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) enum WriterCommand {
    Append(Append),
    /// Ends the wait of unhurried entries.
    Hurry,
    /// Remove all entries after this one.
    Truncate(LogId),
    Mark(MarkUpdate),
    RaiseFormat(Box<FormatFile>, ClusterVersion),
}

pub(super) struct Append {
    pub(super) id: LogId,
    pub(super) payload: Bytes,
    pub(super) notify_on: NotifyOn,
}

/// Decides whether a batch of unhurried entries waits for company. A lone caller that awaits each response never gets
/// any, so each wait in vain doubles the number of batches that skip the wait, up to 255.
pub(super) struct Patience {
    wait: Duration,
    /// The number of batches that the latest wait has made skip theirs.
    skips: u8,
    skips_left: u8,
}

impl Patience {
    pub(super) fn new(wait: Duration) -> Self {
        Self { wait, skips: 0, skips_left: 0 }
    }

    /// How long the next such batch waits, if at all.
    fn next_wait(&mut self) -> Option<Duration> {
        let is_skipped = self.skips_left > 0 || self.wait.is_zero();
        self.skips_left = self.skips_left.saturating_sub(1);
        (!is_skipped).then_some(self.wait)
    }

    fn on_company(&mut self) {
        (self.skips, self.skips_left) = (0, 0);
    }

    fn on_wait_in_vain(&mut self) {
        self.skips = self.skips.saturating_mul(2).saturating_add(1);
        self.skips_left = self.skips;
    }
}

/// The state of the journal thread, including the segment file that it appends to.
pub(super) struct Writer {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) threads: Arc<dyn Threads>,
    pub(super) directory: PathBuf,
    pub(super) segment_bytes: u64,
    pub(super) patience: Patience,
    pub(super) free: FreeSegments,
    pub(super) file: Box<dyn DiskFile>,
    pub(super) header: SegmentHeader,
    /// The records of the current batch that are not in `file` yet. Empty between batches.
    pub(super) buffer: WriteBuffer,
    /// The offset in `file` at which the next record goes.
    pub(super) end: usize,
    /// The size of `file`. Less than `segment_bytes` if the disk was nearly full.
    pub(super) capacity: u64,
    /// The last entry that was written or buffered, whether or not it has been fsynced.
    pub(super) written: LogId,
    /// The index of the last entry that was fsynced.
    pub(super) durable: u64,
    pub(super) truncations_completed: u64,
    /// `None` while a cluster node is being rescued.
    pub(super) mark: Option<MarkFile>,
    /// The file whose error stops the thread, unless that is the segment.
    pub(super) failed_file: Option<PathBuf>,
    pub(super) progress: Progress,
    pub(super) events: UnboundedSender<StoreEvent>,
}

impl Writer {
    /// Runs until the channel is closed and drained, or until the first error.
    pub(super) async fn run(mut self, mut commands: UnboundedReceiver<WriterCommand>) {
        let _guard = PanicGuard { progress: self.progress.clone(), events: self.events.clone() };
        if let Err(error) = self.work(&mut commands).await {
            self.progress.fail();
            let path = self.failed_file.take().unwrap_or_else(|| self.header.name.path(&self.directory));
            let error = with_advice(format!("journal: could not write {}: {error}", path.display()));
            _ = self.events.send(StoreEvent::Failed { error });
        }
    }

    async fn work(&mut self, commands: &mut UnboundedReceiver<WriterCommand>) -> io::Result<()> {
        let mut next = None;
        while let Some(command) = match next.take() {
            Some(command) => Some(command),
            None => self.receive(commands).await?,
        } {
            match command {
                WriterCommand::Append(first) => next = self.write_batch(first, commands).await?,
                WriterCommand::Hurry => {}
                WriterCommand::Truncate(last) => self.truncate(last).await?,
                WriterCommand::Mark(update) => self.update_mark(update)?,
                WriterCommand::RaiseFormat(format, version) => {
                    let path = format.path();
                    let raised = format.raise(&*self.disk, version).map_err(io::Error::other);
                    raised.inspect_err(|_| self.failed_file = Some(path))?;
                }
            }
        }
        self.with_mark(MarkFile::sync)
    }

    /// Waits for the next command, and fsyncs the mark whenever that is due.
    async fn receive(
        &mut self,
        commands: &mut UnboundedReceiver<WriterCommand>,
    ) -> io::Result<Option<WriterCommand>> {
        if let Some(deadline) = self.mark.as_ref().and_then(MarkFile::sync_deadline) {
            // Under constant load a command is always ready, and the timeout alone would never fire.
            if Instant::now() < deadline
                && let Ok(command) = tokio::time::timeout_at(deadline, commands.recv()).await
            {
                return Ok(command);
            }
            self.with_mark(MarkFile::sync)?;
        }
        Ok(commands.recv().await)
    }

    /// Runs `action` if the journal has a mark.
    fn with_mark(&mut self, action: impl FnOnce(&mut MarkFile) -> io::Result<()>) -> io::Result<()> {
        self.mark
            .as_mut()
            .map_or(Ok(()), action)
            .inspect_err(|_| self.failed_file = Some(self.directory.join(MARK_FILE)))
    }

    /// Writes the journal's progress to the mark. Everything that was written must be durable.
    fn advance_mark(&mut self) -> io::Result<()> {
        if self.mark.is_none() {
            return Ok(());
        }
        let durable = self.written;
        let generation = self.header.name.generation;
        let committed = self.progress.committed(self.truncations_completed).min(durable.index);
        self.with_mark(|file| {
            file.update(|mark| {
                (mark.durable, mark.generation) = (durable, generation);
                mark.commit_index = mark.commit_index.max(committed);
            })
        })
    }

    fn update_mark(&mut self, update: MarkUpdate) -> io::Result<()> {
        if self.mark.is_none() && matches!(update, MarkUpdate::ConfigWritten(_)) {
            let file = MarkFile::open(&*self.disk, &self.directory, Mark::default());
            self.mark = Some(file.inspect_err(|_| self.failed_file = Some(self.directory.join(MARK_FILE)))?);
        }
        self.advance_mark()?;
        self.with_mark(|file| match update {
            MarkUpdate::Committed => Ok(()),
            MarkUpdate::VoteWritten(writes) => file.update(|mark| mark.vote_writes = writes),
            MarkUpdate::ConfigWritten(writes) => file.update(|mark| mark.config_writes = writes),
            MarkUpdate::Checkpointed(index) => {
                file.update(|mark| mark.checkpoint_index = index).and_then(|()| file.sync())
            }
        })
    }

    /// Writes `first` and any appends queued behind it, then fsyncs once. Returns the other command that
    /// ended the batch, if any.
    async fn write_batch(
        &mut self,
        first: Append,
        commands: &mut UnboundedReceiver<WriterCommand>,
    ) -> io::Result<Option<WriterCommand>> {
        let mut company = self.wait_for_company(&first, commands).await;
        let started = Instant::now();
        let mut bytes = 0;
        let mut notify_on = NotifyOn::Durable;
        let mut mark_updates = Vec::new();
        let mut next = Some(WriterCommand::Append(first));
        loop {
            match next {
                Some(WriterCommand::Append(append)) => {
                    bytes += segment::RECORD_HEADER_BYTES + append.payload.len();
                    notify_on = notify_on.min(append.notify_on);
                    yield_point(&self.threads).await;
                    self.write(append).await?;
                }
                // The mark may lag. If its updates ended the batch, the appends behind them would miss this fsync.
                Some(WriterCommand::Mark(update)) if self.mark.is_some() => mark_updates.push(update),
                Some(WriterCommand::Hurry) => {}
                Some(_) | None => break,
            }
            next = company.take();
            if next.is_none() && bytes < BATCH_BYTES_MAX {
                next = commands.try_recv().ok();
            }
        }
        self.flush()?;
        if notify_on == NotifyOn::Written {
            _ = self.events.send(StoreEvent::Written { index: self.written.index });
        }
        yield_point(&self.threads).await;
        self.sync().await?;
        let event =
            StoreEvent::Durable { index: self.durable, bytes: to_u64(bytes), took: started.elapsed() };
        _ = self.events.send(event);
        for update in mark_updates {
            self.update_mark(update)?;
        }
        Ok(next)
    }

    /// If `first` is unhurried, waits briefly for the next command, and returns that.
    async fn wait_for_company(
        &mut self,
        first: &Append,
        commands: &mut UnboundedReceiver<WriterCommand>,
    ) -> Option<WriterCommand> {
        if first.notify_on != NotifyOn::Unhurried {
            return None;
        }
        let company = tokio::time::timeout(self.patience.next_wait()?, commands.recv()).await.ok().flatten();
        match company {
            Some(_) => self.patience.on_company(),
            None => self.patience.on_wait_in_vain(),
        }
        company
    }

    fn flush(&mut self) -> io::Result<()> {
        self.buffer.flush(&*self.file, self.header, self.capacity)
    }

    /// Makes the entries durable. They must have been flushed.
    async fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        yield_point(&self.threads).await;
        self.durable = self.written.index;
        self.advance_mark()?;
        self.progress.set_durable(self.durable, self.truncations_completed);
        Ok(())
    }

    async fn write(&mut self, Append { id, payload, .. }: Append) -> io::Result<()> {
        if id.index != self.written.index + 1 || id.term < self.written.term {
            return Err(io::Error::other(format!("entry {id} cannot follow entry {}", self.written)));
        }
        let record_bytes = segment::RECORD_HEADER_BYTES + payload.len();
        if !segment::fits(self.end, record_bytes, self.capacity) {
            // Sync first: once the new segment exists, recovery assumes that all earlier entries are durable.
            self.flush()?;
            self.sync().await?;
            let predecessor = Predecessor { first: self.header.name.first, end: segment::position(self.end) };
            self.start_segment(self.header.name.generation, Some(predecessor), record_bytes).await?;
        }
        let header = segment::record_header(&payload, self.header.salt, id, self.durable);
        for part in [&header[..], &payload] {
            self.buffer.push(&*self.file, self.end, part)?;
            self.end += part.len();
        }
        self.written = id;
        Ok(())
    }

    /// Starts a new segment after the last written entry, large enough for a record of `record_bytes` bytes.
    async fn start_segment(
        &mut self,
        generation: u32,
        predecessor: Option<Predecessor>,
        record_bytes: usize,
    ) -> io::Result<()> {
        let name = SegmentName { generation, first: self.written.index + 1 };
        self.header =
            SegmentHeader { predecessor, ..SegmentHeader::new(name, self.written.term, self.disk.salt()) };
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
        if self.mark.is_some() && last.index < self.written.index {
            self.save_entries_after(last)?;
        }
        // Lower both slots of the mark first, or a crash could make the truncation look like lost entries.
        self.with_mark(|file| {
            file.update(|mark| {
                (mark.durable, mark.commit_index) = (last, mark.commit_index.min(last.index));
            })?;
            file.sync()
        })?;
        self.written = last;
        self.start_segment(self.header.name.generation + 1, None, 0).await?;
        yield_point(&self.threads).await;
        let mut segments = segment::list(&*self.disk, &self.directory)?;
        for path in segment::take_superseded(&mut segments) {
            self.disk.remove(&path)?;
            yield_point(&self.threads).await;
        }
        self.durable = last.index;
        self.truncations_completed += 1;
        self.advance_mark()?;
        self.progress.set_durable(self.durable, self.truncations_completed);
        _ = self.events.send(StoreEvent::Truncated { last });
        Ok(())
    }

    /// Copies the entries after `last` to a file before they are truncated. Raft truncates only uncommitted
    /// entries, unless another node has lost data unnoticed; the file is then their only copy.
    ///
    /// ```text
    /// | term u64 | index u64 | payload length u64 | payload |     for each entry
    /// ```
    fn save_entries_after(&self, last: LogId) -> io::Result<()> {
        let first = last.index + 1;
        let disk = &*self.disk;
        remove_old_copies(disk, &self.directory, TRUNCATED_PREFIX)?;
        let path = self.directory.join(format!("{TRUNCATED_PREFIX}{first:020}-{}.bin", self.written.term));
        let records = Records::open(Arc::clone(&self.disk), &self.directory, first, self.written.index + 1);
        let saved = disk.create(&path).and_then(|file| {
            let mut writer = SequentialWriter::new(&*file);
            for (id, payload) in records.into_iter().flatten().map_while(Result::ok) {
                let header = [id.term, id.index, to_u64(payload.len())].map(u64::to_be_bytes);
                writer.append(header.as_flattened())?;
                writer.append(&payload)?;
            }
            Ok(file)
        });
        let file = match saved {
            // The truncation must not fail for lack of space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return remove_if_exists(disk, &path),
            saved => saved?,
        };
        tracing::warn!(
            first,
            last = self.written.index,
            saved_to = %path.display(),
            "the leader replaces entries that this node does not know to be committed"
        );
        file.sync_all()
    }
}
