//! The untracked messages of a BY_KEY queue that a pass has looked at before their turn, to fill a Receive call
//! from as few ordering keys as possible.
//!
//! A Receive call keeps each of its keys from all other consumers. If it took interleaved keys in publish order, one
//! call could hold every key. So when it gets a message, the upcoming ones of that key are *reserved* for it.
//!
//! Invariant: apart from tombstones, these are the next untracked messages, without a gap. The engine takes untracked
//! messages only in order, so the pass must lease or block every one up to the last that is reserved.

use std::collections::VecDeque;

use bbq_types::{LeaseOwnerId, OrderingKey, Sequence};

use super::lane::Found;

/// How many sequences after a call's message are searched for its key. This bounds the work for a call, and how
/// many messages are blocked only because the search has passed them.
pub(super) const SEARCH_DISTANCE: u64 = 1000;

#[derive(Default)]
pub(super) struct Upcoming {
    messages: VecDeque<UpcomingMessage>,
    reserved_count: u64,
}

pub(super) struct UpcomingMessage {
    pub(super) found: Found,
    pub(super) key: OrderingKey,
    /// The call whose credit has been charged for the message.
    pub(super) reserved_for: Option<LeaseOwnerId>,
}

impl Upcoming {
    /// Takes `messages` up to the first without a key, which could not be blocked.
    pub(super) fn new(messages: impl Iterator<Item = Found>) -> Self {
        let with_key = |found: Found| {
            let key = found.message.content.envelope()?.key?;
            Some(UpcomingMessage { found, key, reserved_for: None })
        };
        Self { messages: messages.map_while(with_key).collect(), reserved_count: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn reserved_count(&self) -> u64 {
        self.reserved_count
    }

    /// Reserves the messages of `key` in order, while `charge` accepts their sizes and fewer than `total_max` of all
    /// keys are reserved.
    pub(super) fn reserve(
        &mut self,
        key: OrderingKey,
        lease_owner: LeaseOwnerId,
        total_max: u64,
        mut charge: impl FnMut(u32) -> bool,
    ) {
        for message in self.messages.iter_mut().filter(|it| it.key == key && it.reserved_for.is_none()) {
            if self.reserved_count >= total_max || !charge(message.found.message.content.size()) {
                return;
            }
            message.reserved_for = Some(lease_owner);
            self.reserved_count += 1;
        }
    }

    /// The call for which the next untracked message is reserved.
    pub(super) fn next_reserved_for(&self) -> Option<LeaseOwnerId> {
        self.messages.front()?.reserved_for
    }

    /// Forgets the next untracked message, which the pass has leased or blocked.
    pub(super) fn advance_past(&mut self, sequence: Sequence) {
        let passed = self.pop();
        debug_assert!(
            passed.is_none_or(|it| it.found.message.sequence == sequence),
            "{sequence} was not next"
        );
    }

    /// Takes the next message, unless neither it nor a later one is reserved.
    pub(super) fn pop_until_last_reserved(&mut self) -> Option<UpcomingMessage> {
        if self.reserved_count > 0 { self.pop() } else { None }
    }

    fn pop(&mut self) -> Option<UpcomingMessage> {
        let message = self.messages.pop_front()?;
        self.reserved_count -= u64::from(message.reserved_for.is_some());
        Some(message)
    }
}
