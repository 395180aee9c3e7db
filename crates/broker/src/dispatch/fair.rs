//! The part of a dispatch pass that concerns fairness keys.
//!
//! The backlogs of the keys take turns, one message each. Most keyed messages join a backlog when they are
//! published. The others, such as retries, delayed and redriven messages, join it when a pass reaches them.
//! A pass therefore *looks ahead* in a queue with keys: it goes on after the consumers' credit is used up, so
//! that it finds the keys behind a long run of one key. It stops at a message without a key, which has no
//! backlog to join.

use std::collections::{HashMap, HashSet, VecDeque};

use bbq_engine::{BACKLOG_BYTES, BLOCKED_BYTES, Backlog, Queue, ReadyClass};
use bbq_types::{FairnessKey, Lane, MessageRef, Priority, Sequence, StoredMessage};

use super::RemainingCapacity;
use super::consumers::QueueConsumers;
use super::selector::ConsumerSelector;
use super::{MessageSource, PASS_MESSAGES_MAX, PassInput, PassPlan, WalkControl, find_in_memory};
use crate::maintenance::expiry::is_expired;

/// The most backlogs that a pass goes past because their next message is on disk. Reads and the pager serve
/// at least as many, in the same order.
const STALLED_BACKLOGS_MAX: usize = 256;

impl RemainingCapacity {
    /// How many more backlogs the queue may get. They share the memory of blocked messages.
    pub(crate) fn backlogs(self) -> u64 {
        self.blocked_messages / (BACKLOG_BYTES / BLOCKED_BYTES)
    }
}

/// A pass's decision about a message that is in no backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    Lease,
    Backlog,
    /// Its key is at the limit, and there is no memory for its backlog.
    Wait,
}

/// The leases and backlogs that one pass has planned so far, by key.
pub(super) struct KeyPass<'a> {
    queue: &'a Queue,
    leased: HashMap<FairnessKey, u32>,
    created: HashSet<(Priority, FairnessKey)>,
    messages_left: u64,
    backlogs_left: u64,
}

impl<'a> KeyPass<'a> {
    pub(super) fn new(queue: &'a Queue, capacity: RemainingCapacity) -> Self {
        let messages_left = capacity.backlog_messages;
        let backlogs_left = capacity.backlogs();
        Self { queue, leased: HashMap::new(), created: HashSet::new(), messages_left, backlogs_left }
    }

    pub(super) fn key_of(&self, message: &StoredMessage) -> Option<FairnessKey> {
        message.content.fairness_key().filter(|_| !self.queue.is_ordered())
    }

    /// Whether messages queue behind their key's backlog although they could be leased.
    fn keeps_order(&self) -> bool {
        self.messages_left > 0
    }

    /// The pager keeps nothing resident for a paused queue. What a pass had it page in would be paged out
    /// again at once, and so on without end.
    pub(super) fn looks_ahead(&self) -> bool {
        let has_keys = self.queue.has_fairness_keys() || !self.leased.is_empty();
        has_keys && self.keeps_order() && !self.queue.settings().paused
    }

    pub(super) fn has_credit(&self, key: FairnessKey) -> bool {
        self.queue.key_credit(key) > self.leased.get(&key).copied().unwrap_or(0)
    }

    pub(super) fn on_leased(&mut self, key: FairnessKey) {
        *self.leased.entry(key).or_default() += u32::from(!self.queue.at_most_once());
    }

    /// Decides about a message of `key`, and reserves its room in the backlog. `may_lease` says whether a
    /// consumer has credit.
    pub(super) fn place(
        &mut self,
        priority: Priority,
        key: FairnessKey,
        may_lease: impl FnOnce() -> bool,
    ) -> Placement {
        let has_backlog = self.queue.has_backlog(priority, key) || self.created.contains(&(priority, key));
        if self.has_credit(key) && !(has_backlog && self.keeps_order()) && may_lease() {
            return Placement::Lease;
        }
        if self.messages_left == 0 || !has_backlog && self.backlogs_left == 0 {
            return Placement::Wait;
        }
        self.messages_left -= 1;
        if !has_backlog {
            self.backlogs_left -= 1;
            self.created.insert((priority, key));
        }
        Placement::Backlog
    }

    /// Assigns messages from the backlogs of `priority`, one per key and round.
    pub(super) fn assign_backlogs(
        &mut self,
        input: &PassInput<'_, impl MessageSource>,
        priority: Priority,
        QueueConsumers { ring, read_ahead, .. }: &mut QueueConsumers,
        selector: &mut ConsumerSelector,
        pass: &mut PassPlan,
    ) -> WalkControl {
        let PassInput { store, queue, now, capacity, .. } = *input;
        let may_expire = queue.may_expire();
        let has_leases = !queue.at_most_once();
        let mut first_round =
            queue.backlogs_in_turn(priority).map(|(key, backlog)| (key, backlog, backlog.deliverable()));
        let mut later_rounds = VecDeque::new();
        let mut stalled = 0;
        let mut flow = WalkControl::Continue;
        while stalled < STALLED_BACKLOGS_MAX {
            if pass.len() >= PASS_MESSAGES_MAX || !selector.has_credit(ring) {
                return WalkControl::Stop;
            }
            let Some((key, backlog, mut messages)) = first_round.next().or_else(|| later_rounds.pop_front())
            else {
                break;
            };
            if !self.has_credit(key) {
                continue;
            }
            let Some(sequence) = messages.next() else {
                if backlog.first_page().is_some() {
                    // The pager looks only at the keys that are next in turn and have nothing to deliver.
                    pass.awaits_page |= backlog.deliverable().next().is_none();
                    pass.needs_another_pass |= self.leased.contains_key(&key);
                    (stalled, flow) = (stalled + 1, WalkControl::Stop);
                }
                continue;
            };
            let is_suspect = queue.is_suspect(sequence);
            if is_suspect && !selector.can_assign_suspect(ring, 0) {
                stalled += 1;
                later_rounds.push_back((key, backlog, messages));
                continue;
            }
            let Some((sub_queue, message)) = find_in_memory(store, queue, read_ahead, priority, sequence)
            else {
                pass.record_cold(ReadyClass::Keyed);
                (stalled, flow) = (stalled + 1, WalkControl::Stop);
                continue;
            };
            if has_leases && pass.is_at_tracked_limit(capacity) {
                return WalkControl::Stop;
            }
            let size = message.content.size();
            pass.newly_tracked += usize::from(has_leases);
            if may_expire && is_expired(queue, &message, now) {
                if pass.expire(MessageRef { sequence, size, priority }) == WalkControl::Stop {
                    return WalkControl::Stop;
                }
            } else {
                let lease_owner = if is_suspect {
                    selector.assign_suspect(ring, sequence, size)
                } else {
                    selector.assign(ring, size, queue.last_failed_by(sequence))
                };
                if lease_owner.is_none() {
                    return WalkControl::Stop;
                }
                self.on_leased(key);
                pass.add(lease_owner, sub_queue, None, message);
            }
            read_ahead.take(sub_queue, sequence);
            later_rounds.push_back((key, backlog, messages));
        }
        flow
    }
}

/// A backlog that the pager keeps supplied with resident messages.
pub(crate) struct NextBacklog<'a> {
    pub(crate) key: FairnessKey,
    pub(crate) backlog: &'a Backlog,
    /// The suspects at its front. A pass goes past them while every consumer holds a suspect, so they don't
    /// count as supply.
    pub(crate) suspects: usize,
}

/// The backlogs of `priority` that a pass can reach, in the order of their turns.
pub(crate) fn next_backlogs(queue: &Queue, priority: Priority) -> impl Iterator<Item = NextBacklog<'_>> {
    // A pass goes past no more than these, and a backlog of suspects alone must not be paged in whole.
    let mut suspects_left = STALLED_BACKLOGS_MAX;
    queue.backlogs_in_turn(priority).take(STALLED_BACKLOGS_MAX).map(move |(key, backlog)| {
        let suspects =
            backlog.deliverable().take(suspects_left).take_while(|&it| queue.is_suspect(it)).count();
        suspects_left -= suspects;
        NextBacklog { key, backlog, suspects }
    })
}

/// The resident messages of a lane of backlogs that are delivered next, in that order: at most `count`.
pub(super) fn next_in_turn(queue: &Queue, Lane { priority, .. }: Lane, count: usize) -> Vec<Sequence> {
    let mut first_round =
        queue.backlogs_in_turn(priority).take(count).map(|(_, backlog)| backlog.deliverable());
    let mut later_rounds = VecDeque::new();
    let mut sequences = Vec::new();
    while sequences.len() < count
        && let Some(mut messages) = first_round.next().or_else(|| later_rounds.pop_front())
    {
        if let Some(sequence) = messages.next() {
            sequences.push(sequence);
            later_rounds.push_back(messages);
        }
    }
    sequences
}
