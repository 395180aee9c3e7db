//! The mapping between a script's labels and the broker's ids and receipts.

use std::collections::{BTreeMap, HashMap};

use bbq_types::{Attempt, Epoch, QueueId, QueueName, Receipt, Sequence, StoredMessage};

use super::syntax::number;
use crate::{Delivery, dead_letter_attribute, dead_letter_source};

/// Where a message is, or was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub queue: QueueId,
    pub sequence: Sequence,
}

/// The queues, messages and receipts that a script has seen.
#[derive(Debug, Default)]
pub struct Names {
    /// Includes deleted queues. Ids grow, so the last one of a name is the latest.
    queues: BTreeMap<QueueId, QueueName>,
    places: HashMap<String, Place>,
    labels: BTreeMap<Place, String>,
    epochs: BTreeMap<(Place, Attempt), Epoch>,
}

impl Names {
    /// Returns whether the queue is new to the script.
    pub fn add_queue(&mut self, id: QueueId, name: QueueName) -> bool {
        self.queues.insert(id, name).is_none()
    }

    pub fn add_message(&mut self, place: Place, label: String) {
        assert_eq!(self.places.insert(label.clone(), place), None, "there are two messages {label}");
        self.labels.insert(place, label);
    }

    /// Records the receipt of a delivery, and formats it as `label#attempt`.
    pub fn add_delivery(&mut self, delivery: &Delivery) -> String {
        let Receipt { queue, sequence, attempt, epoch } = delivery.receipt;
        self.epochs.insert((Place { queue, sequence }, attempt), epoch);
        format!("{}#{}", self.identify(queue, &delivery.message), attempt.0)
    }

    /// The latest queue of that name.
    pub fn queue(&self, name: &str) -> QueueId {
        let latest = self.queues.iter().rfind(|(_, known)| known.as_str() == name);
        *latest.unwrap_or_else(|| panic!("no line made a queue {name}")).0
    }

    pub fn queue_name(&self, queue: QueueId) -> QueueName {
        self.queues[&queue].clone()
    }

    pub fn label(&self, place: Place) -> Option<&str> {
        self.labels.get(&place).map(String::as_str)
    }

    /// The label of a message that the broker has returned. A dead letter gets that of its original, with a `'`.
    pub fn identify(&mut self, queue: QueueId, message: &StoredMessage) -> String {
        let place = Place { queue, sequence: message.sequence };
        if !self.labels.contains_key(&place) {
            let original = self.original_of(message).expect("a message was published or is a dead letter");
            self.add_message(place, format!("{}'", self.labels[&original]));
        }
        self.labels[&place].clone()
    }

    /// Where a dead letter died.
    pub fn original_of(&self, message: &StoredMessage) -> Option<Place> {
        let queue = self.queue(dead_letter_source(&message.content)?.as_str());
        let sequence = Sequence(dead_letter_attribute(&message.content, "sequence")?.parse().ok()?);
        Some(Place { queue, sequence })
    }

    /// Parses `label` or `queue/sequence`.
    pub fn place(&self, word: &str) -> Place {
        match word.rsplit_once('/') {
            Some((queue, sequence)) => {
                Place { queue: self.queue(queue), sequence: Sequence(number(sequence).into()) }
            }
            None => *self.places.get(word).unwrap_or_else(|| panic!("no line has shown {word}")),
        }
    }

    /// Parses `message#attempt[@epoch]`. The epoch defaults to that of the delivery, if a line has shown
    /// that, and else to the first.
    pub fn receipt(&self, word: &str) -> Receipt {
        let (message, rest) = word.split_once('#').expect("message#attempt");
        let place = self.place(message);
        let mut numbers = rest.split('@').map(number);
        let attempt = Attempt(numbers.next().expect("an attempt"));
        let epoch = numbers.next().map(Epoch).or(self.epochs.get(&(place, attempt)).copied());
        Receipt { queue: place.queue, sequence: place.sequence, attempt, epoch: epoch.unwrap_or(Epoch(1)) }
    }
}
