//! The deliveries in flight on one stream, in the order in which they were sent.
//!
//! If the stream breaks, the consumer was working on the first of these at most, up to its concurrency. Only these attempts count.
//!
//! The same holds when leases run out: messages that the consumer had not begun go back uncounted.
//!
//! Always true: it remembers at most twice as many messages as the stream holds, plus a few.

use std::collections::VecDeque;

use bbq_engine::{Engine, Queue};
use bbq_types::{Attempt, CountedAttempts, LeaseOwnerId, QueueId, Sequence};

/// Messages below which nobody looks for those that are settled.
const KNOWN_MIN: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    /// How many messages the consumer works on at once; 0 if it does not say.
    concurrency: usize,
    /// How many leases have run out on messages that it worked on, since it last settled one. It is still busy with them, or dead.
    ran_out: usize,
    sent: VecDeque<(Sequence, Attempt)>,
    /// Twice the number of deliveries left after the last sweep for settled ones.
    most: usize,
}

impl Unsettled {
    pub(crate) fn new(concurrency: u32) -> Self {
        let concurrency = usize::try_from(concurrency).unwrap_or(usize::MAX);
        Self { concurrency, ran_out: 0, sent: VecDeque::new(), most: KNOWN_MIN }
    }

    /// Whether it is known what the consumer has begun.
    pub(crate) fn is_known(&self) -> bool {
        self.concurrency > 0
    }

    pub(crate) fn lease_ran_out(&mut self) {
        self.ran_out += 1;
    }

    pub(crate) fn settled_one(&mut self) {
        self.ran_out = 0;
    }

    /// The stream is sent more.
    pub(crate) fn add(
        &mut self,
        queue: Option<&Queue>,
        lease_owner: LeaseOwnerId,
        messages: impl IntoIterator<Item = (Sequence, Attempt)>,
    ) {
        if self.concurrency == 0 {
            return;
        }
        self.sent.extend(messages);
        if self.sent.len() > self.most {
            self.sent.retain(|&sent| queue.is_some_and(|queue| holds(queue, lease_owner, sent)));
            self.most = KNOWN_MIN.max(2 * self.sent.len());
        }
    }

    /// The attempts that count if the consumer is gone.
    pub(crate) fn charged(
        &self,
        engine: &Engine,
        queue: QueueId,
        lease_owner: LeaseOwnerId,
    ) -> CountedAttempts {
        if self.concurrency == 0 {
            return CountedAttempts::All;
        }
        let Some(queue) = engine.queue(queue) else { return CountedAttempts::None };
        let held = self.sent.iter().filter(|&&sent| holds(queue, lease_owner, sent));
        let busy = self.concurrency.saturating_sub(self.ran_out);
        let mut begun: Vec<_> = held.take(busy).map(|&(sequence, _)| sequence).collect();
        begun.sort_unstable();
        CountedAttempts::Only(begun.into())
    }
}

fn holds(queue: &Queue, lease_owner: LeaseOwnerId, (sequence, attempt): (Sequence, Attempt)) -> bool {
    let delivery_state =
        queue.delivery_state(sequence).filter(|delivery_state| delivery_state.attempt == attempt);
    delivery_state
        .and_then(|delivery_state| delivery_state.lease())
        .is_some_and(|lease| lease.lease_owner.id() == lease_owner)
}
