//! A stub broker for fuzzing the service layer.
//!
//! It asserts that every request that reaches it is within the bounds of `docs/reference/api.md`, and
//! executes none of them. Every call fails as in a shutdown, except that looking up a queue returns an empty
//! one.

use std::any::Any;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bbq_engine::Depth;
use bbq_types::{
    Attributes, Content, Credit, DEDUPLICATION_MAX, DELAY_MAX, LEASE_MAX, LEASE_MIN, Millis, QueueId,
    QueueName, QueueRecord, QueueSettings, RETRY_DELAY_MAX, Receipt, ReceiptFailure, Retry, RetryBackoff,
    RoutingKey, RoutingPattern, Timestamp, TopicName,
};
use tokio::sync::mpsc;

use super::admin::consumers::ConsumerListRequest;
use super::admin::explain::requests::ExplainRequest;
use super::admin::peek::requests::PeekRequest;
use super::admin::requests::{HoldRequest, QueueRequest};
use super::admin::tokens::TokenRequest;
use super::admin::topics::NamedBinding;
use super::admin::topics::TopicRequest;
use super::clock::ClockView;
use super::cron::requests::ScheduleRequest;
use super::dispatch::requests::{ConsumerRequest, ReceiveTimeout};
use super::dispatch::types::{ConsumerOptions, Settlement};
use super::handle::{Handle, HandleState};
use super::inbox::{QueuedRequest, SharedInbox};
use super::jobs::requests::JobRequest;
use super::maintenance::attributes::dead_letter_source;
use super::maintenance::requests::MaintenanceRequest;
use super::publish::requests::PublishRequest;
use super::publish::types::{Atomicity, PublishCall, Target, TargetRange};
use super::request::Request;
use super::stats::queue_view::QueueView;
use super::stats::requests::StatsRequest;
use super::stats::snapshots::{QueueMetrics, StatsPublisher};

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
        let mut unchecked: Option<Box<dyn Any>> = Some(request.body);
        self.check_if(&mut unchecked, Self::check_consumer_request);
        self.check_if(&mut unchecked, Self::check_job_request);
        self.check_if(&mut unchecked, Self::check_queue_request);
        self.check_if(&mut unchecked, Self::check_maintenance_request);
        self.check_if(&mut unchecked, Self::check_hold_request);
        self.check_if(&mut unchecked, Self::check_peek_request);
        self.check_if(&mut unchecked, Self::check_explain_request);
        self.check_if(&mut unchecked, Self::check_topic_request);
        self.check_if(&mut unchecked, Self::check_schedule_request);
        self.check_if(&mut unchecked, |this, ConsumerListRequest::Consumers { queue, .. }| {
            queue.iter().for_each(|queue| this.check_queue(queue));
        });
        self.check_if(&mut unchecked, |_, PublishRequest::IsRepeat { reply, .. }| _ = reply.send(Ok(false)));
        let has_no_bounds = |request: Box<dyn Any>| {
            request.is::<ReceiveTimeout>() || request.is::<TokenRequest>() || request.is::<StatsRequest>()
        };
        // A `MessageRequest` fails here too: the queue is empty, so no message can be selected.
        assert!(unchecked.is_none_or(has_no_bounds), "the stub has no check for this feature's requests");
    }

    /// Takes the request out of `unchecked` and passes it to `check`, if the request is an `R`.
    fn check_if<R: Any>(&mut self, unchecked: &mut Option<Box<dyn Any>>, check: impl FnOnce(&mut Self, R)) {
        match unchecked.take().map(<Box<dyn Any>>::downcast) {
            Some(Ok(request)) => check(self, *request),
            Some(Err(other)) => *unchecked = Some(other),
            None => {}
        }
    }

    fn check_consumer_request(&mut self, request: ConsumerRequest) {
        match request {
            ConsumerRequest::Subscribe { queue, options, .. } => {
                self.check_queue(&queue);
                self.check_options(&options, self.bounds.in_flight_messages, self.bounds.in_flight_bytes);
            }
            ConsumerRequest::Receive { queue, options, .. } => {
                self.check_queue(&queue);
                self.check_options(&options, 1000, RESPONSE_BYTES_MAX);
            }
            ConsumerRequest::Settle { queue, receipts, settlement: kind, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
                check_settlement(&receipts, &kind);
            }
            ConsumerRequest::Leave { queue, receipts, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&receipts.len()));
            }
            ConsumerRequest::SuspendLeases { .. } | ConsumerRequest::ResumeLeases { .. } => {
                unreachable!("no RPC sends these")
            }
            ConsumerRequest::Heartbeat { queue, heartbeat, .. } => {
                self.check_queue(&queue);
                heartbeat.settlements.iter().for_each(|(kind, receipts)| check_settlement(receipts, kind));
            }
        }
    }

    fn check_job_request(&mut self, request: JobRequest) {
        match request {
            JobRequest::GetJob { job, .. } | JobRequest::CancelJob { job, .. } => {
                self.check_queue(&job.queue);
                assert!((1..=256).contains(&job.id.len()));
            }
            JobRequest::Progress { queue, progress, .. } => {
                self.check_queue(&queue);
                assert!(progress.iter().all(|(_, progress)| progress.len() <= bbq_types::PROGRESS_BYTES_MAX));
            }
            JobRequest::Outcomes { queue, page_request, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
        }
    }

    fn check_queue_request(&mut self, request: QueueRequest) {
        match request {
            QueueRequest::Create { queue, new: super::NewQueue { settings, .. }, .. } => {
                self.check_settings(&queue, &settings);
                assert_eq!(settings.check(), Ok(()));
            }
            QueueRequest::Update { queue, patch, .. } => {
                self.check_settings(&queue, &patch.settings);
                assert!(!patch.fields.is_empty() || patch.labels != bbq_types::LabelChange::default());
                let masked = QueueSettings::default().with(&patch.settings, &patch.fields);
                assert_eq!(masked, patch.settings, "fields outside the update mask must keep their defaults");
            }
            QueueRequest::Show { queue, reply } => {
                self.check_queue(&queue);
                let _ = reply.send(Ok(empty_queue_view(queue)));
            }
            QueueRequest::Delete { queue, .. } => self.check_queue(&queue),
            QueueRequest::List { page_request, .. } => assert!((1..=PAGE_MAX).contains(&page_request.count)),
        }
    }

    fn check_maintenance_request(&mut self, request: MaintenanceRequest) {
        match request {
            MaintenanceRequest::EnsureDeadLetterQueue { queue, reply } => {
                self.check_queue(&queue);
                let _ = reply.send(Ok(()));
            }
            MaintenanceRequest::Purge { queue, .. } => self.check_queue(&queue),
            MaintenanceRequest::StartBackup { .. } => {}
        }
    }

    fn check_hold_request(&mut self, request: HoldRequest) {
        match request {
            HoldRequest::Holds { queue, .. } => self.check_queue(&queue),
            HoldRequest::UpdateHold { queue, group, change, .. } => {
                self.check_queue(&queue);
                let (bbq_types::Group::Kind(text) | bbq_types::Group::Key { text, .. }) = group;
                assert!((1..=256).contains(&text.len()) && change != super::HoldChange::default());
            }
        }
    }

    fn check_peek_request(&mut self, request: PeekRequest) {
        match request {
            PeekRequest::Oldest { queue, .. } => self.check_queue(&queue),
            PeekRequest::Find { queue, sequences, bytes, .. } => {
                self.check_queue(&queue);
                assert!((1..=self.bounds.items).contains(&sequences.len()) && (1..=4 << 20).contains(&bytes));
            }
            PeekRequest::Peek { queue, page_request, bytes, .. }
            | PeekRequest::PeekFailed { queue, page_request, bytes, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count) && (1..=4 << 20).contains(&bytes));
            }
            PeekRequest::Leases { queue, page_request, .. } => {
                self.check_queue(&queue);
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
        }
    }

    fn check_explain_request(&mut self, request: ExplainRequest) {
        match request {
            ExplainRequest::Explain { queue, message, .. } => {
                self.check_queue(&queue);
                assert!(message.is_none(), "the queue is empty: there is no message to explain");
            }
            ExplainRequest::ExplainMissing { queue, .. } => self.check_queue(&queue),
            ExplainRequest::ExplainRoute { topic, .. } => self.check_topic(&topic),
        }
    }

    fn check_topic_request(&mut self, request: TopicRequest) {
        match request {
            TopicRequest::CreateTopic { topic, .. }
            | TopicRequest::UpdateTopic { topic, .. }
            | TopicRequest::DeleteTopic { topic, .. } => self.check_topic(&topic),
            TopicRequest::Bind { topic, binding, .. } | TopicRequest::Unbind { topic, binding, .. } => {
                self.check_binding(&topic, &binding);
            }
            TopicRequest::ListTopics { page_request, .. } => {
                assert!((1..=PAGE_MAX).contains(&page_request.count));
            }
        }
    }

    fn check_schedule_request(&mut self, request: ScheduleRequest) {
        match request {
            ScheduleRequest::ScheduleMessage { queue, .. }
            | ScheduleRequest::DeleteSchedule { queue, .. } => {
                self.check_queue(&queue);
            }
            ScheduleRequest::ListSchedules { queue, .. } => {
                queue.iter().for_each(|queue| self.check_queue(queue));
            }
            ScheduleRequest::PutSchedule { name, spec, .. } => {
                self.check_queue(&spec.queue);
                self.check_message(&spec.message);
                assert_eq!(name.namespace(), spec.queue.namespace());
                assert!(super::Timetable::parse(&spec.cron, &spec.time_zone).is_ok());
            }
            ScheduleRequest::ShowSchedule { .. } => {}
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
