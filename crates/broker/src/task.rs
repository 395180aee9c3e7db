//! The broker task: the event loop that owns the channels, the clock and the Raft driver.
//!
//! Each step waits for input, lets the [`Coordinator`] fill one log entry, appends the entry, and sends the
//! responses whose entries have been committed. The task makes no decisions about queues itself.
//!
//! Invariant: a response is sent only after every entry that it could have observed is committed.

use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bbq_raft::replica::{RecoveryError, Replica};
use bbq_raft::{DriverEvent, RaftDriver};
use bbq_store::{NotifyOn, Opened, StoreEvent};
use bbq_types::{FairShare, RowKind};
use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::batch::{Batch, BatchParts, CommitBarrier, Outbox, Outgoing, Stage};
use super::clock::{Clock, WallClock, wall_us};
use super::coordinator::Coordinator;
use super::dispatch::unsent::UnsentShares;
use super::error::{BrokerError, Stopped};
use super::events::BrokerEvent;
use super::handle::{Handle, HandleState};
use super::in_flight::InFlight;
use super::inbox::{Inbox, QueuedRequest, SharedInbox};
use super::request::Request;
use super::settings::BrokerSettings;
use super::stats::gauges::DiskSpaceReporter;
use super::stats::snapshots::{QueueMetrics, QueueMetricsSender, StatsPublisher};
use super::stats::{gauges, snapshots};
use crate::admin::peek::types::Waiting;
use crate::limits::FairSemaphore;
#[cfg(test)]
use crate::tests::stored_journals::record::note_entry;

/// The maximum time that one step spends taking requests from the inbox.
const INBOX_TIME_MAX: Duration = Duration::from_millis(20);
/// The duration of a step after which the task lets the transports catch up; see [`let_others_run`].
const LONG_STEP: Duration = Duration::from_millis(4);

/// The broker of one leadership term. [`run`](Self::run) it on a task of its own.
pub struct Broker {
    coordinator: Coordinator,
    disk_space_reporter: DiskSpaceReporter,
    queue_metrics: QueueMetricsSender,
    stats: StatsPublisher,
    /// For the results of background reads.
    event_sender: mpsc::UnboundedSender<BrokerEvent>,
    clock: Clock,
    driver: RaftDriver,
    /// The Raft term in which this broker was started.
    term: Option<u64>,
    inbox: Inbox<Request>,
    outbox: Outbox,
    in_flight: InFlight,
    /// Why the broker stopped; read by the handles.
    stop_reason: Arc<OnceLock<BrokerError>>,
    /// The broker was asked to stop, and is completing its pending work.
    is_stopping: bool,
}

/// Why a broker's term ended.
pub(super) enum BrokerEnd {
    /// It shut down as requested.
    Finished,
    /// The node lost leadership, and continues as a follower.
    Deposed { replica: Box<Replica>, driver: Box<RaftDriver> },
}

/// The reason why the task woke up.
#[expect(clippy::large_enum_variant, reason = "one value exists at a time, and a box would cost each step")]
enum WakeReason {
    DriverEvent(DriverEvent),
    BrokerEvent(Option<BrokerEvent>),
    /// A publish or a request arrived.
    Call,
    Checkpoint,
    Stats,
    Deadline,
    /// Work is left over from the previous step.
    PendingWork,
}

impl Broker {
    /// Creates a broker, and the handle to it, over a replica that has applied its whole log.
    pub(super) fn new(
        replica: Replica,
        driver: RaftDriver,
        clock: Clock,
        settings: BrokerSettings,
    ) -> (Handle, Self) {
        let sender = SharedInbox::new(settings.inbox_calls, settings.inbox_bytes);
        let (event_sender, events) = mpsc::unbounded_channel();
        // The epoch in the high bits keeps lease owner ids unique across restarts and elections.
        let first_lease_owner = u64::from(replica.engine.record().epoch.0 + 1) << 32;
        let (metrics_sender, queue_metrics) = QueueMetrics::channel(clock.view().clone());
        let stop_reason = Arc::new(OnceLock::new());
        let (stats, watch) = StatsPublisher::new(Arc::clone(&stop_reason));
        // A leader starts a broker only once its whole log is committed.
        replica.committed_tokens().send_replace(replica.engine.rows(RowKind::Token).clone());
        let unsent_shares = UnsentShares::new(settings.unsent_bytes_max);
        let handle = Handle::new(HandleState {
            unsent_shares: Arc::clone(&unsent_shares),
            oldest_reads: crate::limits::Coalescer::default(),
            read_permits: FairSemaphore::new(FairShare::new(settings.concurrent_peeks)),
            tokens: replica.committed_tokens().subscribe(),
            queue_metrics,
            watch,
            inbox: Arc::clone(&sender),
            events: event_sender.clone(),
            next_lease_owner: AtomicU64::new(first_lease_owner),
            stop_reason: Arc::clone(&stop_reason),
            clock: clock.view().clone(),
        });
        let broker = Self {
            in_flight: InFlight::new(settings.in_flight_bytes),
            coordinator: Coordinator::new(replica, settings, unsent_shares),
            disk_space_reporter: DiskSpaceReporter::default(),
            queue_metrics: metrics_sender,
            stats,
            event_sender,
            clock,
            term: driver.term_if_leader(),
            driver,
            inbox: Inbox { calls: sender, events },
            outbox: Outbox::default(),
            stop_reason,
            is_stopping: false,
        };
        (handle, broker)
    }

    /// Serves requests until [`Handle::stop`] is called or every handle is dropped, then takes a last
    /// checkpoint.
    ///
    /// # Errors
    /// If the store failed. Waiting callers have received an error, and the process must exit.
    pub async fn run(self) -> Result<(), Stopped> {
        self.serve_term().await.map(drop)
    }

    /// Like [`run`](Self::run), but also returns when the node loses leadership.
    pub(super) async fn serve_term(mut self) -> Result<BrokerEnd, Stopped> {
        let result = self.serve().await;
        // The cluster goes on without a damaged leader, so to callers this is a change of leader.
        let is_repairable = matches!(result, Err(Stopped::Damaged(_))) && self.driver.has_other_voters();
        let error = match &result {
            Ok(()) if self.is_deposed() => BrokerError::LeaderChanged,
            Ok(()) => BrokerError::Draining,
            Err(_) if is_repairable => BrokerError::LeaderChanged,
            Err(_) => BrokerError::StoreFailed,
        };
        // Set this before the channels close, so that callers who find them closed can report the reason.
        let _ = self.stop_reason.set(error.clone());
        let is_deposed = self.is_deposed();
        let is_checkpoint_hung = self.is_checkpoint_hung();
        let replica = self.coordinator.shut_down(&error);
        let driver = self.driver;
        if error == BrokerError::LeaderChanged {
            gauges::clear_leader_gauges();
            snapshots::clear_metrics(&self.queue_metrics);
        }
        if result.is_ok() && is_deposed {
            return Ok(BrokerEnd::Deposed { replica: Box::new(replica), driver: Box::new(driver) });
        }
        if is_checkpoint_hung {
            // Leak the store: dropping it would block on the hung checkpoint. The journal has every entry.
            std::mem::forget(replica);
        }
        result.map(|()| BrokerEnd::Finished)
    }

    fn replica(&self) -> &Replica {
        self.coordinator.state().replica()
    }

    fn is_deposed(&self) -> bool {
        self.driver.term_if_leader() != self.term
    }

    fn is_checkpoint_hung(&self) -> bool {
        let timeout = self.coordinator.state().settings().checkpoint_timeout;
        self.replica().store.checkpoint_running_for().is_some_and(|running| running > timeout)
    }

    async fn serve(&mut self) -> Result<(), Stopped> {
        self.coordinator.set_cluster_id(self.driver.cluster_id());
        let mut first_batch = Batch::new(self.clock.now());
        self.coordinator.sync_clock_offset(
            &mut first_batch,
            self.clock.view().offset(),
            self.clock.view().settles_at(),
        );
        self.coordinator.start_epoch(&mut first_batch);
        self.append_batch(first_batch)?;
        let interval = Duration::from_millis(self.replica().store.options().checkpoint_interval_ms.max(1));
        let mut checkpoints = tokio::time::interval(interval);
        checkpoints.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_step = Duration::ZERO;
        let mut timers_first = false;
        while !self.is_finished() && !self.is_deposed() {
            let wake = self.wait(&mut checkpoints, timers_first).await;
            // When steps are slow, the driver's tick is due before each of them, and would starve the timers.
            timers_first = matches!(wake, WakeReason::DriverEvent(_));
            if let WakeReason::BrokerEvent(_) | WakeReason::Call = wake {
                self.inbox.coalesce().await;
            }
            let is_pending_work = matches!(wake, WakeReason::PendingWork);
            let mut started = Instant::now();
            let mut batch = self.begin_step(wake)?;
            if self.is_deposed() {
                // The event that began this step has ended this node's leadership.
                break;
            }
            let is_long = last_step >= LONG_STEP || self.coordinator.has_long_work();
            // Calls that arrive during a pause must not get a time from before it, or their delays and leases
            // would end early. An entry's time is fixed by its first command.
            let pauses_first = (is_long || is_pending_work) && batch.is_empty();
            if pauses_first {
                let paused = Instant::now();
                if is_long {
                    self.send_committed();
                    let_others_run().await;
                } else {
                    // With work pending, `wait` returns at once, so other tasks would not get to run.
                    tokio::task::yield_now().await;
                }
                started += paused.elapsed();
                batch.set_time(self.clock.now());
                self.driver.set_leader_time(batch.now);
            }
            self.finish_step(batch)?;
            last_step = started.elapsed();
            gauges::record_step(last_step);
            if is_long && !pauses_first {
                // The batch already had a command, so the pause had to wait until after the step.
                let_others_run().await;
            }
        }
        Ok(())
    }

    /// Whether a requested shutdown is complete.
    fn is_finished(&self) -> bool {
        // A cluster node does not wait for its last entries to be committed and checkpointed. They stay in
        // its journal.
        let is_checkpointed = self.replica().is_checkpointed() || !self.driver.is_standalone();
        self.is_stopping && self.coordinator.is_idle() && is_checkpointed
    }

    /// Whether work is pending that no event or timer would wake the task for.
    fn has_pending_work(&self) -> bool {
        self.coordinator.has_work_for_calls() || !self.is_stopping && self.coordinator.has_background_work()
    }

    /// Whether no entry can be appended now, because too many bytes are in flight or Raft is not ready for one.
    fn is_backpressured(&self) -> bool {
        self.in_flight.is_full() || self.driver.next_log_id(self.replica()).is_none()
    }

    /// Waits for a reason to take a step. The driver has priority over the timers, unless `timers_first`.
    async fn wait(&mut self, checkpoints: &mut Interval, timers_first: bool) -> WakeReason {
        let can_append = !self.is_backpressured();
        let has_calls = can_append && self.coordinator.has_admissible_calls(&self.inbox.calls);
        let now = self.clock.now();
        let deadline = if self.is_stopping { None } else { self.coordinator.next_deadline() };
        let until_deadline = deadline.map_or(Duration::MAX, |at| at.since(now).into());
        let has_pending_work = can_append && self.has_pending_work();
        let inbox = &mut self.inbox;
        let driver = &mut self.driver;
        let mut timers = pin!(async {
            tokio::select! {
                biased;
                _ = checkpoints.tick() => WakeReason::Checkpoint,
                () = self.stats.wait_until_due() => WakeReason::Stats,
            }
        });
        if timers_first && let Some(wake) = timers.as_mut().now_or_never() {
            return wake;
        }
        tokio::select! {
            biased;
            event = driver.next() => WakeReason::DriverEvent(event),
            wake = timers => wake,
            event = inbox.events.recv(), if can_append => WakeReason::BrokerEvent(event),
            () = std::future::ready(()), if has_calls => WakeReason::Call,
            () = std::future::ready(()), if has_pending_work => WakeReason::PendingWork,
            () = inbox.calls.wait_for_arrival(), if can_append => WakeReason::Call,
            () = tokio::time::sleep(until_deadline), if can_append && deadline.is_some() => {
                WakeReason::Deadline
            }
        }
    }

    /// Begins a step: handles the wake-up and what the store and Raft have reported.
    fn begin_step(&mut self, wake: WakeReason) -> Result<Batch, Stopped> {
        let mut batch = Batch::new(self.clock.now());
        self.driver.set_leader_time(batch.now);
        match wake {
            WakeReason::DriverEvent(event) => self.on_driver_event(event)?,
            WakeReason::BrokerEvent(Some(event)) => {
                if self.coordinator.on_event(&mut batch, event)? {
                    self.is_stopping = true;
                }
            }
            WakeReason::Checkpoint if self.is_checkpoint_hung() => {
                let minutes = self.coordinator.state().settings().checkpoint_timeout.as_secs() / 60;
                let reason = format!(
                    "a checkpoint has been running for {minutes} minutes, so the disk is hung or far too slow; the \
                     next start replays the journal"
                );
                return Err(Stopped::Store(reason.into()));
            }
            WakeReason::Checkpoint => {
                self.coordinator.on_checkpoint_tick();
                snapshots::publish_metrics(
                    self.coordinator.state(),
                    self.coordinator.schedule_metrics(),
                    &self.queue_metrics,
                );
                // Start the checkpoint before applying anything: it must not include the entry being filled.
                self.coordinator.begin_checkpoint();
                if !self.is_backpressured() {
                    self.coordinator.prune(&mut batch);
                }
            }
            WakeReason::Stats => self.stats.extend_snapshot(batch.now, self.coordinator.state()),
            WakeReason::Call | WakeReason::Deadline | WakeReason::PendingWork => {}
            // Cannot happen while `self.event_sender` exists.
            WakeReason::BrokerEvent(None) => self.is_stopping = true,
        }
        while let Some(event) = self.driver.try_store_event() {
            self.on_store_event(Some(&event))?;
        }
        self.driver.advance(self.coordinator.replica_mut())?;
        self.in_flight.release(self.replica().stable_index());
        Ok(batch)
    }

    /// Fills and appends the step's entry, if possible.
    fn finish_step(&mut self, mut batch: Batch) -> Result<(), Stopped> {
        if !self.is_backpressured() {
            self.fill_batch(&mut batch)?;
        }
        if self.coordinator.is_draining() {
            self.stats.end_watches();
        }
        self.append_batch(batch)
    }

    /// Fills the entry in stages: timers, the inbox, chunked work, then dead letters and deliveries.
    fn fill_batch(&mut self, batch: &mut Batch) -> Result<(), Stopped> {
        let should_yield = || has_waiters(&self.inbox, &self.outbox, &self.driver);
        self.coordinator.sync_clock_offset(batch, self.clock.view().offset(), self.clock.view().settles_at());
        if !self.is_stopping {
            self.coordinator.fire_timers(batch, &should_yield)?;
        }
        // A server that is shutting down may be on its way back to the old binary.
        if let Some(version) = self.driver.due_version()
            && !self.is_stopping
            && !self.coordinator.is_draining()
        {
            self.coordinator.raise_version(batch, version);
        }
        if self.coordinator.update_totals() {
            gauges::set_totals(self.coordinator.state());
        }
        self.coordinator.follow_quota_reload();
        batch.begin_stage(Stage::Calls);
        self.coordinator.resume_held_acks(batch);
        // Read-only requests use none of the work budget, so limit the time as well.
        let inbox_deadline = Instant::now() + INBOX_TIME_MAX;
        while batch.bytes() < self.coordinator.state().settings().entry_bytes
            && batch.has_budget()
            && Instant::now() < inbox_deadline
        {
            // Take one of each kind per round, so that no kind starves the others.
            let event = self.inbox.events.try_recv();
            let request = self.inbox.calls.next_request();
            let publish = self.coordinator.next_publish(&self.inbox.calls, batch);
            if event.is_err() && request.is_none() && publish.is_none() {
                break;
            }
            if let Ok(event) = event
                && self.coordinator.on_event(batch, event)?
            {
                self.is_stopping = true;
            }
            if let Some(QueuedRequest { request, permit, reservation }) = request {
                batch.keep_reserved(reservation);
                self.coordinator.on_request(batch, permit, request);
            }
            if let Some((caller, mut publish)) = publish {
                batch.keep_reserved(publish.reservation.take());
                self.coordinator.on_publish(batch, &caller, publish);
            }
        }
        self.coordinator.resume_faulted_calls(batch)?;
        // Chunked work comes after the inbox, so that requests do not wait for it to finish.
        self.coordinator.run_chunked_work(batch, &|| has_waiters(&self.inbox, &self.outbox, &self.driver))?;
        // Dead-lettering and delivery could keep a shutdown from completing. The next start resumes them.
        if self.is_stopping {
            self.coordinator.trim(batch)?;
        } else {
            self.coordinator.deliver(batch)?;
        }
        Ok(())
    }

    /// Appends the batch's entry, if it has commands, and moves its responses to the outbox.
    fn append_batch(&mut self, batch: Batch) -> Result<(), Stopped> {
        debug_assert!(batch.is_chunked_work_within_limit(), "a step exceeded its work budget");
        debug_assert!(
            self.coordinator.state().accounts().is_consistent_with(self.coordinator.state().engine()),
            "the accounts do not add up to the engine's totals"
        );
        let has_entry = !batch.is_empty();
        let is_unhurried = batch.is_unhurried();
        let memory_bytes = batch.memory_bytes();
        let BatchParts { entry, mut after_commit, mut after_write, reads, reservations } = batch.into_parts();
        for read in reads {
            read.start(&self.replica().store, self.event_sender.clone());
        }
        if !self.driver.is_standalone() {
            // In a cluster, a local write guarantees nothing: a new leader may not have the entry.
            after_commit.append(&mut after_write);
        }
        if has_entry {
            let notify_on = if !after_write.is_empty() {
                // Only the confirms of BUFFERED queues are sent before the fsync.
                NotifyOn::Written
            } else if is_unhurried {
                NotifyOn::Unhurried
            } else {
                NotifyOn::Durable
            };
            let replica = self.coordinator.replica_mut();
            let next_id = self.driver.next_log_id(replica);
            let id = next_id
                .ok_or_else(|| Stopped::Store("cannot append a log entry: Raft is not ready".into()))?;
            #[cfg(test)]
            note_entry(id, entry.payload());
            self.driver.append(replica, id, entry, notify_on)?;
        } else if !is_unhurried && (!after_commit.is_empty() || !after_write.is_empty()) {
            // These responses wait for the earlier entries.
            self.coordinator.replica_mut().journal.hurry();
        }
        // A response that comes with no new entry may be stale if this node has been deposed, so confirm
        // leadership with ReadIndex. A new entry needs no such check, because a deposed leader cannot commit
        // it.
        let read_id = if has_entry || after_commit.is_empty() { 0 } else { self.driver.read_index() };
        if read_id > 0 {
            // Send the ReadIndex messages now rather than at the next tick.
            self.driver.advance(self.coordinator.replica_mut())?;
        }
        // This needs neither an early notification nor a confirmation of leadership, so it is added only now. It must
        // stay out of `after_commit`, where its lower barrier would let earlier, unconfirmed reads pass.
        if !reservations.is_empty() {
            after_write.push(Outgoing::Release(reservations));
        }
        let log_index = self.replica().last_id().index;
        self.outbox.add(CommitBarrier { log_index, read_id }, after_commit, after_write);
        self.in_flight.add(log_index, memory_bytes);
        self.in_flight.release(self.replica().stable_index());
        self.send_committed();
        self.coordinator.replica_mut().store.check_disk_if_due();
        // During a shutdown, a checkpoint saves the next start from replaying the journal.
        if self.replica().checkpoint_due() || self.is_stopping {
            self.coordinator.begin_checkpoint();
        }
        Ok(())
    }

    fn on_driver_event(&mut self, event: DriverEvent) -> Result<(), Stopped> {
        match event {
            DriverEvent::Store(event) => return self.on_store_event(event.as_ref()),
            DriverEvent::Message(message) => self.driver.on_message(message),
            DriverEvent::Work => {}
            DriverEvent::Tick => {
                self.driver.on_tick(self.coordinator.state().replica());
                self.coordinator
                    .set_peer_disk_space(self.driver.peer_disk_space(), self.driver.quorum_disk_free());
                if !self.outbox.is_empty() {
                    // The previous ReadIndex request may have been lost.
                    self.driver.read_index();
                }
            }
            DriverEvent::Command(command) => {
                let was_standalone = self.driver.is_standalone();
                self.driver.on_command(self.coordinator.replica_mut(), command);
                if was_standalone && !self.driver.is_standalone() {
                    self.driver.advance(self.coordinator.replica_mut())?;
                    self.term = self.driver.term_if_leader();
                    self.coordinator.set_cluster_id(self.driver.cluster_id());
                }
                if self.driver.is_stopping() {
                    self.is_stopping = true;
                }
            }
        }
        Ok(())
    }

    fn on_store_event(&mut self, event: Option<&StoreEvent>) -> Result<(), Stopped> {
        handle_store_event(self.coordinator.replica_mut(), &self.driver, event)?;
        if let Some(StoreEvent::Checkpointed { .. }) = event {
            self.coordinator.on_checkpoint_done();
        }
        let state = self.coordinator.state();
        self.disk_space_reporter.report(state.store(), state.peer_disk_space());
        self.send_committed();
        Ok(())
    }

    /// Sends the responses and deliveries whose entries are now committed or, for BUFFERED queues, written.
    fn send_committed(&mut self) {
        let replica = self.coordinator.state().replica();
        let Replica { journal, store, .. } = replica;
        let reached = CommitBarrier {
            log_index: self.driver.commit_index(replica),
            read_id: self.driver.confirmed_read_id(),
        };
        for outgoing in self.outbox.take_sendable(reached, journal.written_index()) {
            outgoing.send(|| store.reader());
        }
    }
}

/// Handles an event of the store, on a leader or a follower. `None` means that its threads have exited.
///
/// A node goes on while a damaged value is repaired. After other damage, a node with peers stops for a repair. One
/// that has the only copy keeps serving what it can, until its checkpoints or deliveries need the damaged data.
pub(super) fn handle_store_event(
    replica: &mut Replica,
    driver: &RaftDriver,
    event: Option<&StoreEvent>,
) -> Result<(), Stopped> {
    let Some(event) = event else {
        return Err(Stopped::Store("the journal's thread ended unexpectedly".into()));
    };
    if let StoreEvent::Failed { error } = event {
        return Err(Stopped::Store(error.as_str().into()));
    }
    if let StoreEvent::BadValue { error } = event {
        gauges::record_damage();
        tracing::error!("{error}; repairing it");
    } else if let StoreEvent::Damaged { error } = event {
        if driver.has_other_voters() || replica.store.has_failed() {
            return Err(Stopped::Damaged(error.as_str().into()));
        }
        gauges::record_damage();
        tracing::error!(
            "{error}. No other node has this data. The server keeps running, but stops when it needs the \
             data, and may not start again. Check the disk, and try `bbq backup` now; if that fails, move \
             the messages to another server, or go back to the last backup"
        );
    }
    gauges::record_store_event(event);
    Ok(replica.handle(event)?)
}

/// Lets responses reach their sockets, and new calls the inbox, before a step that may be long.
///
/// A busy broker always has a commit to wake it, so it never waits. The task that it woke last cannot move to
/// another thread, and while the other threads sleep, nobody polls the sockets. The first yield runs that
/// task and polls the sockets; the second runs the calls that have arrived. The step itself then runs beside the
/// thread that polls the sockets.
async fn let_others_run() {
    bbq_limits::threads::expect_long_step();
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}

/// Whether a caller is waiting for this step to end, either because it has a call in the inbox or because its
/// entry may have just been committed.
fn has_waiters(inbox: &Inbox<Request>, outbox: &Outbox, driver: &RaftDriver) -> bool {
    inbox.len() > 0 || !outbox.is_empty() && driver.has_store_events()
}

/// Recovers a standalone node's state, and returns its broker and the handle to it.
///
/// # Errors
/// If the journal is damaged.
pub fn start(opened: Opened, settings: BrokerSettings) -> Result<(Handle, Broker), RecoveryError> {
    start_with_clock(Box::new(wall_us), opened, settings)
}

/// Like [`start`], with a custom wall clock. The monotonic clock and the timers are always tokio's.
pub fn start_with_clock(
    wall: WallClock,
    opened: Opened,
    settings: BrokerSettings,
) -> Result<(Handle, Broker), RecoveryError> {
    let (replica, events) = recover(opened, &settings)?;
    let clock = Clock::starting_after(replica.engine.record(), wall);
    Ok(Broker::new(replica, RaftDriver::standalone(events, settings.upgrade.clone()), clock, settings))
}

/// Rebuilds the replica by replaying the journal over the last checkpoint.
pub(super) fn recover(
    opened: Opened,
    settings: &BrokerSettings,
) -> Result<(Replica, UnboundedReceiver<StoreEvent>), RecoveryError> {
    let Opened { journal, store, snapshot, replay, mut events } = opened;
    let (replica, replayed) =
        Replica::recover(journal, store, (snapshot, replay), &mut events, settings.state_hashes.as_deref())?;
    let Replica { engine, journal, store, .. } = &replica;
    if let Some(torn) = journal.torn_tail() {
        tracing::warn!(
            file = %torn.file.display(),
            offset = torn.offset,
            bytes = torn.bytes,
            last = torn.last_index,
            kept = %torn.saved_to.display(),
            "truncated an incomplete tail of the journal and saved a copy. After a crash or power loss, \
             the tail holds no confirmed data. Otherwise the disk is corrupt: a cluster node gets the \
             entries back from its peers, and a standalone server has lost them"
        );
    }
    if let Some(compacted) = store.compacted() {
        gauges::record_compaction(compacted);
    }
    tracing::info!(queues = engine.queue_count(), replayed, "state recovered");
    Ok((replica, events))
}

/// The maximum number of queues whose oldest message is read per metrics snapshot. The other queues keep
/// their cached time.
const AGE_READS_MAX: usize = 200;

/// Reads the publish time of each queue's oldest message from disk, for the age metric, until the broker
/// stops.
pub async fn refresh_oldest_message_times(broker: Handle) {
    let mut metrics = broker.queue_metrics();
    let mut round = 1;
    while metrics.changed().await {
        for (id, name, head) in metrics.unread_heads(AGE_READS_MAX) {
            match broker.oldest(name, Waiting::All).await {
                Ok(oldest) => {
                    metrics.set_head_time(id, head, oldest, round);
                }
                Err(BrokerError::NoQueue(_)) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot read a queue's oldest message for the age metric");
                    break;
                }
            }
        }
        round += 1;
    }
}
