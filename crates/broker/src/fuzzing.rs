//! A stub broker for fuzzing the service layer.
//!
//! It asserts that every request that reaches it is within the bounds of `docs/reference/api.md`, and
//! executes none of them. Every call fails as in a shutdown, except that looking up a queue returns an empty
//! one.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bbq_engine::Depth;
use bbq_types::{
    Attributes, Content, Credit, DEDUPLICATION_MAX, DELAY_MAX, LEASE_MAX, LEASE_MIN, Millis, QueueId,
    QueueName, QueueRecord, QueueSettings, RETRY_DELAY_MAX, Receipt, ReceiptFailure, Retry, RetryBackoff,
    RoutingKey, RoutingPattern, Timestamp, TopicName,
};
use tokio::sync::mpsc;

use super::clock::ClockView;
use super::handle::{Handle, HandleState, Request};
use super::inbox::{QueuedRequest, SharedInbox};
use super::maintenance::attributes::dead_letter_source;
use super::stats::snapshots::{QueueMetrics, StatsPublisher};
use super::types::{
    Atomicity, ConsumerOptions, NamedBinding, PublishCall, QueueView, Settlement, Target, TargetRange,
};

/// The largest response, in bytes.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
/// The largest page size.
const PAGE_MAX: usize = 1000;

/// The limits that come from the server's configuration.
pub struct ConfiguredBounds {
    /// The maximum size of one encoded message.
    pub message_bytes: usize,
    /// The maximum number of messages and receipts in one call.
    pub items: usize,
    pub in_flight_messages: u32,
    pub in_flight_bytes: u64,
}

/// The receiving end of the stub broker's inbox.
pub struct Listener {
    inbox: Arc<SharedInbox<Request>>,
    bounds: ConfiguredBounds,
    /// The number of requests received.
    pub request_count: usize,
    /// The queues and topics that the requests named.
    pub names: Vec<String>,
}

/// Creates a handle whose requests go to the returned listener.
pub fn listen(bounds: ConfiguredBounds) -> (Handle, Listener) {
    let inbox = SharedInbox::new(1, 64 << 20);
    let handle = Handle::new(HandleState {
        unsent_shares: super::dispatch::unsent::UnsentShares::new(1 << 30),
        oldest_reads: crate::limits::Coalescer::default(),
        read_permits: crate::limits::FairSemaphore::new(bbq_types::FairShare::new(32)),
        queue_metrics: QueueMetrics::channel(ClockView::default()).1,
        watch: StatsPublisher::new(Arc::default()).1,
        inbox: Arc::clone(&inbox),
        // Events are discarded, as if the broker had stopped.
        events: mpsc::unbounded_channel().0,
        next_lease_owner: AtomicU64::new(0),
        stop_reason: Arc::new(OnceLock::new()),
        clock: ClockView::default(),
        tokens: tokio::sync::watch::channel(bbq_types::RowTable::default()).1,
    });
    (handle, Listener { inbox, bounds, request_count: 0, names: Vec::new() })
}

impl Listener {
    /// Checks incoming requests until the future is dropped.
    pub async fn listen(&mut self) -> std::convert::Infallible {
        loop {
            let inbox = Arc::clone(&self.inbox);
            if let Some((_, call)) = inbox.next_publish(|_| true) {
                self.check_publish(call);
            } else if let Some(QueuedRequest { request, .. }) = inbox.next_request() {
                self.check_request(request);
            } else {
                inbox.wait_for_arrival().await;
            }
        }
    }

    fn check_publish(&mut self, call: PublishCall) {
        self.request_count += 1;
        let PublishCall { acks, targets, messages, atomicity, .. } = call;
        assert!(acks.len() + targets.len() > 0);
        let mut namespaces = Vec::new();
        let mut items = messages.len();
        for (queue, receipts) in &acks {
            self.check_queue(queue);
            namespaces.push(queue.namespace());
            assert!(!receipts.is_empty());
            check_settlement(receipts, &Settlement::Ack);
            items += receipts.len();
        }
        for TargetRange { target, count, attributes: per_message, .. } in &targets {
            match target {
                Target::Queue(queue) => {
                    self.check_queue(queue);
                    namespaces.push(queue.namespace());
                }
                Target::Topic(topic, routing_key) => {
                    self.check_topic(topic);
                    namespaces.push(topic.namespace());
                    check_routing_key(routing_key);
                    assert_eq!(per_message.len(), usize::try_from(*count).expect("the count fits in usize"));
                    for packed in per_message {
                        let pairs = packed.iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
                        check_attributes(&pairs.collect(), 64, 64 << 10);
                    }
                }
            }
        }
        assert!(namespaces.iter().all(|namespace| *namespace == namespaces[0]));
        assert!((1..=self.bounds.items).contains(&items));
        assert_eq!(messages.is_empty(), targets.is_empty());
        // An independent batch may hold invalid messages, which the service has marked for refusal.
        let invalid = match &atomicity {
            Atomicity::Atomic => &[][..],
            Atomicity::Independent { invalid, .. } => &invalid[..],
        };
        for (index, content) in (0..).zip(messages.iter()) {
            if invalid.binary_search_by_key(&index, |(index, _)| *index).is_err() {
                self.check_message(content);
            }
        }
    }

    fn check_request(&mut self, request: Request) {
        self.request_count += 1;
        match request {
            Request::Conditional(_, request) => self.check_request(*request),
            Request::CreateTopic { topic, .. }
            | Request::UpdateTopic { topic, .. }
            | Request::DeleteTopic { topic, .. } => {
                self.check_topic(&topic);
            }
            Request::Bind { topic, binding, .. } | Request::Unbind { topic, binding, .. } => {
                self.check_binding(&topic, &binding);
            }

            Request::Subscribe { queue, options, .. } => {
                self.check_queue(&queue);
                self.check_options(&options, self.bounds.in_flight_messages, self.bounds.in_flight_bytes);
            }
            Request::Receive { queue, options, .. } => {
                self.check_queue(&queue);
                self.check_options(&options, 1000, RESPONSE_BYTES_MAX);
            }
            Request::Settle { queue, receipts, settlement: kind, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
                check_settlement(&receipts, &kind);
            }
            Request::Leave { queue, receipts, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
            }
            Request::SuspendLeases { .. } | Request::ResumeLeases { .. } => {
                unreachable!("no RPC sends these")
            }
            Request::Heartbeat { queue, heartbeat, .. } => {
                self.check_queue(&queue);
                heartbeat.settlements.iter().for_each(|(kind, receipts)| check_settlement(receipts, kind));
            }
            Request::Create { queue, new: super::NewQueue { settings, .. }, .. } => {
                self.check_settings(&queue, &settings);
                assert_eq!(settings.check(), Ok(()));
            }
            Request::Update { queue, patch, .. } => {
                self.check_settings(&queue, &patch.settings);
                assert!(!patch.fields.is_empty() || patch.labels != bbq_types::LabelChange::default());
                let masked = QueueSettings::default().with(&patch.settings, &patch.fields);
                assert_eq!(masked, patch.settings, "fields outside the update mask must keep their defaults");
            }
            Request::EnsureDeadLetterQueue { queue, reply } => {
                self.check_queue(&queue);
                let _ = reply.send(Ok(()));
            }
            Request::Show { queue, reply } => {
                self.check_queue(&queue);
                let _ = reply.send(Ok(empty_queue_view(queue)));
            }
            Request::Delete { queue, .. } | Request::Purge { queue, .. } | Request::Oldest { queue, .. } => {
                self.check_queue(&queue);
            }
            Request::Holds { queue, .. } => self.check_queue(&queue),
            Request::UpdateHold { queue, group, change, .. } => {
                self.check_queue(&queue);
                let (bbq_types::Group::Kind(text) | bbq_types::Group::Key { text, .. }) = group;
                assert!((1..=256).contains(&text.len()) && change != super::HoldChange::default());
            }
            Request::Explain { queue, message, .. } => {
                self.check_queue(&queue);
                assert!(message.is_none(), "the queue is empty: there is no message to explain");
            }
            Request::Find { queue, sequences, bytes, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&sequences.len()) && (1..=4 << 20).contains(&bytes));
            }
            Request::List { page_request, .. } | Request::ListTopics { page_request, .. } => {
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
            Request::ExplainRoute { topic, .. } => self.check_topic(&topic),
            Request::ExplainMissing { queue, .. }
            | Request::ScheduleMessage { queue, .. }
            | Request::DeleteSchedule { queue, .. } => {
                self.check_queue(&queue);
            }
            Request::Consumers { queue, .. } | Request::ListSchedules { queue, .. } => {
                queue.iter().for_each(|queue| self.check_queue(queue));
            }
            Request::PutSchedule { name, spec, .. } => {
                self.check_queue(&spec.queue);
                self.check_message(&spec.message);
                assert_eq!(name.namespace(), spec.queue.namespace());
                assert!(super::Timetable::parse(&spec.cron, &spec.time_zone).is_ok());
            }
            Request::Peek { queue, page_request, bytes, .. }
            | Request::PeekFailed { queue, page_request, bytes, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count) && (1..=4 << 20).contains(&bytes));
            }
            Request::Leases { queue, page_request, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
            Request::GetJob { job, .. } | Request::CancelJob { job, .. } => {
                self.check_queue(&job.queue);
                assert!((1..=256).contains(&job.id.len()));
            }
            Request::Progress { queue, progress, .. } => {
                self.check_queue(&queue);
                assert!(progress.iter().all(|(_, progress)| progress.len() <= bbq_types::PROGRESS_BYTES_MAX));
            }
            Request::Outcomes { queue, page_request, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
            Request::IsRepeat { reply, .. } => _ = reply.send(Ok(false)),
            Request::ReceiveTimeout(_)
            | Request::RequireVersion { .. }
            | Request::ChangeTokens { .. }
            | Request::ForceTokens { .. }
            | Request::History { .. }
            | Request::ShowSchedule { .. }
            | Request::StartWatch { .. }
            | Request::StartBackup { .. } => {}
            Request::MoveMessages { .. }
            | Request::DeleteMessages { .. }
            | Request::PromoteMessages { .. } => {
                panic!("the queue is empty, so no message can be selected");
            }
        }
    }

    fn check_binding(&mut self, topic: &TopicName, binding: &NamedBinding) {
        let NamedBinding { queue, pattern, attributes: required } = binding;
        self.check_topic(topic);
        self.check_queue(queue);
        assert_eq!(queue.namespace(), topic.namespace());
        let text = pattern.to_string();
        assert!(text.len() <= 255);
        assert_eq!(text.parse::<RoutingPattern>().as_ref(), Ok(pattern));
        check_attributes(required, 16, 4 << 10);
    }

    fn check_message(&self, content: &Content) {
        assert!(content.message().len() <= self.bounds.message_bytes);
        assert!(content.envelope().is_none_or(|envelope| envelope.delay <= bbq_types::MESSAGE_DELAY_MAX));
        // Exercises the code that parses stored messages without fully decoding them.
        let _ = dead_letter_source(content);
    }

    fn check_options(&self, options: &ConsumerOptions, messages: u32, bytes: u64) {
        if options.credit != Credit::default() {
            assert!((1..=messages).contains(&options.credit.messages));
            assert!((1..=bytes).contains(&options.credit.bytes));
        }
        options.lease_duration.iter().for_each(check_lease_duration);
        assert!(options.consumer.name.len() <= 128);
    }

    fn check_settings(&mut self, queue: &QueueName, settings: &QueueSettings) {
        self.check_queue(queue);
        settings.lease_duration.iter().for_each(check_lease_duration);
        assert!(settings.deduplication_window <= DEDUPLICATION_MAX);
        assert!(settings.delay <= DELAY_MAX && settings.processing_timeout <= DELAY_MAX);
        if let Some(RetryBackoff { initial, multiplier_thousandths, max }) = settings.retry_backoff {
            assert!((Millis(1)..=max).contains(&initial) && max <= RETRY_DELAY_MAX);
            assert!((1000..=1_000_000).contains(&multiplier_thousandths));
        }
        if let Some(dead_letter_queue) = &settings.dead_letter_queue {
            self.check_queue(dead_letter_queue);
            assert_eq!(dead_letter_queue.namespace(), queue.namespace());
        }
    }

    fn check_queue(&mut self, name: &QueueName) {
        assert_eq!(name.as_str().parse().as_ref(), Ok(name));
        self.names.push(name.to_string());
    }

    fn check_topic(&mut self, name: &TopicName) {
        assert_eq!(name.as_str().parse().as_ref(), Ok(name));
        self.names.push(name.to_string());
    }
}

fn check_settlement(receipts: &[Result<Receipt, ReceiptFailure>], kind: &Settlement) {
    for receipt in receipts.iter().flatten() {
        assert_eq!(receipt.to_string().parse(), Ok(*receipt));
    }
    match kind {
        Settlement::Ack | Settlement::AckAnyAttempt | Settlement::Start => {}
        Settlement::AckWithResults(results) => {
            assert!(results.iter().all(|(_, result)| result.bytes() <= bbq_types::RESULT_BYTES_MAX));
        }
        Settlement::Nack { retry, reason } => {
            assert!(reason.len() <= 1 << 10);
            match retry {
                Retry::After(delay) | Retry::Snooze(delay) => assert!(*delay <= RETRY_DELAY_MAX),
                Retry::Backoff | Retry::Never | Retry::Unstarted => {}
            }
        }
        Settlement::Extend(duration) => duration.iter().for_each(check_lease_duration),
    }
}

fn check_lease_duration(duration: &Millis) {
    assert!((LEASE_MIN..=LEASE_MAX).contains(duration));
}

fn check_routing_key(key: &RoutingKey) {
    let text = key.words().collect::<Vec<_>>().join(".");
    assert!(text.len() <= 255);
    assert_eq!(text.parse::<RoutingKey>().as_ref(), Ok(key));
}

fn check_attributes(attributes: &Attributes, count: usize, bytes: usize) {
    assert!(attributes.len() <= count);
    assert!(attributes.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() <= bytes);
    assert!(attributes.keys().all(|key| !key.is_empty() && !key.starts_with("bbq-")));
}

fn empty_queue_view(name: QueueName) -> QueueView {
    let record = QueueRecord::new(QueueId(1), name, QueueSettings::default(), Timestamp(0));
    QueueView {
        footprint: Default::default(),
        record,
        depth: Depth::default(),
        consumers: 0,
        activity: super::Activity::default(),
        is_dead_letter_queue: true,
        waiting_keys: 0,
        holds: Default::default(),
        has_damage: false,
    }
}
