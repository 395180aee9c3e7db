//! A stub broker for fuzzing the service layer.
//!
//! It asserts that every request that reaches it is within the bounds of `docs/protocol.md`, and executes
//! none of them. Every call fails with `Draining`, except that looking up a queue returns an empty one.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bbq_engine::Depth;
use bbq_types::{
    Attributes, Content, Credit, DEDUPLICATION_MAX, DELAY_MAX, Duration, IdempotencyKey, LEASE_MAX,
    LEASE_MIN, QueueId, QueueName, QueueRecord, QueueSettings, RETRY_DELAY_MAX, Receipt, ReceiptFailure,
    Retry, RetryBackoff, RoutingKey, RoutingPattern, Sequence, SubQueues, Timestamp, TopicName,
};
use tokio::sync::mpsc;

use super::clock::ClockView;
use super::inbox::{Handle, HandleState, InboxSender, Request};
use super::maintenance::dead_letters::dead_letter_source;
use super::stats::{QueueMetrics, StatsPublisher};
use super::types::{ConsumerOptions, NamedBinding, PublishCall, QueueView, Settlement, Target, TargetRange};

/// The largest response, in bytes.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
/// The largest page size.
const PAGE_MAX: usize = 1000;

/// The limits that come from the server's configuration.
pub struct ConfiguredBounds {
    /// The size of one encoded message.
    pub message_bytes: usize,
    /// The messages and receipts in one call.
    pub items: usize,
    pub in_flight_messages: u32,
    pub in_flight_bytes: u64,
}

/// The receiving end of the stub broker's inbox.
pub struct Listener {
    inbox: Arc<InboxSender>,
    bounds: ConfiguredBounds,
    /// The number of requests received.
    pub questions: usize,
    /// The queues and topics that the requests named.
    pub names: Vec<String>,
}

/// Creates a handle whose requests go to the returned listener.
pub fn listen(bounds: ConfiguredBounds) -> (Handle, Listener) {
    let inbox = InboxSender::new(1, 64 << 20);
    let handle = Handle::new(HandleState {
        queue_metrics: QueueMetrics::channel(ClockView::default()).1,
        watch: StatsPublisher::new(Arc::default()).1,
        inbox: Arc::clone(&inbox),
        // Events are discarded, as if the broker had stopped.
        events: mpsc::unbounded_channel().0,
        next_lease_owner: AtomicU64::new(0),
        stopped: Arc::new(OnceLock::new()),
        clock: ClockView::default(),
    });
    (handle, Listener { inbox, bounds, questions: 0, names: Vec::new() })
}

impl Listener {
    /// Checks incoming requests until the future is dropped.
    pub async fn listen(&mut self) -> std::convert::Infallible {
        loop {
            let inbox = Arc::clone(&self.inbox);
            if let Some((_, call)) = inbox.next_publish(|_| true) {
                self.call(call);
            } else if let Some((_, request)) = inbox.next_request() {
                self.request(request);
            } else {
                inbox.arrived().await;
            }
        }
    }

    fn call(&mut self, call: PublishCall) {
        self.questions += 1;
        let PublishCall { id, acks, targets, messages, .. } = call;
        assert!(acks.len() + targets.len() > 0);
        let mut namespaces = Vec::new();
        let mut items = messages.len();
        for (queue, receipts) in &acks {
            self.queue(queue);
            namespaces.push(queue.namespace());
            assert!(!receipts.is_empty());
            settlement(receipts, &Settlement::Ack);
            items += receipts.len();
        }
        for TargetRange { target, count, attributes: per_message, .. } in &targets {
            match target {
                Target::Queue(queue) => {
                    self.queue(queue);
                    namespaces.push(queue.namespace());
                }
                Target::Topic(topic, routing_key) => {
                    self.topic(topic);
                    namespaces.push(topic.namespace());
                    key(routing_key);
                    assert_eq!(per_message.len(), usize::try_from(*count).expect("the count fits in usize"));
                    per_message.iter().for_each(|per_message| attributes(per_message, 64, 64 << 10));
                }
            }
        }
        assert!(namespaces.iter().all(|namespace| *namespace == namespaces[0]));
        assert!((1..=self.bounds.items).contains(&items));
        assert_eq!(messages.is_empty(), targets.is_empty());
        messages.iter().for_each(|content| self.message(content));
        if let Some(IdempotencyKey::Transaction(id)) = id {
            assert!((1..=256).contains(&id.name.id.len()));
            assert_eq!(id.name.namespace, namespaces[0]);
        }
    }

    fn request(&mut self, request: Request) {
        self.questions += 1;
        match request {
            Request::CreateTopic { topic, .. } | Request::DeleteTopic { topic, .. } => self.topic(&topic),
            Request::Bind { topic, binding, .. } | Request::Unbind { topic, binding, .. } => {
                self.binding(&topic, &binding);
            }

            Request::Subscribe { queue, options, .. } => {
                self.queue(&queue);
                self.options(&options, self.bounds.in_flight_messages, self.bounds.in_flight_bytes);
            }
            Request::Receive { queue, options, .. } => {
                self.queue(&queue);
                self.options(&options, 1000, RESPONSE_BYTES_MAX);
            }
            Request::Settle { queue, receipts, settlement: kind, .. } => {
                self.queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
                settlement(&receipts, &kind);
            }
            Request::Create { queue, settings, .. } => {
                self.settings(&queue, &settings);
                assert_eq!(settings.check(), Ok(()));
            }
            Request::Update { queue, patch, .. } => {
                self.settings(&queue, &patch.settings);
                assert!(!patch.fields.is_empty());
                let named = QueueSettings::default().with(&patch.settings, &patch.fields);
                assert_eq!(named, patch.settings, "fields outside the update mask must keep their defaults");
            }
            Request::Show { queue, reply } => {
                self.queue(&queue);
                let _ = reply.send(Ok(empty(queue)));
            }
            Request::Delete { queue, .. } | Request::Purge { queue, .. } | Request::Oldest { queue, .. } => {
                self.queue(&queue);
            }
            Request::Explain { queue, message, .. } => {
                self.queue(&queue);
                assert!(message.is_none(), "the queue is empty: there is no message to explain");
            }
            Request::Find { queue, sequences, bytes, .. } => {
                self.queue(&queue);
                assert!((1..=self.bounds.items).contains(&sequences.len()) && (1..=4 << 20).contains(&bytes));
            }
            Request::List { window, .. } | Request::ListTopics { window, .. } => {
                assert!((1..=PAGE_MAX).contains(&window.count));
            }
            Request::Peek { queue, window, bytes, .. } => {
                self.queue(&queue);
                assert!((1..=PAGE_MAX).contains(&window.count) && (1..=4 << 20).contains(&bytes));
            }
            Request::Leases { queue, window, .. } => {
                self.queue(&queue);
                assert!((1..=PAGE_MAX).contains(&window.count));
            }
            Request::ReceiveTimeout(_) | Request::StartWatch { .. } | Request::StartBackup { .. } => {}
            Request::MoveMessages { .. }
            | Request::DeleteMessages { .. }
            | Request::PromoteMessages { .. } => {
                panic!("the queue is empty, so no message can be selected");
            }
        }
    }

    fn binding(&mut self, topic: &TopicName, binding: &NamedBinding) {
        let NamedBinding { queue, pattern, attributes: required } = binding;
        self.topic(topic);
        self.queue(queue);
        assert_eq!(queue.namespace(), topic.namespace());
        let text = pattern.to_string();
        assert!(text.len() <= 255);
        assert_eq!(text.parse::<RoutingPattern>().as_ref(), Ok(pattern));
        attributes(required, 16, 4 << 10);
    }

    fn message(&self, content: &Content) {
        assert!(content.message().len() <= self.bounds.message_bytes);
        assert!(content.envelope().is_none_or(|envelope| envelope.delay <= DELAY_MAX));
        // Exercises the code that parses stored messages without fully decoding them.
        let _ = dead_letter_source(content);
    }

    fn options(&self, options: &ConsumerOptions, messages: u32, bytes: u64) {
        if options.credit != Credit::default() {
            assert!((1..=messages).contains(&options.credit.messages));
            assert!((1..=bytes).contains(&options.credit.bytes));
        }
        options.lease_duration.iter().for_each(lease);
        assert!(options.consumer.name.len() <= 128);
    }

    fn settings(&mut self, queue: &QueueName, settings: &QueueSettings) {
        self.queue(queue);
        lease(&settings.lease_duration);
        assert!(settings.deduplication_window <= DEDUPLICATION_MAX);
        if let Some(RetryBackoff { initial, multiplier_thousandths, max }) = settings.retry_backoff {
            assert!((Duration(1)..=max).contains(&initial) && max <= RETRY_DELAY_MAX);
            assert!((1000..=1_000_000).contains(&multiplier_thousandths));
        }
        if let Some(dead) = &settings.dead_letter_queue {
            self.queue(dead);
            assert_eq!(dead.namespace(), queue.namespace());
        }
    }

    fn queue(&mut self, name: &QueueName) {
        assert_eq!(name.as_str().parse().as_ref(), Ok(name));
        self.names.push(name.to_string());
    }

    fn topic(&mut self, name: &TopicName) {
        assert_eq!(name.as_str().parse().as_ref(), Ok(name));
        self.names.push(name.to_string());
    }
}

fn settlement(receipts: &[Result<Receipt, ReceiptFailure>], kind: &Settlement) {
    for receipt in receipts.iter().flatten() {
        assert_eq!(receipt.to_string().parse(), Ok(*receipt));
    }
    match kind {
        Settlement::Ack => {}
        Settlement::Nack { retry, reason } => {
            assert!(reason.len() <= 1 << 10);
            match retry {
                Retry::After(delay) => assert!(*delay <= RETRY_DELAY_MAX),
                Retry::Backoff | Retry::Never | Retry::Unstarted => {}
            }
        }
        Settlement::Extend(duration) => duration.iter().for_each(lease),
    }
}

fn lease(duration: &Duration) {
    assert!((LEASE_MIN..=LEASE_MAX).contains(duration));
}

fn key(key: &RoutingKey) {
    let text = key.words().collect::<Vec<_>>().join(".");
    assert!(text.len() <= 255);
    assert_eq!(text.parse::<RoutingKey>().as_ref(), Ok(key));
}

fn attributes(attributes: &Attributes, count: usize, bytes: usize) {
    assert!(attributes.len() <= count);
    assert!(attributes.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() <= bytes);
    assert!(attributes.keys().all(|key| !key.is_empty() && !key.starts_with("bbq-")));
}

fn empty(name: QueueName) -> QueueView {
    let record = QueueRecord {
        id: QueueId(1),
        name,
        settings: QueueSettings::default(),
        created_at: Timestamp(0),
        sub_queues: SubQueues::default(),
        next_sequence: Sequence(1),
        deduplication_start: Sequence(1),
        message_ttl_end: Sequence(1),
    };
    QueueView { record, depth: Depth::default(), consumers: 0 }
}
