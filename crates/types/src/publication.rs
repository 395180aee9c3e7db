//! Publications: messages that go to queues, and what is settled with them. All of it happens, or nothing.

use std::collections::BTreeMap;

use super::{Content, Fanout, LeaseRef, ProducerRequest, QueueId, SmallList, TransactionId};

/// Identifies a repeated publication. The caller may repeat it, and gets the first outcome again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdempotencyKey {
    /// Its producer has numbered it.
    Producer(ProducerRequest),
    /// It is a transaction with a name.
    Transaction(TransactionId),
}

/// The only way by which messages come in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publication {
    /// Set if the caller may repeat the publication. The engine remembers it under this id.
    pub id: Option<IdempotencyKey>,
    /// The messages to ack, by queue.
    pub acks: Vec<(QueueId, Vec<LeaseRef>)>,
    pub messages: Vec<Content>,
    /// The messages that each queue gets. The queues were chosen when the command was made, because `apply` knows no attributes.
    pub fanouts: SmallList<Fanout>,
}

impl Publication {
    /// All of some messages go to one queue.
    ///
    /// # Panics
    /// Never: a call has far fewer than 2^32 messages.
    #[must_use]
    pub fn to(queue: QueueId, messages: Vec<Content>) -> Self {
        let count = u32::try_from(messages.len()).expect("a call has fewer than 2^32 messages");
        let copies = [Fanout { queue, from: 0, count }].into();
        Self { messages, fanouts: copies, ..Self::default() }
    }

    /// Each queue's copies with their size in bytes. The size is `None` if the publication lacks those messages.
    pub fn fanout_sizes(&self) -> impl Iterator<Item = (Fanout, Option<u64>)> {
        let mut last = None;
        self.fanouts.iter().map(move |&copies| {
            let run = (copies.from, copies.count);
            // Mostly all queues get the same.
            let bytes = match last {
                Some((same, bytes)) if same == run => bytes,
                Some(_) | None => {
                    let own = copies.slice(&self.messages).filter(|own| !own.is_empty());
                    own.map(|own| own.iter().map(|content| u64::from(content.size())).sum())
                }
            };
            last = Some((run, bytes));
            (copies, bytes)
        })
    }

    /// Whether nothing in it may be a duplicate or wait for its time, and each queue gets a single run of messages.
    #[must_use]
    pub fn is_simple(&self) -> bool {
        let is_plain = |content: &Content| {
            content.envelope().is_none_or(|it| it.deduplication.is_none() && it.delay.0 == 0)
        };
        self.fanouts.is_sorted_by(|a, b| a.queue < b.queue) && self.messages.iter().all(is_plain)
    }

    /// The messages for each queue, as if they were published to it alone.
    #[must_use]
    pub fn messages_by_queue(&self) -> Option<BTreeMap<QueueId, Vec<Content>>> {
        let mut shares: BTreeMap<QueueId, Vec<Content>> = BTreeMap::new();
        for copies in &self.fanouts {
            let own = copies.slice(&self.messages).filter(|own| !own.is_empty())?;
            shares.entry(copies.queue).or_default().extend_from_slice(own);
        }
        Some(shares)
    }
}
