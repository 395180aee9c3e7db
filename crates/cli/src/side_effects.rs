//! [`SideEffects`]: what a change of a queue's settings deletes, for `bbq queue update` and `bbq apply`.
//!
//! Only a setting that becomes stricter counts, so repeating a change or relaxing a limit never needs consent.

use std::time::{Duration, SystemTime};

use bbq_client::proto::{self, MessageState, Overflow};
use bbq_client::{Client, Error, MessageStatus};
use bbq_types::SettingsField;

use crate::deletion::{count_items, deletes_scanned, message_count};
use crate::record::count_with_noun;
use crate::settings::with_defaults;

/// A message that expires within this time counts as deleted by the change. That covers the time to answer the
/// question, and a difference between our clock and the server's.
const HORIZON: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SideEffects {
    /// The messages that expire, and the dead letters that are discarded.
    pub(super) messages: u64,
    /// The messages above the limits of a DROP_OLDEST queue. Each publish then drops some, until none is left.
    excess: u64,
    outcomes: u64,
}

impl SideEffects {
    /// The effects of changing the settings of `queue` that `mask` names to `desired`.
    pub(super) async fn of(
        client: &Client,
        queue: &proto::Queue,
        desired: &proto::QueueSettings,
        mask: &[String],
    ) -> Result<Self, Error> {
        let stats = queue.stats.unwrap_or_default();
        let before = queue.settings.clone().unwrap_or_default();
        let source = |field: SettingsField| {
            if mask.iter().any(|name| name == field.name()) { desired } else { &before }
        };
        let after = with_defaults(proto::QueueSettings {
            time_to_live: source(SettingsField::TimeToLive).time_to_live,
            dead_letter_expired: source(SettingsField::DeadLetterExpired).dead_letter_expired,
            discard_dead_letters: source(SettingsField::DiscardDeadLetters).discard_dead_letters,
            overflow: source(SettingsField::Overflow).overflow,
            max_messages: source(SettingsField::MaxMessages).max_messages,
            max_bytes: source(SettingsField::MaxBytes).max_bytes,
            outcome_retention: source(SettingsField::OutcomeRetention).outcome_retention,
            ..Default::default()
        });
        #[expect(clippy::disallowed_methods, reason = "the server reports times by the wall clock")]
        let soon = SystemTime::now() + HORIZON;

        let mut effects = Self::default();
        if after.discard_dead_letters && !before.discard_dead_letters {
            effects.messages += stats.dead_letter_pending;
        }
        if deleted_after(&after) < deleted_after(&before) {
            effects.messages += count_expiring(client, &queue.name, deleted_after(&after), soon).await?;
        }
        if excess(&after, &stats) > excess(&before, &stats) {
            effects.excess = excess(&after, &stats);
        }
        let retention = limit(after.outcome_retention);
        if retention < limit(before.outcome_retention) {
            let list = async |page| client.list_outcomes(&queue.name, page).await;
            let is_old = |outcome: &MessageStatus| Some(ends_by(outcome.finished_at, retention, Some(soon)));
            effects.outcomes = count_items(list, is_old).await?;
        }
        Ok(effects)
    }

    /// A phrase for each effect, such as `deletes 3 messages`.
    pub(super) fn phrases(&self) -> Vec<String> {
        let excess = count_with_noun(self.excess, "message");
        let dropped = (self.excess > 0).then(|| format!("lets publishes drop {excess} above the limit"));
        [deletes_scanned(self.messages, "message"), dropped, deletes_scanned(self.outcomes, "outcome")]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// A setting's duration, with `Duration::MAX` for no limit.
fn limit(setting: Option<prost_types::Duration>) -> Duration {
    let duration = setting.and_then(|duration| Duration::try_from(duration).ok());
    duration.filter(|duration| !duration.is_zero()).unwrap_or(Duration::MAX)
}

/// The age at which a queue deletes a message.
fn deleted_after(settings: &proto::QueueSettings) -> Duration {
    if settings.dead_letter_expired { Duration::MAX } else { limit(settings.time_to_live) }
}

/// How many messages a DROP_OLDEST queue holds above its limits. For `max_bytes`, all count as equally large.
fn excess(settings: &proto::QueueSettings, stats: &proto::QueueStats) -> u64 {
    if settings.overflow() != Overflow::DropOldest {
        return 0;
    }
    let above = |held: u64, max: u64| if max == 0 { 0 } else { held.saturating_sub(max) };
    let messages = message_count(stats);
    let average_bytes = (stats.bytes / messages.max(1)).max(1);
    let by_bytes = above(stats.bytes, settings.max_bytes).div_ceil(average_bytes);
    above(messages, settings.max_messages).max(by_bytes).min(messages)
}

/// Counts the messages that `time_to_live` ends `soon`, or before their delay or backoff is over.
async fn count_expiring(
    client: &Client,
    queue: &str,
    time_to_live: Duration,
    soon: SystemTime,
) -> Result<u64, Error> {
    let is_old = |message: &proto::PeekedMessage| ends_by(message.published_at, time_to_live, Some(soon));
    // Messages are listed in publish order, so the first young one ends the scan.
    let all = async |page| client.peek(queue, MessageState::Unspecified, page).await;
    let mut count = count_items(all, |message| {
        is_old(message).then(|| !matches!(message.state(), MessageState::Leased | MessageState::Dead))
    })
    .await?;
    for state in [MessageState::Scheduled, MessageState::Retrying] {
        let waiting = async |page| client.peek(queue, state, page).await;
        count += count_items(waiting, |message| {
            Some(
                !is_old(message)
                    && ends_by(message.published_at, time_to_live, system_time(message.ready_at)),
            )
        })
        .await?;
    }
    Ok(count)
}

/// Whether `length` after `start` is no later than `deadline`. False if a time is unknown.
fn ends_by(start: Option<prost_types::Timestamp>, length: Duration, deadline: Option<SystemTime>) -> bool {
    let end = system_time(start).and_then(|start| start.checked_add(length));
    end.zip(deadline).is_some_and(|(end, deadline)| end <= deadline)
}

fn system_time(time: Option<prost_types::Timestamp>) -> Option<SystemTime> {
    time?.try_into().ok()
}
