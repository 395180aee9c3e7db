//! The journal thread: writes entries, syncs them, says so.
//!
//! While one fdatasync runs, the next entries gather in the channel; they become the next batch. So the load makes the
//! batches, and nobody waits for a timer. The first error is the last thing that happens: a failed fsync may have thrown
//! away what it should have stored, and a second one would succeed without it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bbq_types::LogId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

use super::segment::{SegmentHeader, SegmentKind, SegmentName};
use super::{FreeSegments, Progress, record, segment};
use crate::codec::length;
use crate::env::{Disk, DiskFile, Threads, turn};
use crate::error::with_advice;
use crate::space::affordable;
use crate::{NotifyOn, StoreEvent};

/// A batch stops growing at this size, so that the first of it need not wait for the sync of too much.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// An order for the journal thread.
pub(super) enum JournalOrder {
    Append(Append),
    /// Entries behind this one never happened.
    Cut(LogId),
}

/// An entry on its way.
pub(super) struct Append {
    pub(super) id: LogId,
    /// Room for the header, then the payload.
    pub(super) record: Vec<u8>,
    /// When somebody waits for it first.
    pub(super) awaited: NotifyOn,
}

/// Owned by the journal thread.
pub(super) struct Writer {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) threads: Arc<dyn Threads>,
    pub(super) directory: PathBuf,
    pub(super) segment_bytes: u64,
    pub(super) free: FreeSegments,
    pub(super) file: Box<dyn DiskFile>,
    pub(super) header: SegmentHeader,
    pub(super) end: usize,
    /// How large the open file may become: what it was given, which is less on a disk that is nearly full.
    pub(super) room: u64,
    pub(super) written: LogId,
    pub(super) durable: u64,
    /// How often it was cut off.
    pub(super) cuts: u64,
    pub(super) progress: Progress,
    pub(super) events: UnboundedSender<StoreEvent>,
}

impl Writer {
    /// Runs until the channel closes, which it does after the last entry is on disk, or until something fails.
    pub(super) async fn run(mut self, mut orders: UnboundedReceiver<JournalOrder>) {
        let _alarm = Alarm { progress: self.progress.clone(), events: self.events.clone() };
        let mut next = None;
        while let Some(order) = match next.take() {
            Some(order) => Some(order),
            None => orders.recv().await,
        } {
            let done = match order {
                JournalOrder::Append(first) => self.commit(first, &mut orders).await,
                JournalOrder::Cut(last) => self.cut(last).await.map(|()| None),
            };
            match done {
                Ok(order) => next = order,
                Err(error) => {
                    self.progress.fail();
                    let path = self.header.name.path(&self.directory);
                    let what = with_advice(format!("journal: could not write {}: {error}", path.display()));
                    _ = self.events.send(StoreEvent::Failed { error: what });
                    return;
                }
            }
        }
    }

    /// Writes and syncs what has come; says what came behind it that is no entry.
    async fn commit(
        &mut self,
        first: Append,
        orders: &mut UnboundedReceiver<JournalOrder>,
    ) -> io::Result<Option<JournalOrder>> {
        let started = Instant::now();
        let mut bytes = 0;
        let mut awaited = NotifyOn::Durable;
        let mut next = Some(JournalOrder::Append(first));
        while let Some(JournalOrder::Append(append)) = next {
            bytes += append.record.len();
            awaited = awaited.min(append.awaited);
            turn(&self.threads).await;
            self.write(append).await?;
            next = if bytes < BATCH_BYTES_MAX { orders.try_recv().ok() } else { None };
        }
        if awaited == NotifyOn::Written {
            _ = self.events.send(StoreEvent::Written { index: self.written.index });
        }
        turn(&self.threads).await;
        self.sync().await?;
        let event =
            StoreEvent::Durable { index: self.durable, bytes: length(bytes), took: started.elapsed() };
        _ = self.events.send(event);
        Ok(next)
    }

    async fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        turn(&self.threads).await;
        self.durable = self.written.index;
        self.progress.reach(self.durable, self.cuts);
        Ok(())
    }

    async fn write(&mut self, Append { id, mut record, .. }: Append) -> io::Result<()> {
        if id.index != self.written.index + 1 || id.term < self.written.term {
            return Err(io::Error::other(format!("entry {id} came after entry {}", self.written)));
        }
        if !segment::fits(self.end, record.len(), self.room) {
            // The new segment's header says that all before it is on disk.
            self.sync().await?;
            self.begin(self.header.name.generation, record.len()).await?;
        }
        record::seal(&mut record, self.header.salt, id, self.durable);
        let end = self.end + record.len();
        self.header.mark_end(&mut record, self.end, self.room);
        self.file.write_all_at(&record, segment::position(self.end))?;
        self.end = end;
        self.written = id;
        Ok(())
    }

    /// Goes on in a new segment behind the last entry, with room for a record of that size.
    async fn begin(&mut self, generation: u32, record: usize) -> io::Result<()> {
        let name = SegmentName { generation, first: self.written.index + 1 };
        self.header = SegmentHeader::new(name, self.written.term, self.disk.salt());
        let least = record + segment::HEADER_BYTES;
        let is_usual = length(least + segment::END_MARK_BYTES) <= self.segment_bytes;
        self.file = if is_usual && let Some(free) = self.free.take() {
            (self.header.kind, self.room) = (SegmentKind::Reused, self.segment_bytes);
            segment::reuse(&*self.disk, (&free, &self.directory), self.header, self.room)?
        } else {
            self.room = affordable(&*self.disk, &self.directory, self.segment_bytes, least);
            segment::create(&*self.disk, &self.directory, self.header, self.room)?
        };
        turn(&self.threads).await;
        self.disk.sync_directory(&self.directory)?;
        if self.progress.has_failed() {
            // That may have been an fsync of this directory, so ours proves nothing.
            return Err(io::Error::other("a checkpoint has failed"));
        }
        self.progress.began(name);
        self.end = segment::HEADER_BYTES;
        Ok(())
    }

    /// Goes on behind `last`. Until the new segment is on disk by name, nothing has changed.
    async fn cut(&mut self, last: LogId) -> io::Result<()> {
        if last > self.written {
            return Err(io::Error::other(format!(
                "it is to end with {last}, but does with {}",
                self.written
            )));
        }
        if self.durable < last.index {
            self.sync().await?;
        }
        self.written = last;
        self.begin(self.header.name.generation + 1, 0).await?;
        turn(&self.threads).await;
        let mut segments = segment::list(&*self.disk, &self.directory)?;
        for path in segment::take_cut(&mut segments) {
            self.disk.remove(&path)?;
            turn(&self.threads).await;
        }
        self.durable = last.index;
        self.cuts += 1;
        self.progress.reach(self.durable, self.cuts);
        _ = self.events.send(StoreEvent::Truncated { last });
        Ok(())
    }
}

/// Reports a thread that panics: whoever waits for it would wait for ever.
pub(crate) struct Alarm {
    pub(crate) progress: Progress,
    pub(crate) events: UnboundedSender<StoreEvent>,
}

impl Drop for Alarm {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.progress.fail();
            let name = std::thread::current().name().unwrap_or("store").to_owned();
            _ = self
                .events
                .send(StoreEvent::Failed { error: format!("{name}: it panicked, see standard error") });
        }
    }
}
