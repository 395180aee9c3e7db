//! Publishing: what comes in, what is in already, and what must go to make room.

use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    Change, Content, Dropped, Duration, EXPIRED, Excess, Full, Lane, Limits, Measure, Published, QueueId,
    QueueRecord, Sequence, Timestamp, Track, TrackState,
};

use super::duplicate::Sifted;
use super::{Effects, Engine, Outcome, Queue};

/// Messages that leave a queue before new ones come in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removals {
    pub messages: u64,
    pub bytes: u64,
    pub sequences: BTreeSet<Sequence>,
}

/// Ids that a publish forgets besides as many as it may bring: memory goes down even where nothing else asks for it.
const FORGET: usize = 16;

impl Queue {
    /// Whether any message may have to go by itself: its time comes to an end, or it was deleted. False costs nothing; true may be wrong of what is leased.
    #[must_use]
    pub fn may_expire(&self) -> bool {
        let QueueRecord { settings, lanes, expiring_before, .. } = self.record();
        let before = |sequence: Sequence| sequence < *expiring_before;
        settings.time_to_live > Duration::default()
            || self.deleted_count() > 0
            || (*expiring_before > Sequence(0)
                && (lanes.first().is_some_and(before)
                    || self.tracked().next().is_some_and(|(&first, _)| before(first))))
    }

    /// By how much so many messages and bytes more would be over the queue's limits, once others have gone.
    #[must_use]
    pub fn excess(&self, gone: &Removals, messages: u64, bytes: u64) -> Excess {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return Excess::default();
        }
        let (held, held_bytes) = self.held_after(gone);
        limits.excess(held + messages, held_bytes + bytes)
    }

    /// Messages and bytes that are there once others have gone.
    fn held_after(&self, gone: &Removals) -> (u64, u64) {
        let depth = self.depth();
        (depth.messages().saturating_sub(gone.messages), depth.bytes.saturating_sub(gone.bytes))
    }

    /// Why so many messages and bytes more don't fit once others have gone, if they don't.
    #[must_use]
    pub fn full(&self, gone: &Removals, messages: u64, bytes: u64) -> Option<Full> {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return None;
        }
        let (held, held_bytes) = self.held_after(gone);
        let Excess { messages: many, bytes: much } = self.excess(gone, messages, bytes);
        let Limits { overflow, .. } = limits;
        if many > 0 {
            let (measure, limit) = (Measure::Messages, limits.messages);
            Some(Full { measure, held, more: messages, limit, overflow })
        } else if much > 0 {
            let (measure, limit) = (Measure::Bytes, limits.bytes);
            Some(Full { measure, held: held_bytes, more: bytes, limit, overflow })
        } else {
            None
        }
    }
}

impl Engine {
    /// Stores messages in a queue that has room for them, and leaves out duplicates.
    pub(super) fn store(
        &mut self,
        id: QueueId,
        mut messages: Vec<Content>,
        effects: &mut Effects,
    ) -> Option<Published> {
        let now = self.record.now;
        let queue = self.queues.get_mut(&id)?;
        let Sifted { duplicates, new, lanes, delays, expiring, .. } = queue.sift(&messages, now);
        if !duplicates.is_empty() {
            let mut place = 0;
            messages.retain(|_| {
                place += 1;
                duplicates.binary_search_by_key(&(place - 1), |&(place, _)| place).is_err()
            });
        }
        if queue.deduplication_ids() + new.len() > 0 {
            let forgotten = queue.forget(now, new.len() + FORGET);
            self.remembered -= forgotten;
            effects.forgetful.extend((forgotten > 0).then_some(id));
        }
        let first = queue.publish(&messages, &lanes);
        if let Some(place) = expiring {
            queue.expiring(first.plus(u64::from(place)));
        }
        self.dirty.insert(id);
        self.remembered += new.len();
        for (sequence, deduplication) in new {
            queue.remembered.insert(sequence, now, deduplication);
            effects.changes.push(Change::Remembered { queue: id, sequence, id: deduplication, at: now });
        }
        self.note_ids(id);
        let waiting = waiting(&messages, &lanes, &delays, now);
        if !messages.is_empty() {
            effects.changes.push(Change::Stored { queue: id, first, published_at: now, messages, lanes });
        }
        self.postponed += waiting.len();
        for (place, track) in waiting {
            self.put(id, first.plus(u64::from(place)), track, effects);
        }
        Some(Published { first, duplicates })
    }

    /// Takes messages that are ready. Those that are not are left alone.
    pub(super) fn drop_messages(&mut self, id: QueueId, picks: &[Dropped], effects: &mut Effects) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut messages = 0;
        for &pick in picks {
            if let Some(Track { lane, .. }) = self.take_ready(id, pick, effects) {
                effects.changes.push(Change::Settled { queue: id, lane, sequence: pick.sequence });
                messages += 1;
            }
        }
        self.dirty.insert(id);
        Outcome::Dropped { messages }
    }

    /// Takes messages that are ready and whose time is over, to be moved if there is a place for the dead. Those that are not
    /// ready are left alone; the time is the broker's to know.
    pub(super) fn expire(&mut self, id: QueueId, picks: &[Dropped], effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let reason = queue.settings().dead_letter_queue.is_some().then(|| Arc::from(EXPIRED));
        let mut messages = 0;
        for &pick in picks {
            let sequence = pick.sequence;
            let Some(track) = self.take_ready(id, pick, effects) else { continue };
            messages += 1;
            match &reason {
                Some(reason) => {
                    self.postponed += usize::from(track.lane.is_delayed());
                    let state = TrackState::Dead { reason: Arc::clone(reason) };
                    self.put(id, sequence, Track { state, ..track }, effects);
                }
                None => effects.changes.push(Change::Settled { queue: id, lane: track.lane, sequence }),
            }
        }
        self.dirty.insert(id);
        Outcome::Expired { messages }
    }

    /// Takes a message out of its queue if it is ready. One that was deleted is gone then.
    fn take_ready(&mut self, id: QueueId, pick: Dropped, effects: &mut Effects) -> Option<Track> {
        let Dropped { sequence, size, priority } = pick;
        if self.pass_deleted(id, pick, effects) {
            return None;
        }
        if self.advance(id, pick, effects) {
            return Some(Track::unleased(size, Lane::of(priority), TrackState::Ready));
        }
        let queue = self.queues.get_mut(&id)?;
        if let Some((_, size)) = queue.unblock(sequence) {
            self.blocked -= 1;
            return Some(Track::unleased(size, Lane::default(), TrackState::Ready));
        }
        queue.track(sequence).filter(|track| track.is_ready())?;
        let track = queue.remove(sequence)?;
        self.tracked -= 1;
        self.postponed -= usize::from(track.lane.is_delayed());
        Some(track)
    }
}

/// The delivery state of those that wait, by their places.
fn waiting(
    messages: &[Content],
    lanes: &[(u32, Lane)],
    delays: &[(u32, Duration)],
    now: Timestamp,
) -> Vec<(u32, Track)> {
    let mut lanes = lanes.iter().filter(|(_, lane)| lane.is_delayed());
    let track = |&(place, delay): &(u32, Duration)| {
        let size = usize::try_from(place).ok().and_then(|place| messages.get(place))?.size();
        let (_, lane) = *lanes.next().filter(|&&(at, _)| at == place)?;
        Some((place, Track::unleased(size, lane, TrackState::Delayed { until: now.after(delay) })))
    };
    delays.iter().filter_map(track).collect()
}
