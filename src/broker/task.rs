//! The broker's task: wait for something, put all that has come into one entry, hand it to the journal, let go what
//! has become durable.
//!
//! It owns the channels and the clock. What follows from what comes is decided by the [`Coordinator`].

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bbq_store::{NotifyOn, Opened, StoreEvent};
use tokio::sync::mpsc;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::batch::{Batch, CommitBarrier, Outbox, Stage};
use super::clock::{Clock, Wall, wall_us};
use super::coordinator::Coordinator;
use super::error::{BrokerError, Stopped};
use super::events::{BrokerEvent, Reads};
use super::gauges::DiskWatch;
use super::inbox::{Handle, HandleState, Inbox, InboxSender};
use super::publish::Admission;
use super::settings::BrokerSettings;
use super::state::State;
use super::stats::{QueueMetrics, QueueMetricsSender, StatsCopier};
use super::{gauges, stats};
use crate::raft::replica::{RecoveryError, Replica};
use crate::raft::{DriverEvent, RaftDriver};

/// A checkpoint that runs longer than this hangs: the largest take seconds, and minutes on a disk that is busy with other things.
const CHECKPOINT_MAX: Duration = Duration::from_secs(600);
/// How long one step takes calls. What follows from them comes on top.
const CALLS_TIME: Duration = Duration::from_millis(20);

/// The broker, to be run by one task.
pub struct Broker {
    core: State,
    leader: Coordinator,
    admission: Admission,
    disk: DiskWatch,
    queue_metrics: QueueMetricsSender,
    stats: StatsCopier,
    reads: Reads,
    clock: Clock,
    driver: RaftDriver,
    /// The election that it was made for.
    term: Option<u64>,
    inbox: Inbox,
    outbox: Outbox,
    stopped: Arc<OnceLock<BrokerError>>,
    finishing: bool,
}

/// How the time of a broker ended.
pub(super) enum BrokerEnd {
    /// It was told to finish, and has.
    Finished,
    /// Others lead.
    Deposed { replica: Box<Replica>, driver: Box<RaftDriver> },
}

enum Wake {
    DriverEvent(DriverEvent),
    BrokerEvent(Option<BrokerEvent>),
    /// Something was published or asked.
    Call,
    Checkpoint,
    Stats,
    Deadline,
    /// There is more to do than one entry had room for.
    More,
}

impl Broker {
    pub(super) fn new(
        (replica, driver): (Replica, RaftDriver),
        clock: Clock,
        inbox: Inbox,
        (handle, queue_metrics, stats): (&Handle, QueueMetricsSender, StatsCopier),
        settings: BrokerSettings,
    ) -> Self {
        let mut core = State::new(replica, settings);
        core.level = driver.feature_version();
        Self {
            leader: Coordinator::new(core.settings.unsent_bytes_max),
            core,
            admission: Admission::default(),
            disk: DiskWatch::default(),
            queue_metrics,
            stats,
            reads: Reads::new(handle.shared.notices.clone()),
            clock,
            term: driver.leader_term(),
            driver,
            inbox,
            outbox: Outbox::default(),
            stopped: Arc::clone(&handle.shared.stopped),
            finishing: false,
        }
    }

    /// Serves until it is told to stop, then takes a last checkpoint.
    ///
    /// # Errors
    /// If the store failed. Whoever was waiting has been told; the process must end.
    pub async fn run(self) -> Result<(), Stopped> {
        self.serve_term().await.map(drop)
    }

    /// The same for a node of a cluster: it ends as well when others lead.
    pub(super) async fn serve_term(mut self) -> Result<BrokerEnd, Stopped> {
        let ended = self.serve().await;
        let why = match &ended {
            Ok(()) if self.is_deposed() => BrokerError::LeaderChanged,
            Ok(()) => BrokerError::Draining,
            Err(_) => BrokerError::StoreFailed,
        };
        // Set before the channels close, so that whoever sees them closed can say why.
        let _ = self.stopped.set(why.clone());
        self.core.consumers.end_all(&why);
        let (is_deposed, hangs) = (self.is_deposed(), self.hangs());
        let (replica, driver) = (self.core.replica, self.driver);
        if ended.is_ok() && is_deposed {
            gauges::clear();
            stats::clear(&self.queue_metrics);
            return Ok(BrokerEnd::Deposed { replica: Box::new(replica), driver: Box::new(driver) });
        }
        if hangs {
            // Dropping the store would wait for what hangs. The journal has everything; the process ends without it.
            std::mem::forget(replica);
        }
        ended.map(|()| BrokerEnd::Finished)
    }

    fn is_deposed(&self) -> bool {
        self.driver.leader_term() != self.term
    }

    fn hangs(&self) -> bool {
        self.core.replica.store.checkpoint_running_for().is_some_and(|running| running > CHECKPOINT_MAX)
    }

    async fn serve(&mut self) -> Result<(), Stopped> {
        let mut first = Batch::new(self.clock.now());
        self.leader.keep_clock(&mut self.core, &mut first, self.clock.view().offset());
        self.leader.begin(&mut self.core, &mut first);
        self.commit(first)?;
        let every = Duration::from_millis(self.core.replica.store.options().checkpoint_interval_ms.max(1));
        let mut checkpoints = tokio::time::interval(every);
        checkpoints.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.finished() && !self.is_deposed() {
            let wake = self.wait(&mut checkpoints).await;
            if let Wake::BrokerEvent(_) | Wake::Call = wake {
                self.inbox.gather().await;
            } else if let Wake::More = wake {
                // Or who was told something would not run until all is done.
                tokio::task::yield_now().await;
            }
            let begun = Instant::now();
            self.handle(wake)?;
            gauges::step(begun.elapsed());
        }
        Ok(())
    }

    /// Whether everything is in a checkpoint and nothing more is to come.
    fn finished(&self) -> bool {
        // Members go on without this one, and its journal has what no checkpoint has.
        let is_saved = self.core.replica.is_checkpointed() || !self.driver.is_standalone();
        self.finishing && self.leader.is_idle() && self.admission.is_idle() && is_saved
    }

    /// Whether there is something to do that nothing else wakes it for.
    fn has_more(&self) -> bool {
        self.leader.has_long_work(&self.core)
            || !self.finishing && (self.core.census.is_under_way() || self.leader.has_to_deliver(&self.core))
    }

    fn busy(&self) -> bool {
        let replica = &self.core.replica;
        replica.in_flight() >= self.core.settings.entries_in_flight
            || self.driver.next_log_id(replica).is_none()
    }

    async fn wait(&mut self, checkpoints: &mut Interval) -> Wake {
        let ready = !self.busy();
        let publishing = &self.leader.publishing;
        let calls = ready && self.admission.has_calls(&self.inbox.entrance, &self.core, publishing);
        let now = self.clock.now();
        let deadline = self.leader.next_due(&self.core).filter(|_| !self.finishing);
        let pause = deadline.map_or(Duration::MAX, |at| at.since(now).into());
        let more = ready && self.has_more();
        let (inbox, driver) = (&mut self.inbox, &mut self.driver);
        tokio::select! {
            biased;
            heard = driver.next() => Wake::DriverEvent(heard),
            _ = checkpoints.tick() => Wake::Checkpoint,
            () = self.stats.due() => Wake::Stats,
            notice = inbox.notices.recv(), if ready => Wake::BrokerEvent(notice),
            () = std::future::ready(()), if calls => Wake::Call,
            () = std::future::ready(()), if more => Wake::More,
            () = inbox.entrance.arrived(), if ready => Wake::Call,
            () = tokio::time::sleep(pause), if ready && deadline.is_some() => Wake::Deadline,
        }
    }

    fn handle(&mut self, wake: Wake) -> Result<(), Stopped> {
        let mut batch = Batch::new(self.clock.now());
        self.driver.set_leader_time(batch.now);
        match wake {
            Wake::DriverEvent(heard) => self.on_heard(heard)?,
            Wake::BrokerEvent(Some(notice)) => {
                self.finishing |= self.leader.on_notice(&mut self.core, &mut batch, notice)?;
            }
            Wake::Checkpoint if self.hangs() => {
                return Err(Stopped::Store("a checkpoint has not ended for 10 minutes: the disk hangs, or is far too slow; the next start reads the journal".into()));
            }
            Wake::Checkpoint => {
                self.core.census.begin();
                self.core.to_dispatch.time_passed();
                stats::show(&self.core, &self.queue_metrics);
                // First: a checkpoint has the state of the last entry, and nothing of the one that is being filled.
                self.checkpoint();
                if !self.busy() {
                    self.leader.forget(&mut self.core, &mut batch);
                }
            }
            Wake::Stats => self.stats.step(batch.now, &self.core),
            Wake::Call | Wake::Deadline | Wake::More => {}
            // The broker holds a sender of them itself.
            Wake::BrokerEvent(None) => self.finishing = true,
        }
        while let Some(event) = self.driver.try_store_event() {
            self.on_event(Some(event))?;
        }
        self.driver.advance(&mut self.core.replica)?;
        if self.is_deposed() {
            return Ok(());
        }
        if !self.busy() {
            self.fill(&mut batch)?;
        }
        if self.leader.is_draining() {
            self.stats.end_watches();
        }
        self.commit(batch)
    }

    /// Puts everything that waits into the entry, then what follows from it.
    fn fill(&mut self, batch: &mut Batch) -> Result<(), Stopped> {
        self.leader.keep_clock(&mut self.core, batch, self.clock.view().offset());
        if !self.finishing {
            self.leader.do_what_is_due(&mut self.core, batch, &|| {
                is_awaited(&self.inbox, &self.outbox, &self.driver)
            });
        }
        if self.core.census.is_under_way() && self.core.census.count(&self.core.replica.engine) {
            gauges::set(
                self.core.census.total(),
                (&self.core.replica.engine, &self.core.replica.store),
                &self.core.consumers,
                &self.core.settings,
            );
        }
        batch.begin(Stage::Calls);
        // Calls that change nothing cost time, too.
        let calls_end = Instant::now() + CALLS_TIME;
        while batch.bytes() < self.core.settings.entry_bytes && batch.has_room() && Instant::now() < calls_end
        {
            let notice = self.inbox.notices.try_recv();
            let request = self.inbox.entrance.next_request();
            let at = (&self.core, &self.leader.publishing);
            let publish = self.admission.next(&self.inbox.entrance, at, batch);
            if notice.is_err() && request.is_none() && publish.is_none() {
                break;
            }
            if let Ok(notice) = notice {
                self.finishing |= self.leader.on_notice(&mut self.core, batch, notice)?;
            }
            if let Some((caller, request)) = request {
                self.leader.on_request(&mut self.core, batch, &caller, request);
            }
            if let Some((caller, publish)) = publish {
                let before = self.core.replica.store.memtable_bytes();
                self.leader.on_publish(&mut self.core, batch, publish);
                self.admission
                    .unsaved
                    .add(&caller, self.core.replica.store.memtable_bytes().saturating_sub(before));
            }
        }
        // After the calls, or these would wait until all of it is done.
        self.leader.go_on(&mut self.core, batch, &|| is_awaited(&self.inbox, &self.outbox, &self.driver));
        // Messages that go from queue to queue would keep the server from ending. The next start goes on with them.
        if !self.finishing {
            self.leader.deliver(&mut self.core, batch);
        }
        Ok(())
    }

    fn commit(&mut self, mut batch: Batch) -> Result<(), Stopped> {
        debug_assert!(batch.is_bounded(), "one step does too much");
        debug_assert!(
            self.core.shares.is_consistent_with(&self.core.replica.engine),
            "callers have more than there is"
        );
        self.reads.start(&mut batch, &self.core.replica.store);
        let changed = !batch.is_empty();
        let (entry, mut outgoing, mut early) = batch.into_parts();
        if !self.driver.is_standalone() {
            // That it is written on one node is nothing that lasts.
            outgoing.append(&mut early);
        }
        if changed {
            let awaited = if early.is_empty() { NotifyOn::Durable } else { NotifyOn::Written };
            let replica = &mut self.core.replica;
            let place = self.driver.next_log_id(replica);
            let id = place.ok_or_else(|| Stopped::Store("an entry was filled that has no place".into()))?;
            self.driver.append(replica, id, entry, awaited)?;
        }
        // A reply without an entry may be stale if another node leads by now. An entry needs no check: it would not be committed.
        let question = if changed || outgoing.is_empty() { 0 } else { self.driver.read_index() };
        if question > 0 {
            // Or it would be sent with the next tick.
            self.driver.advance(&mut self.core.replica)?;
        }
        self.outbox.add(CommitBarrier { entry: self.core.replica.last().index, question }, outgoing, early);
        self.let_go();
        self.core.replica.store.check_disk_if_due();
        if self.core.replica.store.checkpoint_due() || self.finishing {
            self.checkpoint();
        }
        Ok(())
    }

    fn checkpoint(&mut self) {
        if self.core.replica.begin_checkpoint() {
            self.admission.unsaved.begin_checkpoint();
        }
    }

    fn on_heard(&mut self, heard: DriverEvent) -> Result<(), Stopped> {
        match heard {
            DriverEvent::Store(event) => return self.on_event(event),
            DriverEvent::Message(letter) => self.driver.on_message(letter),
            DriverEvent::Tick => {
                self.driver.on_tick(&self.core.replica.store);
                self.core.others = self.driver.peer_disk_space();
                self.core.level = self.driver.feature_version();
                if !self.outbox.is_empty() {
                    // The last question may have been lost.
                    self.driver.read_index();
                }
            }
            DriverEvent::Command(order) => {
                let was_alone = self.driver.is_standalone();
                self.driver.on_command(&mut self.core.replica, order);
                if was_alone && !self.driver.is_standalone() {
                    self.driver.advance(&mut self.core.replica)?;
                    self.term = self.driver.leader_term();
                }
                self.finishing |= self.driver.is_stopping();
            }
        }
        Ok(())
    }

    fn on_event(&mut self, event: Option<StoreEvent>) -> Result<(), Stopped> {
        let Some(event) = event else {
            return Err(Stopped::Store("the journal's thread ended unexpectedly".into()));
        };
        gauges::note(&event);
        self.core.replica.handle(&event).map_err(|error| Stopped::Store(error.to_string().into()))?;
        if let StoreEvent::Checkpointed { .. } = event {
            self.admission.unsaved.end_checkpoint();
            self.core.to_dispatch.checkpoint_ended();
        }
        self.disk.note(&self.core.replica.store, self.core.others);
        if let StoreEvent::Failed { error: what } = event {
            return Err(Stopped::Store(what.into()));
        }
        self.let_go();
        Ok(())
    }

    /// Lets go what waited for entries that have become durable, or written.
    fn let_go(&mut self) {
        let replica = &self.core.replica;
        let Replica { journal, store, .. } = replica;
        let mark = CommitBarrier {
            entry: self.driver.commit_index(replica),
            question: self.driver.confirmed_read(),
        };
        for outgoing in self.outbox.take(mark, journal.written_index()) {
            outgoing.leave(|| store.reader());
        }
    }
}

/// Whether somebody waits for a step to end: with a call, or for an entry that has become durable.
fn is_awaited(inbox: &Inbox, outbox: &Outbox, driver: &RaftDriver) -> bool {
    inbox.len() > 0 || !outbox.is_empty() && driver.has_store_events()
}

/// Replays what the checkpoint lacks and gives the broker, to be run, and the way to it.
///
/// # Errors
/// If the journal is damaged.
pub fn start(opened: Opened, settings: BrokerSettings) -> Result<(Handle, Broker), RecoveryError> {
    start_with_clock(Box::new(wall_us), opened, settings)
}

/// The same by another wall clock. The monotonic clock and the timers are tokio's.
pub fn start_with_clock(
    wall: Wall,
    opened: Opened,
    settings: BrokerSettings,
) -> Result<(Handle, Broker), RecoveryError> {
    let (replica, events) = recover(opened, &settings)?;
    let clock = Clock::starting_after(replica.engine.record(), wall);
    Ok(open_office(replica, RaftDriver::standalone(events), clock, settings))
}

/// Replays what the checkpoint lacks.
pub(super) fn recover(
    opened: Opened,
    settings: &BrokerSettings,
) -> Result<(Replica, UnboundedReceiver<StoreEvent>), RecoveryError> {
    let Opened { journal, store, snapshot, replay, events } = opened;
    let (replica, replayed) =
        Replica::recover(journal, store, (snapshot, replay), settings.state_hashes.as_deref())?;
    let Replica { engine, journal, store, .. } = &replica;
    if let Some(torn) = journal.torn_tail() {
        tracing::warn!(
            file = %torn.file.display(),
            offset = torn.offset,
            bytes = torn.bytes,
            last = torn.last_index,
            kept = %torn.saved_to.display(),
            "the journal had more behind its last whole entry, which was cut off and kept: after a power cut or a kill that is \
             nothing that was confirmed; otherwise the disk changed it, and a backup may have more"
        );
    }
    if let Some(compacted) = store.compacted() {
        gauges::compacted(compacted);
    }
    tracing::info!(queues = engine.queue_count(), replayed, "state recovered");
    Ok((replica, events))
}

/// A broker over a state that is up to date, and the way to it.
pub(super) fn open_office(
    replica: Replica,
    driver: RaftDriver,
    clock: Clock,
    settings: BrokerSettings,
) -> (Handle, Broker) {
    let entrance = InboxSender::new(settings.inbox_calls, settings.inbox_bytes);
    let (notices, notice_inbox) = mpsc::unbounded_channel();
    // Holders of different epochs must not be mistaken for one another; 2^32 calls an epoch are far off.
    let first_holder = u64::from(replica.engine.record().epoch.0 + 1) << 32;
    let (sender, queue_metrics) = QueueMetrics::channel(clock.view().clone());
    let stopped = Arc::new(OnceLock::new());
    let (stats, watch) = StatsCopier::new(Arc::clone(&stopped));
    let handle = Handle::new(HandleState {
        queue_metrics,
        entrance: Arc::clone(&entrance),
        notices,
        holders: AtomicU64::new(first_holder),
        stopped,
        watch,
        clock: clock.view().clone(),
    });
    let inbox = Inbox { entrance, notices: notice_inbox };
    let broker = Broker::new((replica, driver), clock, inbox, (&handle, sender, stats), settings);
    (handle, broker)
}

/// Messages read each time the queues are shown. If there are more to read, the others keep an older answer until it is their turn.
const READS_MAX: usize = 200;

/// Reads when they were published, until the broker ends.
pub async fn read_ages(broker: Handle) {
    let mut metrics = broker.queue_metrics();
    let mut round = 1;
    while metrics.changed().await {
        for (id, name, head) in metrics.unread(READS_MAX) {
            match broker.oldest(name).await {
                Ok(oldest) => {
                    metrics.note((id, head), oldest, round);
                }
                Err(BrokerError::NoQueue(_)) => {}
                Err(error) => {
                    tracing::debug!(%error, "the age of a message can't be read");
                    break;
                }
            }
        }
        round += 1;
    }
}
