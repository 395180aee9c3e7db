//! The pager: keeps the delivery states of waiting messages on disk until they are needed. It is the only part
//! of the broker that knows pages.
//!
//! `page_out` bounds the memory of the *pageable* messages: the resident dead ones, and the ready and delayed
//! ones of unordered queues. `page_in` brings messages back shortly before they are due, or when consumers are
//! about to reach them, and merges small pages. All of this is local to the leader; only the commands are
//! replicated. Other features change paged messages through a [`Fetch`], and list them through a [`Search`].
//!
//! Invariants:
//! - Each step pages a bounded number of messages.
//! - Above the ceiling, only consumers can cause a page-in, and those who add pageable messages wait.
//! - A message that consumers are about to reach is not paged out, so paging always makes progress.

mod budget;
mod fetch;
mod page_in;
mod page_out;
mod pins;
mod read;
mod search;

use bbq_types::{Lane, QueueId, Timestamp};

use self::budget::ConsumedQueues;
pub(crate) use self::budget::{is_over_ceiling, pageable_bytes};
pub(crate) use self::fetch::{Among, Fetch, Fetched, Selection};
use self::page_in::Loader;
pub(crate) use self::page_in::{BodyCache, LOOKAHEAD};
use self::page_out::Evictor;
pub(crate) use self::pins::Pins;
pub(crate) use self::search::{Search, Wanted};
use crate::batch::Batch;
use crate::error::Stopped;
use crate::state::State;

/// Pages waiting messages out and in.
#[derive(Default)]
pub(crate) struct Pager {
    evictor: Evictor,
    loader: Loader,
    consumed: ConsumedQueues,
    pins: Pins,
}

impl Pager {
    /// Takes over the pages that exist when the broker starts.
    pub(crate) fn start(&mut self, state: &State) {
        for queue in state.engine().queues() {
            self.loader.add_pages(queue, queue.pages());
        }
    }

    pub(crate) fn pins_mut(&mut self) -> &mut Pins {
        &mut self.pins
    }

    /// Asks for the next messages of a lane that consumers have reached, unless enough of them are resident.
    pub(crate) fn supply(&mut self, queue: QueueId, lane: Lane) {
        self.loader.want(queue, lane);
    }

    /// When [`Self::page_in`] next has work.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        self.loader.next_deadline(state)
    }

    /// Pages in what has been read, and attends to the pages whose messages fall due.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn page_in(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        cache: &mut impl BodyCache,
    ) -> Result<(), Stopped> {
        self.loader.finish_reads(state, batch, cache)?;
        self.loader.finish_merge(state, batch, &self.pins)?;
        self.loader.visit_due_pages(state, batch, &self.consumed, cache);
        Ok(())
    }

    /// Pages out, and starts the reads for consumers and merges. Runs after the dispatcher, so that messages
    /// which can be delivered at once are never paged.
    pub(crate) fn page_out(&mut self, state: &mut State, batch: &mut Batch) {
        let first_new_page = state.engine().record().next_page;
        for id in self.evictor.run(state, batch, &mut self.consumed, &self.pins) {
            if let Some(queue) = state.engine().queue(id) {
                self.loader.add_pages(queue, queue.pages_from(first_new_page));
            }
        }
        self.loader.read_for_consumers(state, batch, &mut self.consumed);
        self.loader.read_for_merge(state, batch);
    }

    /// Whether [`Self::page_in`] or [`Self::page_out`] has work now.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        self.evictor.has_work(state) || self.loader.has_work(state)
    }

    /// Whether those who add pageable messages must wait. They never wait for a pager that has nothing to do.
    pub(crate) fn is_behind(&self, state: &State) -> bool {
        is_over_ceiling(state) && self.evictor.has_backlog(state)
    }

    pub(crate) fn on_checkpoint_tick(&mut self, state: &mut State) {
        self.consumed.on_tick();
        self.evictor.reconsider(state);
        self.loader.forget_removed_pages(state);
    }
}
