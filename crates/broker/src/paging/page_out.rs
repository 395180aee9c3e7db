//! Paging out: chooses the messages whose delivery states leave memory.
//!
//! While pageable messages take more than the threshold, the queue that has gained most of them is *swept*:
//! all its messages that are not needed soon are sorted and paged out, over several steps. Sweeping whole
//! queues makes pages full, and the due times within a page close together.
//!
//! Invariant: a queue that was swept is not swept again until it changes or a checkpoint tick passes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_engine::Queue;
use bbq_types::{
    DeliveryState, Lane, LaneKind, Millis, PAGE_ENTRIES_MAX, PageKind, QueueId, Sequence, Timestamp,
};

use super::budget::{ConsumedQueues, Limits, pageable_bytes};
use super::pins::Pins;
use crate::batch::Batch;
use crate::state::State;
use crate::waits::Work;

/// Messages that are due within this time, or whose lease lapsed this recently, are paged out last.
const HORIZON: Millis = Millis::seconds(3);
/// The most messages in one sweep. Choosing that many takes about 3 ms.
const SWEEP_MESSAGES_MAX: usize = 64 * PAGE_ENTRIES_MAX;
/// The most messages that one step pages out. It is more than the calls of a step usually add.
const STEP_MESSAGES_MAX: usize = 8 * PAGE_ENTRIES_MAX;
/// The cost of sweeping a queue, in messages.
const SWEEP_COST: usize = 16;
/// The most queues whose growth one step looks at.
const STEP_QUEUES_MAX: usize = 4096;

/// The fewest ready messages of a key lane that get a page while memory is not short.
const KEY_PAGE_MIN: usize = 16;

/// A sweep in progress.
struct PageOutSweep {
    queue: QueueId,
    /// The messages that remain to be paged out, in the order of their pages.
    sequences: VecDeque<Sequence>,
    /// Whether the queue has more messages to page out than one sweep takes.
    is_partial: bool,
}

/// Which messages a sweep takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Not those that are due soon, or whose consumer may still take its lease back.
    Distant,
    All,
}

#[derive(Default)]
pub(super) struct Evictor {
    sweep: Option<PageOutSweep>,
    /// The queues that have gained pageable messages since their last sweep, by the bytes gained.
    candidates: BTreeSet<(u64, QueueId)>,
    /// The key of each queue in `candidates`.
    gains: BTreeMap<QueueId, u64>,
    /// The bytes that each queue's last sweep has left resident.
    remainders: BTreeMap<QueueId, u64>,
    /// The bytes that were resident when the candidates last ran out. Sweeps resume only well above that,
    /// because they would otherwise write a tiny page in every step.
    floor: u64,
}

impl Evictor {
    /// Ranks a queue whose pageable messages take `bytes`.
    fn update_candidate(&mut self, id: QueueId, bytes: u64) {
        if let Some(gain) = self.gains.remove(&id) {
            self.candidates.remove(&(gain, id));
        }
        if bytes > 0 {
            let gain = self.gain(id, bytes);
            self.gains.insert(id, gain);
            self.candidates.insert((gain, id));
        }
    }

    fn gain(&self, id: QueueId, bytes: u64) -> u64 {
        bytes.saturating_sub(self.remainders.get(&id).copied().unwrap_or(0))
    }

    /// Makes the swept queues candidates again. Their consumers may have left since.
    pub(super) fn reconsider(&mut self, state: &mut State) {
        self.floor = 0;
        for id in std::mem::take(&mut self.remainders).into_keys() {
            state.waits_mut().make_runnable(Work::PageOut, id);
        }
    }

    fn is_over_threshold(&self, state: &State) -> bool {
        let bytes = pageable_bytes(state);
        let Limits { threshold, ceiling, .. } = Limits::of(state);
        bytes > threshold && bytes >= ceiling.min(self.floor.saturating_add(threshold / 2))
    }

    /// Whether a step can do anything now.
    pub(super) fn has_work(&self, state: &State) -> bool {
        self.has_backlog(state) && state.store().may_page_out()
    }

    /// Whether there are messages to page out, now or after a checkpoint.
    pub(super) fn has_backlog(&self, state: &State) -> bool {
        let has_candidates = !self.candidates.is_empty() || state.waits().runnable_count(Work::PageOut) > 0;
        self.sweep.is_some() || has_candidates && self.is_over_threshold(state)
    }

    /// Runs one step, and returns the queues that may have new pages.
    pub(super) fn run(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        consumed: &mut ConsumedQueues,
        pins: &Pins,
    ) -> BTreeSet<QueueId> {
        for _ in 0..STEP_QUEUES_MAX {
            let Some(id) = state.waits_mut().next_runnable(Work::PageOut) else { break };
            self.update_candidate(id, bytes_in(state, id));
        }
        self.floor = self.floor.min(pageable_bytes(state));
        let mut paged = BTreeSet::new();
        let mut work = 0;
        while work < STEP_MESSAGES_MAX && self.has_work(state) {
            work += SWEEP_COST;
            let Some(mut sweep) = self.sweep.take().or_else(|| self.start_sweep(state, batch.now, consumed))
            else {
                continue;
            };
            let queue = sweep.queue;
            let count = sweep.sequences.len().min(state.settings().page_out_messages_max);
            if count > 0 {
                let sequences = sweep.sequences.drain(..count).collect();
                pins.page_out(state, batch, queue, sequences);
                paged.insert(queue);
                work += count;
                // The sweep knows what it has done, and nothing else has changed the queue in this step.
                state.waits_mut().finish(Work::PageOut, queue);
            }
            if !sweep.sequences.is_empty() {
                self.sweep = Some(sweep);
            } else {
                self.finish_sweep(state, &sweep);
            }
        }
        paged
    }

    /// Plans a sweep of the first candidate. `None` if its rank was out of date.
    fn start_sweep(
        &mut self,
        state: &State,
        now: Timestamp,
        consumed: &mut ConsumedQueues,
    ) -> Option<PageOutSweep> {
        let &(gain, id) = self.candidates.last()?;
        let bytes = bytes_in(state, id);
        if bytes == 0 || self.gain(id, bytes) < gain / 2 {
            self.update_candidate(id, bytes);
            return None;
        }
        self.update_candidate(id, 0);
        let queue = state.engine().queue(id)?;
        if state.consumer_count(id) > 0 && queue.depth().ready > 0 {
            consumed.insert(id);
        }
        let is_consumed = consumed.contains(state, queue);
        let keep = |lane| if is_consumed { 2 * consumed.slice(state, queue, lane) } else { 0 };
        let mut messages = choose(queue, now, keep, Scope::Distant);
        let freed = messages.iter().map(|(_, state)| queue.footprint_of(state).pageable).sum::<u64>();
        if pageable_bytes(state) > Limits::of(state).ceiling
            && freed < bytes / 2
            && messages.len() < SWEEP_MESSAGES_MAX
        {
            messages = choose(queue, now, keep, Scope::All);
        }
        // The sort is stable, so each kind of page stays in the order of delivery.
        messages.sort_by_key(|(_, state)| PageKind::of(state));
        let is_partial = messages.len() == SWEEP_MESSAGES_MAX;
        Some(PageOutSweep {
            queue: id,
            sequences: messages.iter().map(|&(sequence, _)| sequence).collect(),
            is_partial,
        })
    }

    fn finish_sweep(&mut self, state: &State, sweep: &PageOutSweep) {
        let id = sweep.queue;
        let bytes = bytes_in(state, sweep.queue);
        if sweep.is_partial || self.gains.contains_key(&id) || bytes == 0 {
            // The resident messages include more than those that the sweep has spared.
            self.remainders.remove(&id);
            self.update_candidate(id, bytes);
        } else {
            self.remainders.insert(id, bytes);
        }
        if self.candidates.is_empty() {
            self.floor = pageable_bytes(state);
        }
    }
}

/// The memory of a queue's pageable messages.
fn bytes_in(state: &State, id: QueueId) -> u64 {
    state.engine().queue(id).map_or(0, |queue| queue.footprint().pageable)
}

/// The messages to page out. The first `keep(lane)` ready messages of each lane stay for the consumers.
fn choose(
    queue: &Queue,
    now: Timestamp,
    keep: impl Fn(Lane) -> usize,
    scope: Scope,
) -> Vec<(Sequence, &DeliveryState)> {
    let ready = queue.lanes().flat_map(|lane| {
        let keep = keep(lane);
        let keep = match lane.kind {
            LaneKind::Dead => 0,
            // A page holds only one lane, so a short one stays unless memory is short.
            LaneKind::Key(_)
                if scope == Scope::Distant && queue.resident_in(lane).nth(keep + KEY_PAGE_MIN).is_none() =>
            {
                usize::MAX
            }
            _ => keep,
        };
        queue.resident_in(lane).skip(keep).map(|position| position.sequence)
    });
    let first_due = if scope == Scope::All { Timestamp(0) } else { now.after(HORIZON) };
    let delayed = queue.delayed_from(first_due).map(|(_, sequence)| sequence);
    let has_just_lapsed = |state: &DeliveryState| {
        let lapsed = state.history.as_ref().and_then(|history| history.lapsed.as_ref());
        lapsed.is_some_and(|lapsed| now < lapsed.lease.deadline.after(HORIZON))
    };
    ready
        .chain(delayed)
        .filter_map(|sequence| Some((sequence, queue.delivery_state(sequence)?)))
        .filter(|(_, state)| queue.is_pageable(state) && (scope == Scope::All || !has_just_lapsed(state)))
        .take(SWEEP_MESSAGES_MAX)
        .collect()
}
