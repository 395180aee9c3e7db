//! The lines of an operator: managing queues, bindings and single messages, and looking at them.

use bbq_types::{DeliveryState, DeliveryStatus, QueueName, SettingsField, Timestamp};

use super::names::Place;
use super::script::{Outcome, Reply, Script};
use super::syntax::{apply_settings, attributes, base_settings, format_duration, list};
use crate::{
    BrokerError, MessageMove, MessageState, NamedBinding, Patch, PeekedMessage, SelectedMessage,
    dead_letter_attribute, dead_letter_source,
};

pub fn binding(queue: &str, pattern: &str, pairs: &[&str]) -> NamedBinding {
    let pattern = pattern.trim_matches('-').parse().unwrap();
    NamedBinding { queue: queue.parse().unwrap(), pattern, attributes: attributes(pairs) }
}

pub fn gone(messages: u64) -> Reply {
    Reply::Optional(format!("{messages} gone"))
}

/// When the lease or the delay of a message ends.
fn deadline_of(peeked: &PeekedMessage) -> Option<Timestamp> {
    match peeked.delivery_state.as_ref().map(|state| &state.status) {
        Some(DeliveryStatus::Leased(lease)) => Some(lease.deadline),
        Some(DeliveryStatus::Delayed { until, .. }) => Some(*until),
        Some(_) => None,
        // Only the queue's `delay` holds back a message that has no state.
        None => {
            (peeked.state != MessageState::Ready).then(|| peeked.message.published_at.after(peeked.delay))
        }
    }
}

impl Script {
    pub(super) async fn create(&mut self, queue: &str, words: &[&str]) -> Outcome {
        let mut settings = base_settings();
        apply_settings(&mut settings, words);
        let record = self.handle().create(queue.parse().unwrap(), settings).await?.record;
        let is_new = self.names.add_queue(record.id, record.name);
        Ok(if is_new { Reply::ok() } else { Reply::Required("exists".to_owned()) })
    }

    pub(super) async fn update(&mut self, queue: &str, words: &[&str]) -> Outcome {
        let queue: QueueName = queue.parse().unwrap();
        let mut settings = self.handle().show(queue.clone()).await?.record.settings;
        apply_settings(&mut settings, words);
        self.handle().update(queue, Patch::new(SettingsField::ALL.to_vec(), settings)).await?;
        Ok(Reply::ok())
    }

    /// Deletes those of the messages that still exist.
    pub(super) async fn remove(&mut self, queue: &str, labels: &[&str]) -> Outcome {
        let mut selected = Vec::new();
        for label in labels {
            selected.extend(self.find(label).await?.map(|PeekedMessage { message, sub_queue, .. }| {
                SelectedMessage { sequence: message.sequence, size: message.content.size(), sub_queue }
            }));
        }
        self.handle().delete_messages(queue.parse().unwrap(), selected).await.map(gone)
    }

    pub(super) async fn promote(&mut self, queue: &str, labels: &[&str]) -> Outcome {
        let sequences = labels.iter().map(|label| self.names.place(label).sequence).collect();
        let promoted = self.handle().promote_messages(queue.parse().unwrap(), sequences).await?;
        Ok(Reply::Optional(format!("{promoted} promoted")))
    }

    /// Moves the named dead letters, or all, back to where they died. Each gets another `'`.
    pub(super) async fn redrive(&mut self, queue: &str, labels: &[&str]) -> Outcome {
        let (id, messages) = self.peek(queue).await?;
        let mut moved = Vec::new();
        for PeekedMessage { message, sub_queue, state, .. } in messages {
            let label = self.names.identify(id, &message);
            let is_selected = labels.is_empty() || labels.contains(&label.as_str());
            let own_queue = (state == MessageState::Dead).then(|| queue.parse::<QueueName>().unwrap());
            let source = dead_letter_source(&message.content).or(own_queue);
            let Some(to) = source.filter(|_| is_selected) else { continue };
            let target = self.handle().show(to.clone()).await?.record;
            let moves = vec![MessageMove {
                body: None,
                message,
                sub_queue,
                to,
                if_replaced: crate::IfReplaced::Skip,
            }];
            if self.handle().move_messages(queue.parse().unwrap(), moves).await?.messages == 1 {
                self.names.add_message(
                    Place { queue: target.id, sequence: target.next_sequence },
                    format!("{label}'"),
                );
                moved.push(format!("{label}'"));
            }
        }
        Ok(Reply::Required(list(moved)))
    }

    pub(super) async fn depth(&self, queue: &str) -> Outcome {
        let depth = self.handle().show(queue.parse().unwrap()).await?.depth;
        let mut counts = vec![format!("{} ready {} leased", depth.ready, depth.leased)];
        let others =
            [(depth.scheduled + depth.retrying, "delayed"), (depth.dead, "dead"), (depth.blocked, "blocked")];
        counts.extend(
            others.iter().filter(|(count, _)| *count > 0).map(|(count, name)| format!("{count} {name}")),
        );
        Ok(Reply::Required(counts.join(" ")))
    }

    /// The ready messages in publish order, each with the number of its last delivery if it had one.
    pub(super) async fn ready(&mut self, queue: &str) -> Outcome {
        let (id, messages) = self.peek(queue).await?;
        let ready = messages.iter().filter(|peeked| peeked.state == MessageState::Ready).map(|peeked| {
            let label = self.names.identify(id, &peeked.message);
            match peeked.delivery_state.as_ref().map_or(0, |state| state.attempt.0) {
                0 => label,
                attempt => format!("{label}#{attempt}"),
            }
        });
        Ok(Reply::Required(list(ready)))
    }

    /// How many of the leased messages have a label that starts with `prefix`.
    pub(super) async fn count_leased(&mut self, queue: &str, prefix: &str) -> Outcome {
        let (id, messages) = self.peek(queue).await?;
        let leased = messages.iter().filter(|peeked| peeked.state == MessageState::Leased);
        let count =
            leased.filter(|peeked| self.names.identify(id, &peeked.message).starts_with(prefix)).count();
        Ok(Reply::Required(count.to_string()))
    }

    /// Shows a part of a message's delivery state.
    pub(super) async fn describe(&self, label: &str, part: fn(&DeliveryState) -> Option<String>) -> Outcome {
        let state = self.find(label).await?.and_then(|peeked| peeked.delivery_state);
        Ok(Reply::Required(list(state.as_ref().and_then(part))))
    }

    /// Why a message died, whether or not it has moved to its dead-letter queue.
    pub(super) async fn reason(&mut self, label: &str) -> Outcome {
        let place = self.names.place(label);
        let mut all = self.all_messages().await?.into_iter().map(|peeked| peeked.message);
        if let Some(moved) = all.find(|message| self.names.original_of(message) == Some(place)) {
            return Ok(Reply::Required(list(dead_letter_attribute(&moved.content, "reason"))));
        }
        self.describe(label, |state| match &state.status {
            DeliveryStatus::Dead { reason, .. } => Some(reason.to_string()),
            _ => None,
        })
        .await
    }

    /// The time until the first lease or delay in any queue ends.
    pub(super) async fn deadline(&mut self) -> Outcome {
        let first = self.all_messages().await?.iter().filter_map(deadline_of).min();
        Ok(Reply::Required(list(first.map(|at| format_duration(self.handle().clock().until(at))))))
    }

    async fn all_messages(&mut self) -> Result<Vec<PeekedMessage>, BrokerError> {
        let mut all = Vec::new();
        for queue in self.queues().await? {
            all.extend(self.peek(queue.as_str()).await?.1);
        }
        Ok(all)
    }
}
