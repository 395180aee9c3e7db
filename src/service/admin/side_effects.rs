//! Counts the deletions that a change of a queue's settings would cause, for the dry run of `UpdateQueue`.
//!
//! Only a setting that becomes stricter counts, so repeating a change or relaxing a limit reads no message.

use bbq_broker::{Depth, MessageState, PageRequest, PeekedMessage, UpdatedQueue};
use bbq_types::{DeliveryStatus, Millis, Overflow, QueueName, QueueSettings, Sequence, Timestamp};
use tonic::Status;

use crate::service::caller::Caller;
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use crate::service::{Services, proto};

/// A message that expires within this time counts as deleted by the change. That covers the time to confirm it.
const HORIZON: Millis = Millis::seconds(60);
/// The most pages that one count reads.
const PAGES_MAX: usize = 100;

/// The result of a scan that may have stopped early.
#[derive(Default)]
struct Count {
    found: u64,
    is_partial: bool,
}

impl Services {
    pub(super) async fn side_effects(
        &self,
        caller: &Caller,
        UpdatedQueue { previous: before, view }: &UpdatedQueue,
    ) -> Result<proto::SideEffects, Status> {
        let (queue, after) = (&view.record.name, &view.record.settings);
        let soon = self.broker.clock().now().after(HORIZON);
        let mut effects = proto::SideEffects::default();
        if after.discard_dead_letters && !before.discard_dead_letters {
            effects.messages += view.depth.dead;
        }
        if deleted_after(after) < deleted_after(before) {
            let _permit = self.read_permit(caller)?;
            let Count { found, is_partial } = self.count_expiring(queue, after.time_to_live, soon).await?;
            effects.messages += found;
            effects.more_messages = is_partial;
        }
        if excess(after, view.depth) > excess(before, view.depth) {
            effects.excess_messages = excess(after, view.depth);
        }
        if after.outcome_retention < before.outcome_retention {
            let _permit = self.read_permit(caller)?;
            let cutoff = Timestamp(soon.0.saturating_sub(after.outcome_retention.0));
            (effects.outcomes, effects.more_outcomes) = self.count_outcomes(queue, cutoff, PAGES_MAX).await?;
        }
        Ok(effects)
    }

    /// Counts the messages that `time_to_live` ends `soon`, or before their delay or backoff is over.
    async fn count_expiring(
        &self,
        queue: &QueueName,
        time_to_live: Millis,
        soon: Timestamp,
    ) -> Result<Count, Status> {
        let expiry = |peeked: &PeekedMessage| peeked.message.first_published_at().after(time_to_live);
        let mut count = Count::default();
        // Messages are listed in publish order, so the first young message ends the scan.
        let is_waiting_and_old = |peeked: &PeekedMessage| {
            (expiry(peeked) <= soon)
                .then_some(!matches!(peeked.state, MessageState::Leased | MessageState::Dead))
        };
        self.add_matches(queue, None, is_waiting_and_old, &mut count).await?;
        let expires_in_delay = |peeked: &PeekedMessage| {
            let status = peeked.delivery_state.as_ref().map(|state| &state.status);
            let is_due_later =
                matches!(status, Some(&DeliveryStatus::Delayed { until }) if expiry(peeked) <= until);
            Some(expiry(peeked) > soon && is_due_later)
        };
        for state in [MessageState::Scheduled, MessageState::Retrying] {
            self.add_matches(queue, Some(state), expires_in_delay, &mut count).await?;
        }
        Ok(count)
    }

    /// Adds the messages in `state` for which `matches` is true, until `matches` returns `None`.
    async fn add_matches(
        &self,
        queue: &QueueName,
        state: Option<MessageState>,
        matches: impl Fn(&PeekedMessage) -> Option<bool>,
        count: &mut Count,
    ) -> Result<(), Status> {
        let mut from = Sequence(0);
        for _ in 0..PAGES_MAX {
            let request = PageRequest { from, count: PAGE_SIZE_MAX as usize };
            let page = self.broker.peek(queue.clone(), request, state, PAGE_BYTES_MAX).await?;
            for peeked in &page.items {
                let Some(is_match) = matches(peeked) else { return Ok(()) };
                count.found += u64::from(is_match);
            }
            let Some(next) = page.next else { return Ok(()) };
            from = next;
        }
        count.is_partial = true;
        Ok(())
    }
}

/// The age at which a queue deletes a message.
fn deleted_after(settings: &QueueSettings) -> Millis {
    let never = settings.dead_letter_expired || settings.time_to_live == Millis(0);
    if never { Millis(u64::MAX) } else { settings.time_to_live }
}

/// How many messages a DROP_OLDEST queue holds above its limits. For `max_bytes`, all count as equally large.
fn excess(settings: &QueueSettings, depth: Depth) -> u64 {
    if settings.overflow != Overflow::DropOldest {
        return 0;
    }
    let above = |held: u64, max: u64| if max == 0 { 0 } else { held.saturating_sub(max) };
    let messages = depth.messages();
    let average_bytes = (depth.bytes / messages.max(1)).max(1);
    let by_bytes = above(depth.bytes, settings.max_bytes).div_ceil(average_bytes);
    above(messages, settings.max_messages).max(by_bytes).min(messages)
}
