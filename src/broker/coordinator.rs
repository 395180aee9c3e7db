//! The leader decides. It is told what happened and when, and fills an entry with what follows from it. No decision waits or reads a clock.
//! It lists the reads that it needs in the batch. The broker starts them, and their results come back as notices.
//!
//! Each part owns its data, and gets what all share: the `State`. `docs/architecture.md` lists the parts.

use bbq_types::{ClockOffset, Command, Duration, Timestamp};

use super::admin::explain::explain;
use super::admin::topics::on_topic_request;
use super::admin::{bring_forward, create, delete, delete_messages, list, peek, relocate, update};
use super::batch::{Batch, Outgoing, PART, Stage};
use super::dispatch::streams::Streams;
use super::dispatch::{Dispatcher, has_to_dispatch, on_loaded};
use super::error::{BrokerError, Stopped};
use super::events::BrokerEvent;
use super::inbox::Request;
use super::leases::{end_due, next_deadline, settle};
use super::maintenance::dead_letters::{DeadLetters, note_all_dead};
use super::maintenance::expiry::Expiry;
use super::maintenance::{Backups, Purges};
use super::publish::Publisher;
use super::state::State;
use super::types::PublishCall;
use crate::limits::CallerName;

/// The most deduplication ids that one entry forgets for their age.
const FORGET_LIMIT: u32 = 10_000;

/// The parts of the leader, each with its own data.
pub(crate) struct Coordinator {
    pub(crate) publishing: Publisher,
    streams: Streams,
    granting: Dispatcher,
    expiry: Expiry,
    dead_letters: DeadLetters,
    purges: Purges,
    backups: Backups,
}

impl Coordinator {
    pub(crate) fn new(unsent_bytes_max: u64) -> Self {
        Self {
            publishing: Publisher::default(),
            streams: Streams::new(unsent_bytes_max),
            granting: Dispatcher::default(),
            expiry: Expiry::default(),
            dead_letters: DeadLetters::default(),
            purges: Purges::default(),
            backups: Backups::default(),
        }
    }

    /// Begins an epoch: streams of earlier ones are over.
    pub(crate) fn begin(&mut self, core: &mut State, batch: &mut Batch) {
        let grace = Duration(core.settings.session_grace_ms);
        core.act(batch, Command::StartEpoch { limit: PART, grace });
        for queue in core.replica.engine.queues() {
            let record = queue.record();
            core.census.note(record.id);
            core.quotas.delivery_state(&core.replica.engine, record.id, &record.name);
        }
        note_all_dead(core);
        let may_expire = core.replica.engine.queues().filter(|queue| queue.may_expire());
        core.to_dispatch.extend(may_expire.map(|queue| queue.record().id));
    }

    /// The next start tells by the clock's offset what of the time until then was downtime.
    pub(crate) fn keep_clock(&mut self, core: &mut State, batch: &mut Batch, offset: ClockOffset) {
        let known = core.replica.engine.record().clock_offset;
        if known != offset {
            let by_ms = offset.0.saturating_sub(known.0);
            tracing::info!(by_ms, "the wall clock was set; leases and times to live go on as they were");
            core.act(batch, Command::SetClock { offset });
        }
    }

    /// When something is to be done, if nothing else happens.
    pub(crate) fn next_due(&self, core: &State) -> Option<Timestamp> {
        let Self { expiry, streams, .. } = self;
        let due =
            [next_deadline(core), expiry.next_expiry(core), core.parcels.next(), streams.next_absent(core)];
        due.into_iter().flatten().min()
    }

    /// Does what has come to its time.
    pub(crate) fn do_what_is_due(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        is_awaited: &dyn Fn() -> bool,
    ) {
        // An attempt that never left the server does not count, so it must not end by its deadline.
        if self.streams.take_back_unsent(core, batch) {
            end_due(core, batch, is_awaited);
        }
        self.streams.give_up_absent(core, batch);
        self.expiry.expire_due(core, batch);
    }

    /// Forgets deduplication ids for their age.
    pub(crate) fn forget(&mut self, core: &mut State, batch: &mut Batch) {
        if core.replica.engine.needs_pruning(batch.now) {
            core.act(batch, Command::Prune { limit: FORGET_LIMIT });
        }
    }

    /// Carries out what adds messages, or lets it wait.
    pub(crate) fn on_publish(&mut self, core: &mut State, batch: &mut Batch, call: PublishCall) {
        self.publishing.arrive(core, batch, call);
    }

    /// Answers what is asked.
    pub(crate) fn on_request(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        caller: &CallerName,
        request: Request,
    ) {
        let answer = match request {
            // The caller has left, and its notice of that may have come first.
            Request::Subscribe { reply, .. } if reply.is_closed() => return,
            Request::Receive { reply, .. } if reply.is_closed() => return,
            Request::Subscribe { queue, lease_owner, terms, reply } => {
                Outgoing::answer(reply, self.streams.open(core, batch, &queue, caller, lease_owner, terms))
            }
            Request::Receive { queue, lease_owner, terms, reply } => {
                match self.streams.wait(core, &queue, caller, lease_owner, terms, reply) {
                    Some(refusal) => refusal,
                    None => return,
                }
            }
            Request::Topic(request) => on_topic_request(core, batch, caller, request),
            Request::LastCall(lease_owner) => return self.granting.last_call(core, lease_owner),
            Request::Settle { queue, receipts, what, reply } => {
                Outgoing::answer(reply, settle(core, batch, &queue, &receipts, what))
            }
            Request::Create { queue, settings, run, reply } => {
                Outgoing::answer(reply, create(core, batch, caller, queue, settings, run))
            }
            Request::Update { queue, patch, run, reply } => {
                Outgoing::answer(reply, update(core, batch, queue, &patch, run))
            }
            Request::Relocate { queue, messages, reply } => {
                Outgoing::answer(reply, relocate(core, batch, &queue, messages))
            }
            Request::Delete { queue, reply } => Outgoing::answer(reply, delete(core, batch, queue)),
            Request::DeleteMessages { queue, candidates, reply } => {
                Outgoing::answer(reply, delete_messages(core, batch, &queue, candidates))
            }
            Request::BringForward { queue, sequences, reply } => {
                Outgoing::answer(reply, bring_forward(core, batch, &queue, sequences))
            }
            Request::Explain { queue, message, reply } => {
                Outgoing::answer(reply, explain(core, &queue, message))
            }
            Request::Purge { queue, reply } => return self.purges.purge(core, batch, queue, reply),
            Request::Show { queue, reply } => {
                let view = core.named(&queue).map(|queue| core.view(queue));
                Outgoing::answer(reply, view)
            }
            Request::List { window, prefix, reply } => {
                Outgoing::answer(reply, Ok(list(core, &window, &prefix)))
            }
            Request::Leases { queue, window, reply } => {
                let page = core.named(&queue).map(|queue| peek::leases(queue, &window));
                Outgoing::answer(reply, page)
            }
            Request::Backup(reply) if self.is_draining() => {
                Outgoing::answer(reply, Err(BrokerError::Draining))
            }
            Request::Backup(reply) => {
                let made_at = core.replica.engine.record().clock_offset.wall(batch.now);
                let bytes = core.census.total().bytes;
                Outgoing::answer(reply, self.backups.order(&mut core.replica.store, made_at, bytes))
            }
            Request::Watch(reply) if self.is_draining() => {
                Outgoing::answer(reply, Err(BrokerError::Draining))
            }
            Request::Watch(reply) => Outgoing::answer(reply, Ok(batch.now)),
            Request::Oldest { queue, reply } => match core.named(&queue) {
                Ok(queue) => Outgoing::Peek(peek::oldest(&core.replica.store, queue, reply)),
                Err(error) => Outgoing::answer(reply, Err(error)),
            },
            Request::Peek { queue, window, state, bytes, reply } => match core.named(&queue) {
                Ok(queue) => {
                    Outgoing::Peek(peek::peek(&core.replica.store, queue, &window, state, bytes, reply))
                }
                Err(error) => Outgoing::answer(reply, Err(error)),
            },
            Request::Find { queue, sequences, bytes, reply } => match core.named(&queue) {
                Ok(queue) => Outgoing::Peek(peek::find(&core.replica.store, queue, &sequences, bytes, reply)),
                Err(error) => Outgoing::answer(reply, Err(error)),
            },
        };
        batch.outgoing.push(answer);
    }

    /// Takes in what consumers and readers tell. Whether the broker is to finish.
    pub(crate) fn on_notice(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        notice: BrokerEvent,
    ) -> Result<bool, Stopped> {
        match notice {
            BrokerEvent::Left(lease_owner) => self.streams.left(core, batch, lease_owner),
            BrokerEvent::Ended(lease_owner) => self.streams.ended(core, batch, lease_owner),
            BrokerEvent::Taken(lease_owner) => core.is_taken(lease_owner),
            BrokerEvent::ReadResult(loaded) => on_loaded(core, loaded)?,
            BrokerEvent::FrontRead(loaded) => self.expiry.on_front_read(core, batch, &loaded)?,
            BrokerEvent::DeadRead(loaded) => self.dead_letters.on_dead_read(core, batch, loaded)?,
            BrokerEvent::Sized(sizes) => self.publishing.sized(core, batch, sizes)?,
            BrokerEvent::Trimmed(queue) => self.publishing.try_waiting(core, batch, queue),
            BrokerEvent::Drain(done) => self.streams.drain(core, batch, done),
            BrokerEvent::Stop => return Ok(true),
        }
        Ok(false)
    }

    /// Does the next part of what takes long, and more while nobody waits if the entry has nothing else.
    pub(crate) fn go_on(&mut self, core: &mut State, batch: &mut Batch, is_awaited: &dyn Fn() -> bool) {
        let alone = batch.is_empty();
        let mut first = true;
        while (first || alone && batch.has_room() && !is_awaited()) && self.has_long_work(core) {
            first = false;
            if self.streams.go_on(core, batch) || self.purges.go_on(core, batch) {
                continue;
            }
            if core.replica.engine.has_old_streams() {
                core.act(batch, Command::ReleaseOldStreams { limit: PART, sessions: false });
            } else {
                self.streams.all_left(batch);
            }
        }
    }

    /// Whether there is long work that can go on now. Once the store has much to write it waits: the room that is left is for others.
    pub(crate) fn has_long_work(&self, core: &State) -> bool {
        let Self { streams, purges, .. } = self;
        !core.replica.store.is_checkpoint_lagging()
            && (!streams.is_idle() || !purges.is_empty() || core.replica.engine.has_old_streams())
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.streams.is_draining()
    }

    /// Whether nobody waits for work that takes several entries.
    pub(crate) fn is_idle(&self) -> bool {
        self.publishing.waiting() == 0 && self.streams.is_idle() && self.purges.is_empty()
    }

    /// Moves dead letters, then hands out what can be handed out.
    pub(crate) fn deliver(&mut self, core: &mut State, batch: &mut Batch) {
        batch.begin(Stage::DeadLetters);
        self.dead_letters.move_dead_letters(core, batch);
        batch.begin(Stage::Deliveries);
        self.granting.dispatch(core, &mut self.expiry, batch);
    }

    /// Whether there is more to deliver than one entry had room for.
    pub(crate) fn has_to_deliver(&self, core: &State) -> bool {
        has_to_dispatch(core) || !core.dead.is_empty() && core.has_disk().is_ok()
    }
}
