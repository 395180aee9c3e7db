//! A broker that hears what is asked of it, looks whether that is within the bounds of `docs/protocol.md`, and does none of it.
//!
//! It answers each call with "draining". Only a queue that somebody wants to see is there, and empty.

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
use super::inbox::{Handle, HandleState, InboxSender, Request, TopicRequest};
use super::maintenance::dead_letters::dead_letter_source;
use super::stats::{QueueMetrics, StatsCopier};
use super::types::{Address, ConsumerOptions, NamedBinding, PublishCall, QueueView, Settlement, Target};

/// The most of an answer.
const ANSWER_BYTES: u64 = 4 << 20;
/// The most rows of a page.
const PAGE_MAX: usize = 1000;

/// Bounds that a server's owner sets.
pub struct ConfiguredBounds {
    /// The whole message.
    pub message_bytes: usize,
    /// Messages and receipts of a call.
    pub items: usize,
    pub in_flight_messages: u32,
    /// The same in bytes.
    pub in_flight_bytes: u64,
}

/// The other end of a handle.
pub struct Listener {
    entrance: Arc<InboxSender>,
    bounds: ConfiguredBounds,
    /// How often something was asked.
    pub questions: usize,
    /// The queues and topics that it was about.
    pub names: Vec<String>,
}

/// A way to no broker, and who listens there.
pub fn listen(bounds: ConfiguredBounds) -> (Handle, Listener) {
    let entrance = InboxSender::new(1, 64 << 20);
    let handle = Handle::new(HandleState {
        queue_metrics: QueueMetrics::channel(ClockView::default()).1,
        watch: StatsCopier::new(Arc::default()).1,
        entrance: Arc::clone(&entrance),
        // Nobody reads them, as if the broker had ended.
        notices: mpsc::unbounded_channel().0,
        holders: AtomicU64::new(0),
        stopped: Arc::new(OnceLock::new()),
        clock: ClockView::default(),
    });
    (handle, Listener { entrance, bounds, questions: 0, names: Vec::new() })
}

impl Listener {
    /// Listens until it is dropped.
    pub async fn listen(&mut self) -> std::convert::Infallible {
        loop {
            let entrance = Arc::clone(&self.entrance);
            if let Some((_, call)) = entrance.next_publish(|_| true) {
                self.call(call);
            } else if let Some((_, request)) = entrance.next_request() {
                self.request(request);
            } else {
                entrance.arrived().await;
            }
        }
    }

    fn call(&mut self, call: PublishCall) {
        self.questions += 1;
        let PublishCall { id, acks, addresses, messages, .. } = call;
        assert!(acks.len() + addresses.len() > 0);
        let mut namespaces = Vec::new();
        let mut items = messages.len();
        for (queue, receipts) in &acks {
            self.queue(queue);
            namespaces.push(queue.namespace());
            assert!(!receipts.is_empty());
            settlement(receipts, &Settlement::Ack);
            items += receipts.len();
        }
        for Address { target, count, attributes: some, .. } in &addresses {
            match target {
                Target::Queue(queue) => {
                    self.queue(queue);
                    namespaces.push(queue.namespace());
                }
                Target::Topic(topic, routing_key) => {
                    self.topic(topic);
                    namespaces.push(topic.namespace());
                    key(routing_key);
                    assert_eq!(some.len(), usize::try_from(*count).expect("it is small"));
                    some.iter().for_each(|some| attributes(some, 64, 64 << 10));
                }
            }
        }
        assert!(namespaces.iter().all(|namespace| *namespace == namespaces[0]));
        assert!((1..=self.bounds.items).contains(&items));
        assert_eq!(messages.is_empty(), addresses.is_empty());
        messages.iter().for_each(|content| self.message(content));
        if let Some(IdempotencyKey::Transaction(id)) = id {
            assert!((1..=256).contains(&id.name.id.len()));
            assert_eq!(id.name.namespace, namespaces[0]);
        }
    }

    fn request(&mut self, request: Request) {
        self.questions += 1;
        match request {
            Request::Topic(request) => self.topic_request(&request),
            Request::Subscribe { queue, terms, .. } => {
                self.queue(&queue);
                self.terms(&terms, self.bounds.in_flight_messages, self.bounds.in_flight_bytes);
            }
            Request::Receive { queue, terms, .. } => {
                self.queue(&queue);
                self.terms(&terms, 1000, ANSWER_BYTES);
            }
            Request::Settle { queue, receipts, what, .. } => {
                self.queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
                settlement(&receipts, &what);
            }
            Request::Create { queue, settings, .. } => {
                self.settings(&queue, &settings);
                assert_eq!(settings.check(), Ok(()));
            }
            Request::Update { queue, patch, .. } => {
                self.settings(&queue, &patch.settings);
                assert!(!patch.fields.is_empty());
                let named = QueueSettings::default().with(&patch.settings, &patch.fields);
                assert_eq!(named, patch.settings, "what the mask does not name is not looked at");
            }
            Request::Show { queue, reply } => {
                self.queue(&queue);
                // The caller may be gone.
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
            Request::List { window, .. } => assert!((1..=PAGE_MAX).contains(&window.count)),
            Request::Peek { queue, window, bytes, .. } => {
                self.queue(&queue);
                assert!((1..=PAGE_MAX).contains(&window.count) && (1..=4 << 20).contains(&bytes));
            }
            Request::Leases { queue, window, .. } => {
                self.queue(&queue);
                assert!((1..=PAGE_MAX).contains(&window.count));
            }
            Request::LastCall(_) | Request::Watch(_) | Request::Backup(_) => {}
            Request::Relocate { .. } | Request::DeleteMessages { .. } | Request::BringForward { .. } => {
                panic!("the queue is empty: there is nothing to choose");
            }
        }
    }

    fn topic_request(&mut self, request: &TopicRequest) {
        match request {
            TopicRequest::Create { topic, .. } | TopicRequest::Delete { topic, .. } => self.topic(topic),
            TopicRequest::Bind { topic, binding, .. } | TopicRequest::Unbind { topic, binding, .. } => {
                let NamedBinding { queue, pattern, attributes: wanted } = binding;
                self.topic(topic);
                self.queue(queue);
                assert_eq!(queue.namespace(), topic.namespace());
                let text = pattern.to_string();
                assert!(text.len() <= 255);
                assert_eq!(text.parse::<RoutingPattern>().as_ref(), Ok(pattern));
                attributes(wanted, 16, 4 << 10);
            }
            TopicRequest::List { window, .. } => assert!((1..=PAGE_MAX).contains(&window.count)),
        }
    }

    fn message(&self, content: &Content) {
        assert!(content.message().len() <= self.bounds.message_bytes);
        assert!(content.envelope().is_none_or(|envelope| envelope.delay <= DELAY_MAX));
        // It is read again where it lies, by those that take it apart without decoding.
        let _ = dead_letter_source(content);
    }

    fn terms(&self, terms: &ConsumerOptions, messages: u32, bytes: u64) {
        if terms.credit != Credit::default() {
            assert!((1..=messages).contains(&terms.credit.messages));
            assert!((1..=bytes).contains(&terms.credit.bytes));
        }
        terms.lease_duration.iter().for_each(lease);
        assert!(terms.consumer.name.len() <= 128);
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

fn settlement(receipts: &[Result<Receipt, ReceiptFailure>], what: &Settlement) {
    for receipt in receipts.iter().flatten() {
        assert_eq!(receipt.to_string().parse(), Ok(*receipt));
    }
    match what {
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
