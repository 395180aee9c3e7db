//! The checkpoint thread. It writes checkpoints on request, and sweeps and compacts in between.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bbq_types::{QueueId, QueueRecord, Sequence, SubQueue, SubQueueId};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

use super::cleaner::Cleaner;
use super::holds::Holds;
use super::plan::{self, Plan};
use super::recycler::SegmentRecycler;
use super::thinner::Thinner;
use super::{CheckpointOrder, Job, Stop, merge, pack};
use crate::backup::{Backup, BackupRequest};
use crate::body_writer::BodyWriter;
use crate::codec::length;
use crate::current::Current;
use crate::env::turn;
use crate::error::with_advice;
use crate::guard::guarded;
use crate::journal::{Alarm, Progress};
use crate::overlay::{LaneOverlay, Overlay};
use crate::state::State;
use crate::sweep::{self, Sweep};
use crate::{ReadError, StoreEvent, StoreOptions, compaction, keys, recovery, remembered};

/// Ids that are forgotten which a checkpoint removes of each queue, at least.
const REMOVED_IDS: usize = 50_000;
/// How often to look whether a backup is still being read, when there is something to sweep behind it.
const HELD_PAUSE: Duration = Duration::from_secs(1);
/// How often an idle store tries to give room back, while that is urgent or was put off.
const LOW_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct CheckpointWorker {
    state: Arc<State>,
    /// The same, for those who read.
    current: Arc<Current>,
    options: StoreOptions,
    /// When it was last seen whether compacting is worth it.
    looked: Instant,
    /// The next look was put off. It takes place even if nothing else happens.
    is_look_owed: bool,
    /// The last copy that was given up.
    useless: Option<compaction::Useless>,
    recycler: SegmentRecycler,
    sweeps: Vec<Sweep>,
    thinner: Thinner,
    progress: Progress,
    events: UnboundedSender<StoreEvent>,
    /// Orders that came while a checkpoint waited for the journal.
    postponed: VecDeque<CheckpointOrder>,
    holds: Holds,
}

impl CheckpointWorker {
    pub(super) fn new(
        (state, current): (Arc<State>, &Arc<Current>),
        recycler: SegmentRecycler,
        (sweeps, options): (Vec<Sweep>, &StoreOptions),
        progress: Progress,
        events: UnboundedSender<StoreEvent>,
    ) -> Self {
        Self {
            state,
            current: Arc::clone(current),
            options: options.clone(),
            looked: Instant::now(),
            is_look_owed: false,
            useless: None,
            recycler,
            sweeps,
            thinner: Thinner::default(),
            progress,
            events,
            postponed: VecDeque::new(),
            holds: Holds::default(),
        }
    }

    pub(super) async fn run(self, orders: UnboundedReceiver<CheckpointOrder>) {
        let (progress, events, path) =
            (self.progress.clone(), self.events.clone(), self.state.path().to_owned());
        let _alarm = Alarm { progress: progress.clone(), events: events.clone() };
        match self.work(orders).await {
            Ok(()) | Err(Stop::Journal) => {}
            Err(Stop::Failed(why)) => {
                progress.fail();
                let what = with_advice(format!("checkpoint in {}: {why}", path.display()));
                _ = events.send(StoreEvent::Failed { error: what });
            }
        }
    }

    /// Until there is nothing more to do.
    async fn work(mut self, mut orders: UnboundedReceiver<CheckpointOrder>) -> Result<(), Stop> {
        let mut cleaner = Cleaner::start(&self.state)?;
        for row in &self.state.records {
            self.thinner.note(&row.map_err(ReadError::from)?.0)?;
        }
        loop {
            let next = match self.postponed.pop_front() {
                Some(order) => Next::Order(order),
                None => self.wait(&cleaner, &mut orders).await,
            };
            match next {
                Next::Order(CheckpointOrder::Checkpoint(job)) => {
                    self.checkpoint(*job, &mut orders).await?;
                    // Also while checkpoints and sweeps leave no pause.
                    self.clean(&mut cleaner).await?;
                }
                Next::Order(CheckpointOrder::GoBack) => self.go_back().await?,
                Next::Order(CheckpointOrder::BackUp(order)) => self.back_up(order)?,
                Next::Sweep => self.sweep().await?,
                Next::Clean => self.clean(&mut cleaner).await?,
                Next::Nothing => {}
                Next::End => return self.recycler.finish(),
            }
            self.recycler.trim(&self.options)?;
            cleaner.find_due(&self.state);
            self = self.compact()?;
        }
    }

    /// Exchanges the state files for smaller ones if that is worth it, once in a while, when nothing in them is dead and nobody
    /// reads a backup.
    fn compact(mut self) -> Result<Self, Stop> {
        if !self.sweeps.is_empty() || self.holds.are_held() {
            return Ok(self);
        }
        let interval = Duration::from_millis(self.options.compaction_interval_ms);
        let interval = if self.is_low() { interval.min(LOW_PAUSE) } else { interval };
        self.is_look_owed = self.looked.elapsed() < interval;
        if self.is_look_owed {
            return Ok(self);
        }
        self.looked = Instant::now();
        let done = compaction::while_running(&self.current, self.state, &self.options, &mut self.useless);
        let (state, compacted) = done.map_err(|error| Stop::Failed(error.to_string()))?;
        if let Some(compacted) = compacted {
            _ = self.events.send(StoreEvent::Compacted(compacted));
        }
        Ok(Self { state, ..self })
    }

    async fn wait(&self, cleaner: &Cleaner, orders: &mut UnboundedReceiver<CheckpointOrder>) -> Next {
        let pause = match (self.sweeps.is_empty(), self.holds.are_held()) {
            (true, _) if cleaner.is_due() || self.may_thin() => None,
            (true, _) if self.thinner.is_due() => Some(HELD_PAUSE),
            (true, _) if self.is_low() || cleaner.waits_for_room() || self.recycler.has_free_segments() => {
                Some(LOW_PAUSE)
            }
            (true, _) if self.is_look_owed => {
                Some(Duration::from_millis(self.options.compaction_interval_ms))
            }
            (true, _) => return orders.recv().await.map_or(Next::End, Next::Order),
            (false, true) => Some(HELD_PAUSE),
            (false, false) => None,
        };
        if let Some(pause) = pause {
            return match tokio::time::timeout(pause, orders.recv()).await {
                Ok(Some(order)) => Next::Order(order),
                Ok(None) => Next::End,
                Err(_) => Next::Nothing,
            };
        }
        match orders.try_recv() {
            Ok(order) => Next::Order(order),
            Err(TryRecvError::Empty) if self.sweeps.is_empty() => Next::Clean,
            Err(TryRecvError::Empty) => Next::Sweep,
            Err(TryRecvError::Disconnected) => Next::End,
        }
    }

    /// Whether the disk is nearly full.
    fn is_low(&self) -> bool {
        let free = self.state.directory().and_then(|directory| directory.free());
        free.is_some_and(|free| compaction::is_low(free, &self.options))
    }

    /// Begins a backup of the latest checkpoint. If that fails, the checkpoint stands.
    fn back_up(&mut self, order: BackupRequest) -> Result<(), Stop> {
        let BackupRequest {
            data_pin: hold,
            journal_pin: journal,
            created_at: made_at,
            messages_bytes,
            reply,
        } = order;
        let (applied, _) = self.state.applied()?;
        self.holds.add(&hold, journal.as_ref(), applied.index);
        // The caller may have gone; then the backup goes too.
        let _ = reply.send(Backup::begin(self.state.clone(), applied, made_at, messages_bytes, hold));
        Ok(())
    }

    /// Waits until entry `index` is on disk and can't be cut off: false if that will never be. Another node may need a backup before
    /// the cluster can agree on anything, so those are made meanwhile.
    async fn settled(
        &mut self,
        (index, cuts): (u64, u64),
        orders: &mut UnboundedReceiver<CheckpointOrder>,
    ) -> Result<bool, Stop> {
        let progress = self.progress.clone();
        let mut settled = std::pin::pin!(progress.wait(index, cuts));
        loop {
            tokio::select! {
                biased;
                settled = &mut settled => return Ok(settled),
                Some(order) = orders.recv() => match order {
                    CheckpointOrder::BackUp(order) => self.back_up(order)?,
                    CheckpointOrder::Checkpoint(_) | CheckpointOrder::GoBack => self.postponed.push_back(order),
                },
            }
        }
    }

    /// Removes the journal up to a checkpoint, but for what other nodes may need.
    fn purge_journal(&mut self, applied: u64) -> Result<(), Stop> {
        // A disk without room would end this node; the others can get another copy.
        let needed = self.holds.journal_from().filter(|_| !self.is_low());
        self.recycler.purge(needed.map_or(applied, |needed| needed.min(applied)), &self.options)
    }

    /// Lets others go first where what comes next shows.
    async fn turn(&self) {
        turn(&self.state.threads).await;
    }

    async fn sweep(&mut self) -> Result<(), Stop> {
        self.turn().await;
        if let Some(sweep) = self.sweeps.last_mut()
            && sweep::step(&self.state, sweep)?
        {
            self.sweeps.pop();
        }
        Ok(())
    }

    fn may_thin(&self) -> bool {
        self.thinner.is_due() && !self.holds.are_held() && Thinner::has_room(&self.state, &self.options)
    }

    async fn clean(&mut self, cleaner: &mut Cleaner) -> Result<(), Stop> {
        if self.may_thin() {
            self.turn().await;
            self.thinner.step(&self.state, &self.options)?;
        }
        self.turn().await;
        Ok(cleaner.step(&self.state, &self.options)?)
    }

    /// Reads the latest checkpoint again, as a start does.
    async fn go_back(&mut self) -> Result<(), Stop> {
        self.turn().await;
        let (recovered, sweeps) = guarded(|| recovery::recover(&self.state))?;
        self.sweeps = sweeps;
        _ = self.events.send(StoreEvent::RolledBack(Arc::new(recovered)));
        Ok(())
    }

    async fn checkpoint(
        &mut self,
        job: Job,
        orders: &mut UnboundedReceiver<CheckpointOrder>,
    ) -> Result<(), Stop> {
        let started = Instant::now();
        let Job { applied, cuts, engine, overlay, dirty, backup } = job;
        let mut plan = Plan::of(&self.state, &dirty)?;
        let dirty = dirty.queues;
        let mut packer = pack::Packer::new(BodyWriter::new(&self.state, self.options.body_file_bytes()));
        let changed = overlay.sub_queues.keys().map(|sub_queue| sub_queue.queue).chain(dirty.keys().copied());
        for id in changed.collect::<BTreeSet<_>>() {
            self.turn().await;
            self.queue(id, &overlay, dirty.get(&id), &mut packer, &mut plan)?;
        }
        for &id in &overlay.deleted {
            if self.state.queue(id)?.is_some() {
                plan.queues.push((keys::queue(id).to_vec(), None));
                sweep::add(&mut plan.sweeps, Sweep::all_of(id));
            }
        }
        remembered::write(&self.state, overlay.ids.iter())?;
        remembered::change(&self.state, overlay.ids.iter(), dirty.values(), &mut plan.sums)?;
        let packed = packer.finish()?;
        let removed = length(plan.dead.len());
        // The state must never be ahead of the journal: what is not on disk there, or may still be cut off, may be taken back.
        if !self.settled((applied.index, cuts), orders).await? {
            // Data written ahead of the transaction is removed when the previous checkpoint is read again.
            return if self.progress.cuts() == cuts { Err(Stop::Journal) } else { Ok(()) };
        }
        // Not before: a backup may have begun meanwhile, which needs what is dead now.
        plan.bound(self.holds.are_held());
        // Rows of one key are one sweep, old or new.
        let mut sweeps = self.sweeps.clone();
        for sweep in std::mem::take(&mut plan.sweeps) {
            sweep::add(&mut sweeps, sweep);
        }
        plan.sweeps.clone_from(&sweeps);
        self.state.drain()?;
        self.turn().await;
        plan::commit(&self.state, applied, engine, &plan)?;
        self.sweeps = sweeps;
        self.turn().await;
        let blobs = self.state.persist()?;
        let mut written = plan.records.iter().filter(|(_, record)| record.is_some());
        written.try_for_each(|(key, _)| self.thinner.note(key))?;
        self.turn().await;
        self.tidy(&overlay, &dirty)?;
        self.turn().await;
        self.purge_journal(applied.index)?;
        if let Some(order) = backup {
            self.back_up(order)?;
        }
        let pack::Packed { messages, bytes, chunks } = packed;
        let took = started.elapsed();
        _ = self.events.send(StoreEvent::Checkpointed {
            applied,
            took,
            bytes,
            messages,
            chunks,
            removed,
            sled_blobs: blobs,
        });
        Ok(())
    }

    /// Removes ids that are forgotten: at least twice as many as were written, so that they don't pile up. Should it not come to
    /// that, the next start does it.
    fn tidy(&self, overlay: &Overlay, dirty: &BTreeMap<QueueId, QueueRecord>) -> Result<(), Stop> {
        if self.state.ids.is_empty() {
            return Ok(());
        }
        let most = REMOVED_IDS.max(2 * overlay.ids.len());
        for &id in &overlay.deleted {
            remembered::remove_before(&self.state, id, Sequence(u64::MAX), most)?;
        }
        for record in dirty.values() {
            remembered::remove_before(&self.state, record.id, record.deduplication_start, most)?;
        }
        Ok(())
    }

    fn queue(
        &self,
        id: QueueId,
        overlay: &Overlay,
        record: Option<&QueueRecord>,
        packer: &mut pack::Packer<'_>,
        plan: &mut Plan,
    ) -> Result<(), Stop> {
        let stored = self.state.queue(id)?;
        let Some(record) = record.or(stored.as_ref()) else {
            return Err(Stop::Failed(format!("queue {} has changes but no record", id.0)));
        };
        let nothing = LaneOverlay::default();
        for sub_queue in SubQueue::all() {
            let id = SubQueueId::new(id, sub_queue);
            let changes = overlay.sub_queues.get(&id).unwrap_or(&nothing);
            if changes.stored_last.is_some_and(|last| last >= record.next_sequence) {
                let next = record.next_sequence;
                let what = format!("queue {} has messages past its next sequence {next}", id.queue.0);
                return Err(Stop::Failed(what));
            }
            let old = stored
                .as_ref()
                .map_or(merge::LaneBounds::default(), |old| merge::LaneBounds::of(old, sub_queue));
            pack::sub_queue(packer, plan, id, changes, old.next)?;
            merge::sub_queue(&self.state, plan, id, changes, old, merge::LaneBounds::of(record, sub_queue))?;
        }
        Ok(())
    }
}

enum Next {
    Order(CheckpointOrder),
    Sweep,
    Clean,
    Nothing,
    End,
}
