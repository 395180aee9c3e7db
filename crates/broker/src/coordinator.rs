//! The broker's decision core. Given inputs and the time, it fills a [`Batch`] with commands and responses.
//!
//! It owns the [`State`] and one component per feature, lends them to each request, and routes each event
//! to its component.
//!
//! Invariant: nothing here or in the components waits, reads a clock or touches the disk. Reads are listed in
//! the batch, started by the task, and found finished in a later step.

use std::sync::Arc;

use bbq_raft::PeerDiskSpace;
use bbq_raft::replica::Replica;
use bbq_types::{ClockOffset, ClusterVersion, Command, FoundIds, Millis, Timestamp};

use super::batch::{Batch, Stage};
use super::cron::CronIndex;
use super::dispatch::Dispatcher;
use super::dispatch::heartbeat;
use super::dispatch::streams::{self, Streams};
use super::dispatch::unsent::UnsentShares;
use super::error::{BrokerError, Stopped};
use super::events::BrokerEvent;
use super::inbox::SharedInbox;
use super::jobs::budget::OutcomeBudget;
use super::maintenance::backup::Backups;
use super::maintenance::dates::DateSweep;
use super::maintenance::dead_letters::DeadLetters;
use super::maintenance::expiry::Expiry;
use super::maintenance::purge::Purges;
use super::maintenance::trim::Trimmer;
use super::paging::Pager;
use super::publish::Publisher;
use super::request::{Context, Request};
use super::settings::BrokerSettings;
use super::state::State;
use super::waiting::WaitingCalls;
use super::waiting::page_faults::{Call, ReadyCall};
use super::waits::Wake;
use super::{cron, leases};
use crate::limits::{CallerName, Permit};
use crate::publish::types::PublishCall;

/// The maximum number of expired producers that one entry prunes.
const PRUNE_MAX: u32 = 625;
/// The maximum number of calls that one step resumes after a page fault.
const RESUMED_CALLS_MAX: usize = 256;

pub(crate) struct Coordinator {
    state: State,
    publisher: Publisher,
    trimmer: Trimmer,
    streams: Streams,
    dispatcher: Dispatcher,
    pager: Pager,
    expiry: Expiry,
    dates: DateSweep,
    dead_letters: DeadLetters,
    purges: Purges,
    backups: Backups,
    cron: CronIndex,
    outcome_budget: OutcomeBudget,
    waiting: WaitingCalls,
}

impl Coordinator {
    pub(crate) fn new(replica: Replica, settings: BrokerSettings, unsent_shares: Arc<UnsentShares>) -> Self {
        Self {
            streams: Streams::new(unsent_shares),
            state: State::new(replica, settings),
            publisher: Publisher::default(),
            trimmer: Trimmer::default(),
            dispatcher: Dispatcher::default(),
            pager: Pager::default(),
            expiry: Expiry::default(),
            dates: DateSweep::default(),
            dead_letters: DeadLetters::default(),
            purges: Purges::default(),
            backups: Backups::default(),
            cron: CronIndex::default(),
            outcome_budget: OutcomeBudget::default(),
            waiting: WaitingCalls::default(),
        }
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn replica_mut(&mut self) -> &mut Replica {
        self.state.replica_mut()
    }

    pub(crate) fn set_peer_disk_space(&mut self, peer_disk_space: PeerDiskSpace, quorum_free: Option<u64>) {
        self.state.set_peer_disk_space(peer_disk_space, quorum_free);
    }

    /// Sets the cluster id that backups record.
    pub(crate) fn set_cluster_id(&mut self, cluster_id: u64) {
        self.backups.set_cluster_id(cluster_id);
    }

    /// Starts a new epoch, which ends the streams of earlier epochs. Must be called before any request is
    /// handled.
    pub(crate) fn start_epoch(&mut self, batch: &mut Batch) {
        if self.state.engine().record().version.is_none() {
            // A new installation has no earlier release to go back to, so it need not wait.
            let version = self.state.settings().upgrade.first_version();
            self.state.apply(batch, Command::RaiseVersion(version));
        }
        let grace = Millis(self.state.settings().session_grace_ms);
        if let skipped @ 1.. = self.state.settings().skipped_epochs {
            self.state.apply(batch, Command::SkipEpochs(skipped));
        }
        self.state.apply(batch, Command::StartEpoch { limit: 0, grace });
        self.streams.grant_grace_chunk(&mut self.state, batch);
        let queues: Vec<_> = self.state.engine().queues().map(|queue| queue.record().id).collect();
        for id in queues {
            self.state.wake_queue(id);
        }
        self.pager.start(&self.state);
        cron::start(&mut self.cron, &mut self.state);
    }

    /// Logs a cluster version that every member offers.
    pub(crate) fn raise_version(&mut self, batch: &mut Batch, version: ClusterVersion) {
        let from = self.state.engine().version().0;
        tracing::info!(
            from,
            to = version.0,
            "raising the cluster version; older releases can no longer run here"
        );
        self.state.apply(batch, Command::RaiseVersion(version));
    }

    /// Fails every consumer with `error`, and gives up the replica.
    pub(crate) fn shut_down(mut self, error: &BrokerError) -> Replica {
        self.state.consumers_mut().close_all(error);
        self.state.into_replica()
    }

    /// Appends a `SetClock` command if the wall clock's offset has changed. After a restart, the broker needs
    /// that offset to measure the downtime. Schedules and dates rest until `settles_at`.
    pub(crate) fn sync_clock_offset(
        &mut self,
        batch: &mut Batch,
        offset: ClockOffset,
        settles_at: Timestamp,
    ) {
        self.cron.rest_until(settles_at);
        let logged_offset = self.state.engine().record().clock_offset;
        if logged_offset != offset {
            let by_ms = offset.0.saturating_sub(logged_offset.0);
            tracing::info!(by_ms, "the wall clock was adjusted; leases and TTLs are not affected");
            self.state.apply(batch, Command::SetClock { offset });
            self.dates.on_clock_step(settles_at);
        }
    }

    /// When [`fire_timers`](Self::fire_timers) next has work to do.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let state = &self.state;
        let mut lease_deadlines = [None, None];
        if self.may_expire_leases() {
            lease_deadlines = [leases::next_deadline(state), self.streams.next_deadline(state)];
        }
        let deadlines = [
            self.pager.next_deadline(state),
            self.waiting.next_deadline(state),
            state.waits().next_deadline(),
            self.dates.next_deadline(state),
            cron::next_deadline(&self.cron, state),
        ];
        deadlines.into_iter().chain(lease_deadlines).flatten().min()
    }

    /// No lease expires before it has got its grace, or while a handover holds back its ack or renewal.
    fn may_expire_leases(&self) -> bool {
        !self.streams.is_granting_grace() && !self.dispatcher.is_suspended()
    }

    pub(crate) fn schedule_metrics(&self) -> cron::status::ScheduleMetrics {
        self.cron.metrics(&self.state)
    }

    /// Ends the leases, delays, grace periods and TTLs that are due. Stops early once `has_waiters` returns
    /// `true`, which means that a caller is waiting for this step of the event loop to end.
    pub(crate) fn fire_timers(
        &mut self,
        batch: &mut Batch,
        has_waiters: &dyn Fn() -> bool,
    ) -> Result<(), Stopped> {
        let may_expire_leases = self.may_expire_leases();
        let state = &mut self.state;
        if may_expire_leases {
            heartbeat::recall_waiting(state, batch);
            if self.streams.protect_undelivered(state, batch) {
                leases::fire_timers(state, batch, has_waiters);
            }
            self.streams.admit_waiters(state, batch.now);
            streams::release_old_sessions(state, batch);
        }
        state.waits_mut().fire_timers(batch.now);
        self.pager.page_in(state, batch, self.dispatcher.body_cache())?;
        self.expiry.run(state, batch)?;
        self.dates.run(state, batch)?;
        self.outcome_budget.run(state, batch);
        cron::fire_due(&mut self.cron, state, batch);
        for name in self.cron.take_awaiting_lookup() {
            self.run_when_ready(batch, &CallerName::default(), Call::Schedule(name));
        }
        Ok(())
    }

    /// Whether the inbox has a request, or a publish that may be admitted.
    pub(crate) fn has_admissible_calls(&self, inbox: &SharedInbox<Request>) -> bool {
        inbox.has_next(|caller| {
            self.publisher.admits(&self.state, caller) && self.waiting.admits_publish(caller)
        })
    }

    /// Takes the next publish that may go into `batch`.
    pub(crate) fn next_publish(
        &mut self,
        inbox: &SharedInbox<Request>,
        batch: &Batch,
    ) -> Option<(CallerName, PublishCall)> {
        self.waiting
            .next_publish(inbox, &self.state, batch, |caller| self.publisher.admits(&self.state, caller))
    }

    pub(crate) fn on_publish(&mut self, batch: &mut Batch, caller: &CallerName, call: PublishCall) {
        self.run_when_ready(batch, caller, Call::Publish(call));
    }

    /// Handles a request. Its response goes into this batch, or into a later one if the request has to wait.
    pub(crate) fn on_request(&mut self, batch: &mut Batch, permit: Permit<CallerName>, request: Request) {
        let Some((permit, request)) = self.waiting.admit_request(&self.state, batch.now, (permit, request))
        else {
            return;
        };
        let caller = permit.owner().clone();
        self.run_when_ready(batch, &caller, Call::Request(permit, request));
    }

    fn run_when_ready(&mut self, batch: &mut Batch, caller: &CallerName, call: Call) {
        if let Some(call) = self.waiting.load(&self.state, batch, caller, call) {
            self.run_call(batch, call);
        }
    }

    /// Runs the acks whose wait for a checkpoint is over, as far as the entry has room.
    pub(crate) fn resume_held_acks(&mut self, batch: &mut Batch) {
        while batch.bytes() < self.state.settings().entry_bytes
            && let Some((permit, request)) = self.waiting.next_held_ack(&self.state, batch.now)
        {
            let caller = permit.owner().clone();
            self.run_when_ready(batch, &caller, Call::Request(permit, request));
        }
    }

    /// Runs the calls whose messages have been paged in, and starts the next read for the others. It runs one
    /// call even if the entry is full, so that a busy inbox cannot starve them.
    pub(crate) fn resume_faulted_calls(&mut self, batch: &mut Batch) -> Result<(), Stopped> {
        for _ in 0..RESUMED_CALLS_MAX {
            let Some(call) = self.waiting.next_faulted_call(&mut self.state, batch, self.pager.pins_mut())?
            else {
                break;
            };
            self.run_call(batch, call);
            if !batch.has_budget() || batch.bytes() >= self.state.settings().entry_bytes {
                break;
            }
        }
        Ok(())
    }

    fn run_call(&mut self, batch: &mut Batch, (call, found): ReadyCall) {
        match call {
            Call::Request(permit, request) => self.run_request(batch, permit.owner(), request, &found),
            Call::Schedule(name) => _ = cron::resume(&mut self.cron, &mut self.state, batch, &name, &found),
            Call::Publish(call) => {
                let caller = call.permit.owner().clone();
                let call = PublishCall { found, ..call };
                if let Some(response) =
                    self.publisher.submit(&mut self.state, batch, &mut self.trimmer, &caller, call)
                {
                    self.waiting.hold_response(response);
                }
            }
        }
    }

    fn run_request(&mut self, batch: &mut Batch, caller: &CallerName, request: Request, found: &FoundIds) {
        let context = Context {
            state: &mut self.state,
            batch,
            caller,
            found,
            streams: &mut self.streams,
            dispatcher: &mut self.dispatcher,
            pager: &mut self.pager,
            dead_letters: &self.dead_letters,
            purges: &mut self.purges,
            backups: &mut self.backups,
            schedules: &mut self.cron,
        };
        if let Some(response) = request.run(context) {
            batch.send_after_commit(response);
        }
    }

    /// Handles an event. Returns whether it asks the broker to stop.
    pub(crate) fn on_event(&mut self, batch: &mut Batch, event: BrokerEvent) -> Result<bool, Stopped> {
        let state = &mut self.state;
        match event {
            BrokerEvent::Disconnected(lease_owner, disconnect) => {
                self.streams.on_disconnect(state, batch, lease_owner, disconnect);
            }
            BrokerEvent::Sent(lease_owner) => streams::on_sent(state, lease_owner),
            BrokerEvent::ReadFinished(result) => result?,
            BrokerEvent::Drain(done) => {
                state.watchers_mut().wake_all();
                self.streams.drain(state, batch, done);
            }
            BrokerEvent::Stop => return Ok(true),
        }
        Ok(false)
    }

    /// Runs one chunk of the pending purges and lease releases. Runs further chunks only if the entry was
    /// empty and no caller is waiting.
    pub(crate) fn run_chunked_work(
        &mut self,
        batch: &mut Batch,
        has_waiters: &dyn Fn() -> bool,
    ) -> Result<(), Stopped> {
        let was_empty = batch.is_empty();
        let mut is_first_chunk = true;
        while (is_first_chunk || was_empty && batch.has_budget() && !has_waiters()) && self.has_chunked_work()
        {
            is_first_chunk = false;
            let state = &mut self.state;
            if self.streams.release_next_chunk(state, batch) {
                continue;
            }
            if self.streams.is_granting_grace() {
                self.streams.grant_grace_chunk(state, batch);
            } else if self.purges.has_work() {
                self.purges.run_chunk(state, batch)?;
            } else {
                self.streams.notify_drained(batch);
            }
        }
        Ok(())
    }

    /// Whether chunked work can run now. It pauses while checkpoints lag, so that requests can still write.
    fn has_chunked_work(&self) -> bool {
        let Self { state, streams, purges, .. } = self;
        !state.store().is_checkpoint_lagging()
            && (!streams.is_idle() || purges.has_work() || streams.is_granting_grace())
    }

    /// Whether the next step is likely to take milliseconds.
    pub(crate) fn has_long_work(&self) -> bool {
        self.waiting.has_large_publish() || self.has_chunked_work()
    }

    /// The last stages of an entry: moves dead letters, trims overfull queues, leases ready messages, and
    /// pages out those that are left waiting.
    pub(crate) fn deliver(&mut self, batch: &mut Batch) -> Result<(), Stopped> {
        batch.begin_stage(Stage::DeadLetters);
        self.dead_letters.run(&mut self.state, batch, self.pager.pins_mut())?;
        self.trim(batch)?;
        batch.begin_stage(Stage::Deliveries);
        self.dispatcher.run(&mut self.state, batch, &mut self.pager)?;
        self.pager.page_out(&mut self.state, batch);
        if !self.pager.is_behind(&self.state) {
            self.publisher.on_pager_caught_up();
            self.state.waits_mut().wake(Wake::Pager);
        }
        Ok(())
    }

    /// Drops the excess of DROP_OLDEST queues, and responds to the publishes that caused it.
    pub(crate) fn trim(&mut self, batch: &mut Batch) -> Result<(), Stopped> {
        batch.begin_stage(Stage::DeadLetters);
        self.trimmer.run(&mut self.state, batch)?;
        self.waiting.release_responses(&mut self.state, batch, &mut self.trimmer);
        Ok(())
    }

    /// Whether work is left that a call waits for, and that must be done even during a shutdown.
    pub(crate) fn has_work_for_calls(&self) -> bool {
        self.has_chunked_work() || self.waiting.has_work() || self.trimmer.has_work(&self.state)
    }

    /// Whether any other work is left that no event or timer would wake the task for.
    pub(crate) fn has_background_work(&self) -> bool {
        let state = &self.state;
        state.statistics().is_refreshing_totals()
            || self.dispatcher.has_work(state)
            || self.pager.has_work(state)
            || self.dead_letters.has_work(state)
            || self.expiry.has_work(state)
    }

    /// Starts the periodic work that shares the checkpoint timer.
    pub(crate) fn on_checkpoint_tick(&mut self) {
        let (_, statistics) = self.state.engine_and_statistics();
        statistics.start_totals_refresh();
        let (engine, latencies) = self.state.engine_and_latencies();
        latencies.select(engine.queues_from("").map(|queue| queue.record().id));
        self.state.waits_mut().wake(Wake::Tick);
        self.state.watchers_mut().remove_closed();
        self.outcome_budget.request_check();
        self.dispatcher.on_checkpoint_tick(&self.state);
        self.pager.on_checkpoint_tick(&mut self.state);
    }

    /// Enforces the new quotas, if they were reloaded.
    pub(crate) fn follow_quota_reload(&mut self) {
        if self.state.follow_quota_reload() {
            self.state.waits_mut().wake(Wake::Catalog);
        }
    }

    /// Continues refreshing the totals across all queues. Returns whether new totals are available.
    pub(crate) fn update_totals(&mut self) -> bool {
        let (engine, statistics) = self.state.engine_and_statistics();
        statistics.refresh_totals(engine)
    }

    /// Removes the producers and ids whose retention has ended, and the holds and rates that no longer matter.
    pub(crate) fn prune(&mut self, batch: &mut Batch) {
        let mut expiries = self.state.store().id_usages().values().filter_map(|usage| usage.expires_at);
        // An idle server takes no checkpoint without an entry.
        if self.state.engine().needs_pruning(batch.now) || expiries.any(|at| at <= batch.now) {
            self.state.apply(batch, Command::Prune { limit: PRUNE_MAX });
        }
    }

    /// Asks the store to start a checkpoint in the background, if one is possible now.
    pub(crate) fn begin_checkpoint(&mut self) {
        if self.state.replica_mut().begin_checkpoint() {
            self.publisher.on_checkpoint_started();
        }
    }

    pub(crate) fn on_checkpoint_done(&mut self) {
        self.publisher.on_checkpoint_done();
        self.state.follow_id_usages();
        self.outcome_budget.request_check();
        self.state.waits_mut().wake(Wake::Checkpoint);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.streams.is_draining()
    }

    /// Whether no call, trim, release or purge is waiting for a later entry.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.trimmer.is_idle() && self.streams.is_idle() && self.purges.is_empty()
    }
}
