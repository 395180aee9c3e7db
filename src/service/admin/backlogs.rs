//! `ListBacklogs`: counts a queue's messages by kind and by key.
//!
//! No index is kept, so the counts cost nothing until somebody looks. A small queue is read whole. A large queue is
//! sampled: each sample is a page of consecutive messages, and stands for the unread sequences up to the next sample.
//! The next sample always goes into the middle of the longest unread range, so gaps between sequences cost few samples.
//!
//! Invariant: the work of a call does not grow with the queue.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

use bbq_broker::{MessageState, PageRequest, PeekedMessage};
use bbq_types::{QueueName, Sequence, Timestamp};
use prost::Message as _;
use tonic::Status;

use crate::service::caller::{Caller, Permission};
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use crate::service::{Services, proto, validate, wire};

const GROUPS_DEFAULT: u32 = 10;
/// A queue is read whole up to this many messages and bytes.
const EXACT_MESSAGES_MAX: u64 = 16_000;
const EXACT_BYTES_MAX: u64 = 32 << 20;
/// The most pages that a call reads, and the size of a sample.
const SAMPLES_MAX: usize = 64;
const SAMPLE_MESSAGES: usize = 250;
const SAMPLE_BYTES: usize = 512 << 10;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Label {
    Kind(String),
    FairnessKey(String),
    OrderingKey(String),
}

/// The messages with one label.
#[derive(Clone, Default)]
struct Tally {
    /// Ready, retrying, scheduled and leased.
    counts: [f64; 4],
    /// The publish time, sequence and id of the oldest ready or retrying message.
    oldest: Option<(Timestamp, Sequence, String)>,
}

impl Tally {
    fn add(&mut self, other: Self, weight: f64) {
        for (count, other) in self.counts.iter_mut().zip(other.counts) {
            *count += other * weight;
        }
        self.oldest = self.oldest.take().into_iter().chain(other.oldest).min();
    }
}

/// A page of consecutive messages.
#[derive(Default)]
struct Sample {
    tallies: HashMap<Label, Tally>,
    messages: u32,
    /// The number of sequences from the first message to `unread`.
    span: u64,
    /// The sequences up to the next sample.
    unread: Range<u64>,
}

impl Sample {
    fn add(&mut self, peeked: &PeekedMessage) {
        let mut tally = Tally::default();
        let (index, is_waiting) = match peeked.state {
            MessageState::Ready | MessageState::Blocked => (0, true),
            MessageState::Retrying => (1, true),
            // ListFailures counts a message that waits for another consumer in the same way.
            MessageState::Scheduled
                if peeked.delivery_state.as_ref().is_some_and(|it| it.unhandled().is_some()) =>
            {
                (1, true)
            }
            MessageState::Scheduled => (2, false),
            MessageState::Leased => (3, false),
            MessageState::Dead => return,
        };
        tally.counts[index] = 1.0;
        let proto::Message { id, kind, fairness_key, ordering_key, .. } =
            proto::Message::decode(peeked.message.content.message()).unwrap_or_default();
        tally.oldest = is_waiting.then(|| (peeked.message.first_published_at(), peeked.message.sequence, id));
        self.messages += 1;
        for label in [Label::Kind(kind), Label::FairnessKey(fairness_key), Label::OrderingKey(ordering_key)] {
            let (Label::Kind(text) | Label::FairnessKey(text) | Label::OrderingKey(text)) = &label;
            if text.is_empty() {
                continue;
            }
            self.tallies.entry(label).or_default().add(tally.clone(), 1.0);
        }
    }

    fn unread_length(&self) -> u64 {
        self.unread.end.saturating_sub(self.unread.start)
    }

    /// How many unread messages each of the sample's stands for, if those are as dense.
    #[expect(clippy::cast_precision_loss, reason = "an estimate")]
    fn unread_weight(&self) -> f64 {
        self.unread_length() as f64 / self.span.max(1) as f64
    }
}

impl Services {
    pub(super) async fn count_backlogs(
        mut self,
        caller: &Caller,
        request: proto::ListBacklogsRequest,
    ) -> Result<proto::ListBacklogsResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Read], &queue)?;
        let groups_max = validate::bounded("max_groups", request.max_groups, GROUPS_DEFAULT, PAGE_SIZE_MAX)?;
        let view = self.broker.show(queue.clone()).await?;
        let total = view.depth.messages() - view.depth.dead;
        let is_small = total <= EXACT_MESSAGES_MAX && view.depth.bytes <= EXACT_BYTES_MAX;
        let size =
            if is_small { (PAGE_SIZE_MAX as usize, PAGE_BYTES_MAX) } else { (SAMPLE_MESSAGES, SAMPLE_BYTES) };
        let mut samples = vec![self.sample(&queue, 0..view.record.next_sequence.0, size).await?];
        while samples.len() < SAMPLES_MAX
            && let Some(longest) = samples.iter_mut().max_by_key(|sample| sample.unread_length())
            && let length @ 1.. = longest.unread_length()
        {
            let reads_on = is_small || length <= longest.span;
            let Range { start, end } = longest.unread;
            longest.unread.end = if reads_on { start } else { start + length / 2 };
            let range = longest.unread.end..end;
            samples.push(self.sample(&queue, range, size).await?);
        }
        let estimated = samples.iter().any(|sample| sample.unread_length() > 0);
        let mut response = proto::ListBacklogsResponse { estimated, ..Default::default() };
        for (label, tally) in add_up(samples, total) {
            let list = if matches!(label, Label::Kind(_)) { &mut response.kinds } else { &mut response.keys };
            if list.len() < groups_max as usize {
                list.push(self.backlog_to_proto(label, tally));
            }
        }
        Ok(response)
    }

    /// Reads the first messages in `range`, up to a number and a size.
    async fn sample(
        &self,
        queue: &QueueName,
        range: Range<u64>,
        (count, bytes): (usize, usize),
    ) -> Result<Sample, Status> {
        let request = PageRequest { from: Sequence(range.start), count };
        let page = self.broker.peek(queue.clone(), request, None, bytes).await?;
        let next = page.next.map_or(range.end, |next| next.0.min(range.end));
        let first = page.items.first().map_or(range.start, |first| first.message.sequence.0);
        let mut sample =
            Sample { span: next.saturating_sub(first), unread: next..range.end, ..Sample::default() };
        for peeked in page.items.iter().take_while(|peeked| peeked.message.sequence.0 < range.end) {
            sample.add(peeked);
        }
        Ok(sample)
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts of messages")]
    fn backlog_to_proto(&self, label: Label, Tally { counts, oldest }: Tally) -> proto::Backlog {
        let [ready, retrying, scheduled, leased] = counts.map(|count| count.round() as u64);
        let mut backlog = proto::Backlog { ready, retrying, scheduled, leased, ..Default::default() };
        match label {
            Label::Kind(text) => backlog.kind = text,
            Label::FairnessKey(text) => backlog.fairness_key = text,
            Label::OrderingKey(text) => backlog.ordering_key = text,
        }
        if let Some((at, sequence, id)) = oldest {
            backlog.oldest_published_at = Some(wire::timestamp(self.broker.clock().wall(at)));
            backlog.oldest_sequence = sequence.0;
            backlog.oldest_id = id;
        }
        backlog
    }
}

/// The tallies of a queue with `total` messages, largest backlog first. The unread messages are divided among the
/// samples by their weights.
#[expect(clippy::cast_precision_loss, reason = "an estimate")]
fn add_up(samples: Vec<Sample>, total: u64) -> Vec<(Label, Tally)> {
    let read: u64 = samples.iter().map(|sample| u64::from(sample.messages)).sum();
    let weighted: f64 =
        samples.iter().map(|sample| sample.unread_weight() * f64::from(sample.messages)).sum();
    let scale = if weighted > 0.0 { total.saturating_sub(read) as f64 / weighted } else { 0.0 };
    let mut tallies = HashMap::<Label, Tally>::new();
    for sample in samples {
        let weight = 1.0 + sample.unread_weight() * scale;
        for (label, tally) in sample.tallies {
            tallies.entry(label).or_default().add(tally, weight);
        }
    }
    let mut tallies: Vec<_> = tallies.into_iter().collect();
    // The bits of floats that are not negative sort like the floats.
    tallies.sort_by_cached_key(|(label, Tally { counts: [ready, retrying, scheduled, leased], .. })| {
        (Reverse([ready + retrying, scheduled + leased].map(f64::to_bits)), label.clone())
    });
    tallies
}
