//! Request validation: an invalid field is rejected by name, and no field is silently ignored.

use bbq_client::proto::{self, publish_request::Target};
use bbq_harness::raw::{Raw, assert_invalid_field, assert_unknown_field, expect_status};
use bbq_harness::{Server, within};
use prost_types::Duration;
use tonic::Code;
use tonic_types::StatusExt as _;

async fn server_with_queue() -> (Server, Raw) {
    let server = Server::start().await;
    let mut raw = Raw::connect(&server).await;
    let request = proto::CreateQueueRequest { name: "q".to_owned(), settings: None, ..Default::default() };
    raw.admin.create_queue(request).await.unwrap();
    (server, raw)
}

/// Returns the number of ready messages.
async fn ready(raw: &mut Raw) -> u64 {
    let request = proto::GetQueueRequest { name: "q".to_owned() };
    let queue = raw.admin.get_queue(request).await.unwrap().into_inner().queue.unwrap();
    queue.stats.unwrap().ready
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_setting_is_rejected_by_name() {
    use proto::QueueSettings as Settings;
    let (_server, mut raw) = server_with_queue().await;
    let negative = Some(Duration { seconds: -1, nanos: 0 });
    let two_days = Some(Duration { seconds: 172_800, nanos: 0 });
    let two_months = Some(Duration { seconds: 60 * 86_400, nanos: 0 });
    let backoff = proto::RetryBackoff { initial: negative, multiplier: 2.0, max: None };
    for (field, settings) in [
        ("lease_duration", Settings { lease_duration: Some(Duration::default()), ..Default::default() }),
        ("max_attempts", Settings { max_attempts: Some(3), delivery: 2, ..Default::default() }),
        ("retry_backoff.initial", Settings { retry_backoff: Some(backoff), ..Default::default() }),
        ("dead_letter_queue", Settings { dead_letter_queue: "a b".to_owned(), ..Default::default() }),
        ("dead_letter_queue", Settings { dead_letter_queue: "other/dead".to_owned(), ..Default::default() }),
        ("time_to_live", Settings { time_to_live: negative, ..Default::default() }),
        ("delay", Settings { delay: negative, ..Default::default() }),
        ("delay", Settings { delay: two_months, ..Default::default() }),
        ("delay", Settings { delay: two_days, time_to_live: two_days, ..Default::default() }),
        ("processing_timeout", Settings { processing_timeout: two_months, ..Default::default() }),
        ("overflow", Settings { overflow: proto::Overflow::DropOldest.into(), ..Default::default() }),
        ("deduplication_window", Settings { deduplication_window: two_days, ..Default::default() }),
    ] {
        let request = proto::CreateQueueRequest {
            name: "new".to_owned(),
            settings: Some(settings),
            ..Default::default()
        };
        assert_invalid_field(raw.admin.create_queue(request).await, &format!("settings.{field}"));
    }
    let missing = raw.admin.get_queue(proto::GetQueueRequest { name: "new".to_owned() }).await;
    assert_eq!(expect_status(missing).0, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_only_a_newer_server_could_know_is_rejected_by_name() {
    use proto::QueueSettings as Settings;
    let (_server, mut raw) = server_with_queue().await;
    for (field, settings) in [
        ("ordering", Settings { ordering: 99, ..Default::default() }),
        ("delivery", Settings { delivery: 99, ..Default::default() }),
        ("durability", Settings { durability: 99, ..Default::default() }),
        ("overflow", Settings { overflow: 99, ..Default::default() }),
    ] {
        let request = proto::CreateQueueRequest {
            name: "new".to_owned(),
            settings: Some(settings),
            ..Default::default()
        };
        let dry_run = proto::CreateQueueRequest { validate_only: true, ..request.clone() };
        for request in [dry_run, request] {
            assert_unknown_field(raw.admin.create_queue(request).await, &format!("settings.{field}"));
        }
    }
    for paths in [vec!["paused".to_owned(), "colour".to_owned()], vec!["retry_backoff.max".to_owned()]] {
        let update_mask = Some(prost_types::FieldMask { paths });
        let request = proto::UpdateQueueRequest { name: "q".to_owned(), update_mask, ..Default::default() };
        assert_unknown_field(raw.admin.update_queue(request).await, "update_mask");
    }
    let selector = Some(proto::MessageSelector { state: 99, ..Default::default() });
    let request = proto::PeekMessagesRequest { queue: "q".to_owned(), selector, ..Default::default() };
    assert_unknown_field(raw.admin.peek_messages(request).await, "selector.state");

    let publish = proto::PublishRequest {
        target: Some(Target::Queue("q".to_owned())),
        messages: vec![proto::Message::default(), proto::Message { if_exists: 99, ..Default::default() }],
        ..Default::default()
    };
    assert_unknown_field(raw.queues.publish(publish.clone()).await, "messages[1].if_exists");
    let transaction = proto::TransactRequest { publishes: vec![publish.clone()], ..Default::default() };
    assert_eq!(expect_status(raw.queues.transact(transaction).await).1, "UNKNOWN_FIELD");
    assert_eq!(ready(&mut raw).await, 0);

    let independent = proto::PublishRequest { independent: true, ..publish };
    let results = raw.queues.publish(independent).await.unwrap().into_inner().results;
    assert_eq!(results[1].error.as_ref().unwrap().reason, "UNKNOWN_FIELD");
    assert_eq!(ready(&mut raw).await, 1);
}

/// One invalid message fails the whole call.
#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_message_field_is_rejected_with_its_index() {
    use proto::Message;
    let (_server, mut raw) = server_with_queue().await;
    let second = Some(Duration { seconds: 1, nanos: 0 });
    let negative = Some(Duration { seconds: -1, nanos: 0 });
    let eleven_years = Some(Duration { seconds: 11 * 365 * 86_400, nanos: 0 });
    let attributes =
        |key: String, value: String| Message { attributes: [(key, value)].into(), ..Default::default() };
    let many = (0..65).map(|n| (n.to_string(), String::new())).collect();
    for (field, message) in [
        ("ordering_key", Message { ordering_key: "k".repeat(257), ..Default::default() }),
        ("priority", Message { priority: 10, ..Default::default() }),
        ("delay", Message { delay: eleven_years, ..Default::default() }),
        ("time_to_live", Message { time_to_live: negative, ..Default::default() }),
        ("time_to_live", Message { time_to_live: Some(Duration::default()), ..Default::default() }),
        ("delay", Message { time_to_live: second, delay: second, ..Default::default() }),
        ("deduplication_id", Message { deduplication_id: "d".repeat(257), ..Default::default() }),
        ("attributes", attributes("bbq-reason".to_owned(), String::new())),
        ("attributes", attributes(String::new(), String::new())),
        ("attributes", attributes("k".to_owned(), "v".repeat(64 << 10))),
        ("attributes", Message { attributes: many, ..Default::default() }),
    ] {
        let messages =
            vec![Message { body: bytes::Bytes::from_static(b"good"), ..Default::default() }, message];
        let request = proto::PublishRequest {
            target: Some(Target::Queue("q".to_owned())),
            messages,
            ..Default::default()
        };
        assert_invalid_field(raw.queues.publish(request).await, &format!("messages[1].{field}"));
    }
    assert_eq!(ready(&mut raw).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_without_queue_or_messages_is_refused() {
    let (_server, mut raw) = server_with_queue().await;
    let target = Some(Target::Queue("q".to_owned()));
    let messages = vec![proto::Message::default()];
    let none = proto::PublishRequest { target: None, messages: messages.clone(), ..Default::default() };
    assert_invalid_field(raw.queues.publish(none).await, "queue");
    let empty = proto::PublishRequest { target: target.clone(), ..Default::default() };
    assert_invalid_field(raw.queues.publish(empty).await, "messages");
    let routed = proto::PublishRequest {
        target: target.clone(),
        routing_key: "a.b".to_owned(),
        messages,
        ..Default::default()
    };
    assert_invalid_field(raw.queues.publish(routed).await, "routing_key");
    let messages = vec![proto::Message::default(); 10_001];
    let outcome = raw.queues.publish(proto::PublishRequest { target, messages, ..Default::default() }).await;
    let (code, reason, field, message) = expect_status(outcome);
    assert_eq!(
        (code, reason.as_str(), field.as_str()),
        (Code::ResourceExhausted, "LIMIT_EXCEEDED", "messages")
    );
    assert!(message.contains("10000") && message.contains("limits.batch_items"), "{message}");
    assert_eq!(ready(&mut raw).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_consumer_field_is_rejected_by_name() {
    let (_server, mut raw) = server_with_queue().await;
    let half_second = Some(Duration { seconds: 0, nanos: 500_000_000 });
    let day = Some(Duration { seconds: 86_400, nanos: 0 });
    let queue = || "q".to_owned();
    let long = "n".repeat(129);
    for (field, request) in [
        ("max_in_flight", proto::SubscribeRequest { max_in_flight: 10_001, ..Default::default() }),
        (
            "max_in_flight_bytes",
            proto::SubscribeRequest { max_in_flight_bytes: u64::MAX, ..Default::default() },
        ),
        ("lease_duration", proto::SubscribeRequest { lease_duration: half_second, ..Default::default() }),
        ("consumer_name", proto::SubscribeRequest { consumer_name: long.clone(), ..Default::default() }),
    ] {
        let request = proto::SubscribeRequest { queue: queue(), ..request };
        assert_invalid_field(within(field, raw.queues.subscribe(request)).await, field);
    }
    for (field, request) in [
        ("max_messages", proto::ReceiveRequest { max_messages: 1001, ..Default::default() }),
        ("wait", proto::ReceiveRequest { wait: day, ..Default::default() }),
        ("lease_duration", proto::ReceiveRequest { lease_duration: day, ..Default::default() }),
        ("consumer_name", proto::ReceiveRequest { consumer_name: long.clone(), ..Default::default() }),
    ] {
        let request = proto::ReceiveRequest { queue: queue(), ..request };
        assert_invalid_field(within(field, raw.queues.receive(request)).await, field);
    }
    let negative = Some(Duration { seconds: -1, nanos: 0 });
    let request = proto::ReceiveRequest { queue: queue(), wait: negative, ..Default::default() };
    let response = within("a wait that has passed", raw.queues.receive(request)).await.unwrap();
    assert_eq!(response.into_inner().deliveries, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_settlement_is_rejected_only_if_it_is_ambiguous_or_has_the_wrong_number_of_receipts() {
    let (_server, mut raw) = server_with_queue().await;
    let year = Some(Duration { seconds: 365 * 86_400, nanos: 0 });
    let queue = || "q".to_owned();
    let receipts = || vec!["1.1.1.1".to_owned()];
    let nack = || proto::NackRequest { queue: queue(), receipts: receipts(), ..Default::default() };
    let dead_letter = i32::from(proto::NackAction::DeadLetter);
    for request in [
        proto::NackRequest { delay: year, ..nack() },
        proto::NackRequest { delay: Some(Duration::default()), action: dead_letter, ..nack() },
        proto::NackRequest { action: 99, ..nack() },
        proto::NackRequest { reason: "y".repeat(1025), ..nack() },
    ] {
        raw.queues.nack(request).await.unwrap();
    }
    let request = proto::ExtendRequest {
        queue: queue(),
        receipts: receipts(),
        lease_duration: year,
        ..Default::default()
    };
    raw.queues.extend(request.clone()).await.unwrap();
    assert_invalid_field(
        raw.queues.extend(proto::ExtendRequest { start: true, ..request }).await,
        "lease_duration",
    );
    let request = proto::NackRequest { delay: year, action: dead_letter, ..nack() };
    assert_eq!(expect_status(raw.queues.nack(request).await).0, Code::InvalidArgument);
    let request = proto::AckRequest { queue: queue(), receipts: Vec::new(), ..Default::default() };
    assert_invalid_field(raw.queues.ack(request).await, "receipts");
    let request =
        proto::AckRequest { queue: queue(), receipts: vec![String::new(); 10_001], ..Default::default() };
    assert_eq!(expect_status(raw.queues.ack(request).await).0, Code::ResourceExhausted);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_admin_field_is_rejected_by_name() {
    let (_server, mut raw) = server_with_queue().await;
    let admin = &mut raw.admin;
    let request = proto::ListQueuesRequest { page_size: 1001, ..Default::default() };
    assert_invalid_field(admin.list_queues(request).await, "page_size");
    let request = proto::ListQueuesRequest { page_token: "no name!".to_owned(), ..Default::default() };
    assert_invalid_field(admin.list_queues(request).await, "page_token");
    let queue = || "q".to_owned();
    for (field, request) in [
        ("page_size", proto::PeekMessagesRequest { page_size: 1001, ..Default::default() }),
        ("page_token", proto::PeekMessagesRequest { page_token: "x".to_owned(), ..Default::default() }),
    ] {
        assert_invalid_field(
            admin.peek_messages(proto::PeekMessagesRequest { queue: queue(), ..request }).await,
            field,
        );
    }
    let request = proto::UpdateQueueRequest { name: queue(), ..Default::default() };
    assert_invalid_field(admin.update_queue(request).await, "update_mask");
    for (field, request) in [
        (
            "selector.source_queue",
            proto::RedriveMessagesRequest {
                selector: Some(proto::MessageSelector {
                    source_queue: "a b".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            },
        ),
        ("target_queue", proto::RedriveMessagesRequest { target_queue: queue(), ..Default::default() }),
        (
            "target_queue",
            proto::RedriveMessagesRequest { target_queue: "n/q".to_owned(), ..Default::default() },
        ),
    ] {
        let request = proto::RedriveMessagesRequest { queue: queue(), ..request };
        assert_invalid_field(admin.redrive_messages(request).await, field);
    }
    let request = proto::ListLeasesRequest { queue: queue(), page_size: 1001, ..Default::default() };
    assert_invalid_field(admin.list_leases(request).await, "page_size");
    let grants =
        || vec![proto::Grant { permission: proto::Permission::Publish.into(), queue_pattern: String::new() }];
    let unspecified = vec![proto::Grant::default()];
    for (field, name, grants) in [
        ("name", String::new(), grants()),
        ("name", "n".repeat(129), grants()),
        ("grants", "n".to_owned(), Vec::new()),
        ("grants[0].permission", "n".to_owned(), unspecified),
    ] {
        let request = proto::CreateTokenRequest { name, grants, ..Default::default() };
        assert_invalid_field(admin.create_token(request).await, field);
    }
    let pattern = vec![proto::Grant { queue_pattern: "a b".to_owned(), ..grants().remove(0) }];
    let request = proto::CreateTokenRequest { name: "n".to_owned(), grants: pattern, ..Default::default() };
    assert_invalid_field(admin.create_token(request).await, "grants[0].queue_pattern");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_rejects_an_invalid_name() {
    let (_server, mut raw) = server_with_queue().await;
    let long = "x".repeat(129);
    for bad in ["", " ", "a b", "a/b/c", "/a", "a/", "ä", "a\nb", "a*", long.as_str()] {
        let name = || bad.to_owned();
        let queues = &mut raw.queues;
        let admin = &mut raw.admin;
        let target = Some(Target::Queue(name()));
        let messages = vec![proto::Message::default()];
        let publish = proto::PublishRequest { target, messages, ..Default::default() };
        assert_invalid_field(queues.publish(publish).await, "queue");
        let subscribe = proto::SubscribeRequest { queue: name(), ..Default::default() };
        assert_invalid_field(within("subscribing", queues.subscribe(subscribe)).await, "queue");
        let receive = proto::ReceiveRequest { queue: name(), ..Default::default() };
        assert_invalid_field(queues.receive(receive).await, "queue");
        let receipts = || vec!["1.1.1.1".to_owned()];
        let ack = proto::AckRequest { queue: name(), receipts: receipts(), ..Default::default() };
        assert_invalid_field(queues.ack(ack).await, "queue");
        let nack = proto::NackRequest { queue: name(), receipts: receipts(), ..Default::default() };
        assert_invalid_field(queues.nack(nack).await, "queue");
        let extend = proto::ExtendRequest { queue: name(), receipts: receipts(), ..Default::default() };
        assert_invalid_field(queues.extend(extend).await, "queue");
        assert_invalid_field(
            admin
                .create_queue(proto::CreateQueueRequest {
                    name: name(),
                    settings: None,
                    ..Default::default()
                })
                .await,
            "name",
        );
        assert_invalid_field(admin.get_queue(proto::GetQueueRequest { name: name() }).await, "name");
        assert_invalid_field(admin.delete_queue(proto::DeleteQueueRequest { name: name() }).await, "name");
        assert_invalid_field(admin.purge_queue(proto::PurgeQueueRequest { name: name() }).await, "name");
        let update = proto::UpdateQueueRequest { name: name(), ..Default::default() };
        assert_invalid_field(admin.update_queue(update).await, "name");
        let redrive = proto::RedriveMessagesRequest { queue: name(), ..Default::default() };
        assert_invalid_field(admin.redrive_messages(redrive).await, "queue");
        let peek = proto::PeekMessagesRequest { queue: name(), ..Default::default() };
        assert_invalid_field(admin.peek_messages(peek).await, "queue");
        let leases = proto::ListLeasesRequest { queue: name(), ..Default::default() };
        assert_invalid_field(admin.list_leases(leases).await, "queue");
        assert_invalid_field(admin.create_topic(proto::CreateTopicRequest { name: name() }).await, "name");
        assert_invalid_field(admin.delete_topic(proto::DeleteTopicRequest { name: name() }).await, "name");
        let update = proto::UpdateTopicRequest { name: name(), discard_unroutable: Some(true) };
        assert_invalid_field(admin.update_topic(update).await, "name");
        let bind = proto::CreateBindingRequest { topic: name(), binding: None };
        assert_invalid_field(admin.create_binding(bind).await, "topic");
        let unbind = proto::DeleteBindingRequest { topic: name(), binding: None };
        assert_invalid_field(admin.delete_binding(unbind).await, "topic");
    }
}

/// This is how a newer client detects an older server.
#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_path_is_unimplemented() {
    let (server, _raw) = server_with_queue().await;
    let channel = bbq_harness::raw::channel(&server).await;
    let mut grpc = tonic::client::Grpc::new(channel);
    for path in ["/bbq.v2.QueueService/Publish", "/bbq.v1.ClusterService/Later"] {
        let codec = tonic_prost::ProstCodec::<proto::BackupRequest, proto::BackupRequest>::default();
        grpc.ready().await.unwrap();
        let mut request = tonic::Request::new(proto::BackupRequest {});
        let token = server.profile().token.unwrap();
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        let status =
            grpc.unary(request, http::uri::PathAndQuery::from_static(path), codec).await.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(status.get_details_error_info().unwrap().reason, "METHOD_NOT_FOUND");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_needs_a_target_and_rejects_the_fields_of_the_other_one() {
    use proto::ExplainDeliveryRequest as Request;
    use proto::explain_delivery_request::Target::{Queue, Topic};

    let (_server, mut raw) = server_with_queue().await;
    let queue = Request { target: Some(Queue("q".to_owned())), ..Default::default() };
    let topic = Request { target: Some(Topic("t".to_owned())), ..Default::default() };
    for (field, request) in [
        ("queue", Request::default()),
        ("routing_key", Request { routing_key: "a".to_owned(), ..queue.clone() }),
        ("attributes", Request { attributes: [("k".to_owned(), "v".to_owned())].into(), ..queue }),
        ("sequence", Request { sequence: 1, ..topic }),
    ] {
        assert_invalid_field(raw.admin.explain_delivery(request).await, field);
    }
}
