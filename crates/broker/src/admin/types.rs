//! The arguments and results of the requests that change a queue or single messages.

use bbq_types::{QueueName, QueueRecord, QueueSettings, Sequence, SettingsField, StoredMessage, SubQueue};
use bytes::Bytes;

use crate::error::BrokerError;
use crate::stats::queue_view::QueueView;

/// The settings and labels of a queue to create.
#[derive(Clone, Debug, Default)]
pub struct NewQueue {
    pub settings: QueueSettings,
    pub labels: bbq_types::Labels,
    /// The prefix of the caller's grant for the queue, if that grant names no namespace.
    pub grant_prefix: Option<std::sync::Arc<str>>,
}

impl From<QueueSettings> for NewQueue {
    fn from(settings: QueueSettings) -> Self {
        Self { settings, ..Self::default() }
    }
}

/// A partial update of a queue's settings.
#[derive(Clone, Debug)]
pub struct Patch {
    pub fields: Vec<SettingsField>,
    /// The new values. Settings that are not listed in `fields` are ignored.
    pub settings: QueueSettings,
    /// Those of `fields` that the caller left unset and whose default depends on the kind of queue.
    pub unset_fields: Vec<SettingsField>,
    pub labels: bbq_types::LabelChange,
}

impl Patch {
    /// Sets `fields` to their values in `settings`.
    #[must_use]
    pub fn new(fields: Vec<SettingsField>, settings: QueueSettings) -> Self {
        Self { fields, settings, unset_fields: Vec::new(), labels: bbq_types::LabelChange::default() }
    }

    /// Whether the update would succeed, and leave `queue` as it is.
    #[must_use]
    pub fn is_met_by(&self, queue: &QueueRecord) -> bool {
        let has_labels = queue.labels.changed(&self.labels).is_ok_and(|labels| labels == queue.labels);
        has_labels && self.apply_to(&queue.settings) == queue.settings
    }

    /// The settings after the update. A retry setting that was left at its default follows a change of
    /// `ordering` or `delivery` to the new default.
    pub(crate) fn apply_to(&self, old: &QueueSettings) -> QueueSettings {
        let new = old.clone().with(&self.settings, &self.fields);
        let [old_defaults, new_defaults] =
            [old, &new].map(|settings| QueueSettings::defaults_for(settings.ordering, settings.delivery));
        let takes_default = |field: &SettingsField| match self.fields.contains(field) {
            true => self.unset_fields.contains(field),
            false => old.clone().with(&old_defaults, &[*field]) == *old,
        };
        let mut fields = vec![SettingsField::MaxAttempts, SettingsField::RetryBackoff];
        fields.retain(takes_default);
        new.with(&new_defaults, &fields)
    }
}

/// The result of an update.
#[derive(Clone, Debug)]
pub struct UpdatedQueue {
    /// The settings before the update.
    pub previous: QueueSettings,
    pub view: QueueView,
}

/// A message to move (redrive) to another queue or, if it is a pending dead letter, to the end of its own.
#[derive(Clone, Debug)]
pub struct MessageMove {
    /// The message, as found by an earlier peek.
    pub message: StoredMessage,
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
    pub to: QueueName,
    pub if_replaced: IfReplaced,
    /// The body that the message has in the target, if that is to be another.
    pub body: Option<Bytes>,
}

/// The policy for moving a dead letter whose id has since passed to a newer message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfReplaced {
    Skip,
    Move,
}

/// A message selected for deletion, as found by an earlier peek.
#[derive(Clone, Copy, Debug)]
pub struct SelectedMessage {
    pub sequence: Sequence,
    /// The stored size in bytes.
    pub size: u32,
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
}

/// The result of a redrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveResult {
    /// The number of messages moved.
    pub messages: u64,
    /// The number of messages that stayed, because their target has an unfinished or a newer one with their id.
    pub superseded: u64,
    /// The number of messages that stayed, because their target's `time_to_live` would end before their delay.
    pub would_expire: u64,
    /// Set if the redrive stopped early because a target queue was full.
    pub full: Option<TargetFull>,
}

/// Where and why a redrive stopped early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetFull {
    /// The message that did not fit. Those after it were not tried.
    pub stopped_at: Sequence,
    pub error: BrokerError,
}

#[cfg(test)]
mod tests {
    use bbq_types::{DeliveryMode, Ordering};

    use super::*;

    fn defaults(ordering: Ordering) -> QueueSettings {
        QueueSettings::defaults_for(ordering, DeliveryMode::AtLeastOnce)
    }

    #[test]
    fn retry_settings_follow_the_kind_of_queue_unless_they_were_chosen() {
        let to = |ordering| Patch::new(vec![SettingsField::Ordering], defaults(ordering));
        assert_eq!(to(Ordering::Fifo).apply_to(&defaults(Ordering::Unordered)).max_attempts, 0);
        assert_eq!(to(Ordering::Unordered).apply_to(&defaults(Ordering::Fifo)).max_attempts, 25);
        let chosen = QueueSettings { max_attempts: 3, ..QueueSettings::default() };
        assert_eq!(to(Ordering::Fifo).apply_to(&chosen).max_attempts, 3);

        let at_most_once = QueueSettings::defaults_for(Ordering::Unordered, DeliveryMode::AtMostOnce);
        let patch = Patch::new(vec![SettingsField::Delivery], at_most_once.clone());
        assert_eq!(patch.apply_to(&QueueSettings::default()), at_most_once);
    }

    #[test]
    fn an_unset_field_takes_the_default_for_the_kind_of_queue() {
        let fifo = QueueSettings { max_attempts: 3, ..defaults(Ordering::Fifo) };
        let set = Patch::new(vec![SettingsField::MaxAttempts], QueueSettings::default());
        assert_eq!(set.apply_to(&fifo).max_attempts, 25);
        let unset = Patch { unset_fields: vec![SettingsField::MaxAttempts], ..set };
        assert_eq!(unset.apply_to(&fifo).max_attempts, 0);
    }
}
