//! The `bbq-namespace` header, by which a proxy chooses the cluster, must agree with the request.

use bbq_client::proto::{self, publish_request::Target};
use bbq_harness::Server;
use bbq_harness::raw::{Raw, assert_invalid_field, expect_status};
use tonic::{Code, Request};

fn routed<T>(namespace: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("bbq-namespace", namespace.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_was_routed_for_another_namespace_does_nothing() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut raw = Raw::connect(&server).await;
    for queue in ["shop/orders", "orders"] {
        client.ensure_queue(queue).await.unwrap();
    }
    client.create_topic("shop/news").await.unwrap();
    let publish = |target| proto::PublishRequest {
        target: Some(target),
        messages: vec![proto::Message::default()],
        ..Default::default()
    };
    let to_queue = |name: &str| publish(Target::Queue(name.to_owned()));
    let create = proto::CreateQueueRequest { name: "shop/new".to_owned(), ..Default::default() };
    let transact = proto::TransactRequest { publishes: vec![to_queue("shop/orders")], ..Default::default() };
    for (code, reason, _, message) in [
        expect_status(raw.queues.publish(routed("mail", to_queue("shop/orders"))).await),
        expect_status(raw.queues.publish(routed("", to_queue("shop/orders"))).await),
        expect_status(raw.queues.publish(routed("shop", to_queue("orders"))).await),
        expect_status(
            raw.queues.publish(routed("sho", publish(Target::Topic("shop/news".to_owned())))).await,
        ),
        expect_status(raw.queues.transact(routed("mail", transact)).await),
        expect_status(raw.admin.create_queue(routed("mail", create)).await),
    ] {
        assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "NAMESPACE_MISMATCH"), "{message}");
    }
    assert!(client.get_queue("shop/new").await.is_err());
    for (namespace, queue) in [("shop", "shop/orders"), ("", "orders")] {
        let response = raw.queues.publish(routed(namespace, to_queue(queue))).await.unwrap();
        assert_eq!(response.into_inner().results[0].sequence, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_cannot_target_a_queue_in_another_namespace() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut raw = Raw::connect(&server).await;
    client.ensure_queue("shop/orders").await.unwrap();
    let create = |name: &str| proto::CreateScheduleRequest {
        name: name.to_owned(),
        spec: Some(proto::ScheduleSpec::new("@daily", "shop/orders")),
        ..Default::default()
    };
    for (namespace, name) in [("shop", "mail/daily"), ("mail", "shop/daily")] {
        let (code, reason, _, message) =
            expect_status(raw.admin.create_schedule(routed(namespace, create(name))).await);
        assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "NAMESPACE_MISMATCH"), "{message}");
    }
    // If the header is absent or agrees with the schedule's name, the error blames the queue.
    for request in [Request::new(create("mail/daily")), routed("mail", create("mail/daily"))] {
        assert_invalid_field(raw.admin.create_schedule(request).await, "spec.queue");
    }
    for name in ["mail/daily", "shop/daily"] {
        assert!(client.get_schedule(name).await.is_err(), "{name}");
    }
    raw.admin.create_schedule(routed("shop", create("shop/daily"))).await.unwrap();
}
