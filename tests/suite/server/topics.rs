//! Topics: a message is stored in every queue whose binding matches, or in none.

use std::collections::HashMap;

use bbq_client::proto::{self, Binding, Grant, Permission, QueueSettings};
use bbq_client::{Client, Error, Message, PageRequest, Transport};
use bbq_harness::raw::{Raw, assert_invalid_field, expect_status};
use bbq_harness::{Server, within};
use serde_json::json;
use tonic::Code;

fn by_pattern(queue: &str, pattern: &str) -> Binding {
    Binding { queue: queue.to_owned(), pattern: pattern.to_owned(), attributes: HashMap::new() }
}

fn by_attribute(queue: &str, key: &str, value: &str) -> Binding {
    Binding { attributes: [(key.to_owned(), value.to_owned())].into(), ..by_pattern(queue, "") }
}

async fn queues(client: &Client, names: &[&str]) {
    for name in names {
        client.create_queue(name, QueueSettings::default()).await.unwrap();
    }
}

/// Returns the sequence and body of each message in the queue.
async fn bodies(client: &Client, queue: &str) -> Vec<(u64, String)> {
    let page = PageRequest { size: 100, token: String::new() };
    let page = client.peek(queue, proto::MessageState::Unspecified, page).await.unwrap();
    let body = |message: proto::PeekedMessage| {
        let body = message.message.unwrap().body;
        (message.sequence, String::from_utf8(body.to_vec()).unwrap())
    };
    page.items.into_iter().map(body).collect()
}

/// Formats each destination as `queue:sequence`.
fn destinations(routed: &[proto::RoutedMessage]) -> Vec<String> {
    routed.iter().map(|one| format!("{}:{}", one.queue, one.sequence)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_lands_in_every_queue_that_matches_over_both_transports() {
    let server = Server::start().await;
    for (round, transport) in [Transport::Http3, Transport::Http2].into_iter().enumerate() {
        let client = server.client_over(transport).await;
        let name = |name: &str| format!("n{round}/{name}");
        let eu = name("eu");
        let all = name("all");
        let red = name("red");
        let topic = name("t");
        queues(&client, &[&eu, &all, &red]).await;
        assert_eq!(client.create_topic(&topic).await.unwrap().name, topic);
        client.create_topic(&topic).await.unwrap();
        client.create_binding(&topic, by_pattern(&eu, "orders.eu.*")).await.unwrap();
        for binding in
            [by_pattern(&all, "orders.#"), by_pattern(&all, "#"), by_attribute(&red, "color", "red")]
        {
            client.create_binding(&topic, binding.clone()).await.unwrap();
            client.create_binding(&topic, binding).await.unwrap();
        }
        let red_one = Message::new("b").attribute("color", "red").attribute("size", "1");
        let messages = vec![Message::new("a"), red_one, Message::new("c")];
        let routed = client.publish_all_to_topic(&topic, "orders.eu.created", messages).await.unwrap();
        let expected = [
            vec![format!("{eu}:1"), format!("{all}:1")],
            vec![format!("{eu}:2"), format!("{all}:2"), format!("{red}:1")],
            vec![format!("{eu}:3"), format!("{all}:3")],
        ];
        assert_eq!(routed.iter().map(|one| destinations(one)).collect::<Vec<_>>(), expected);
        assert_eq!(bodies(&client, &red).await, [(1, "b".to_owned())]);
        assert_eq!(bodies(&client, &eu).await.len(), 3);
        let other = client.publish_to_topic(&topic, "", "d").await.unwrap();
        assert_eq!(destinations(&other), [format!("{all}:4")]);

        client.delete_binding(&topic, by_pattern(&all, "#")).await.unwrap();
        let refused = client.publish_to_topic(&topic, "payments", "e").await.unwrap_err();
        assert_eq!(refused.reason(), Some("UNROUTABLE"), "{refused}");
        assert!(refused.to_string().contains(&format!("bbq topic update {topic} --discard-unroutable")));
        // Only the first message matches a binding, and the call is atomic.
        let partly = vec![Message::new("f").attribute("color", "red"), Message::new("g")];
        let refused = client.publish_all_to_topic(&topic, "payments", partly).await.unwrap_err();
        assert!(refused.to_string().contains("the attributes of messages[1]"), "{refused}");
        assert_eq!(bodies(&client, &red).await.len(), 1);
        assert!(client.update_topic(&topic, true).await.unwrap().discard_unroutable);
        assert!(client.create_topic(&topic).await.unwrap().discard_unroutable, "a creation changes nothing");
        assert!(client.publish_to_topic(&topic, "payments", "e").await.unwrap().is_empty());
        let twice = client.delete_binding(&topic, by_pattern(&all, "#")).await.unwrap_err();
        assert_eq!(twice.reason(), Some("BINDING_NOT_FOUND"), "{twice}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_bindings_and_routed_messages_survive_a_kill() {
    let mut server = Server::start().await;
    let client = server.client().await;
    queues(&client, &["q", "r"]).await;
    client.create_topic("t").await.unwrap();
    client.create_topic("gone").await.unwrap();
    client.create_binding("t", by_pattern("q", "a.#")).await.unwrap();
    client.create_binding("t", by_pattern("r", "b")).await.unwrap();
    client.create_binding("t", by_attribute("r", "k", "v")).await.unwrap();
    client.delete_binding("t", by_pattern("r", "b")).await.unwrap();
    client.create_binding("gone", by_pattern("q", "")).await.unwrap();
    client.delete_topic("gone").await.unwrap();
    client.update_topic("t", true).await.unwrap();
    client.publish_to_topic("t", "a.b", Message::new("x").attribute("k", "v")).await.unwrap();
    let before = client.all_topics().await.unwrap();
    server.kill().await;
    // Once from the journal, once from a checkpoint.
    for _ in 0..2 {
        server = server.restart_setup().start().await;
        let client = server.client().await;
        assert_eq!(client.all_topics().await.unwrap(), before);
        for queue in ["q", "r"] {
            assert_eq!(bodies(&client, queue).await, [(1, "x".to_owned())], "{queue}");
        }
        assert!(server.stop().await.success());
    }
    server = server.restart_setup().start().await;
    let client = server.client().await;
    assert_eq!(destinations(&client.publish_to_topic("t", "a", "y").await.unwrap()), ["q:2"]);
    server.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_missing_topic_or_bound_queue() {
    let server = Server::start().await;
    let client = server.client().await;
    queues(&client, &["q", "other/q"]).await;
    let reason = |error: Error| (error.reason().unwrap().to_owned(), error.to_string());
    for outcome in [
        client.create_binding("t", by_pattern("q", "a")).await,
        client.delete_binding("t", by_pattern("q", "a")).await,
        client.delete_topic("t").await,
        client.publish_to_topic("t", "a", "x").await.map(drop),
    ] {
        let (reason, message) = reason(outcome.unwrap_err());
        assert_eq!(reason, "TOPIC_NOT_FOUND");
        assert!(message.contains("no topic t") && message.contains("bbq topic create t"), "{message}");
    }
    client.create_topic("t").await.unwrap();
    let (missing, message) = reason(client.create_binding("t", by_pattern("nobody", "a")).await.unwrap_err());
    assert_eq!(missing, "QUEUE_NOT_FOUND", "{message}");
    client.create_binding("t", by_pattern("q", "orders.#")).await.unwrap();
    let error = client.delete_queue("q").await.unwrap_err();
    assert!(matches!(error, Error::FailedPrecondition(_)), "{error:?}");
    let (bound_to, message) = reason(error);
    assert_eq!(bound_to, "QUEUE_BOUND");
    for part in ["queue q", "topic t", "orders.#", "bbq topic unbind t q"] {
        assert!(message.contains(part), "{message}");
    }
    client.delete_topic("t").await.unwrap();
    client.delete_queue("q").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_field_is_refused_by_name() {
    let server = Server::start().await;
    queues(&server.client().await, &["q", "other/q"]).await;
    let mut raw = Raw::connect(&server).await;
    let create = proto::CreateTopicRequest { name: "a b".to_owned() };
    assert_invalid_field(raw.admin.create_topic(create).await, "name");
    raw.admin.create_topic(proto::CreateTopicRequest { name: "t".to_owned() }).await.unwrap();
    let many = (0..17).map(|n| (n.to_string(), String::new())).collect();
    let reserved = || by_attribute("q", "bbq-x", "v");
    for (field, binding) in [
        ("binding", None),
        ("binding.queue", Some(by_pattern("a b", "a"))),
        ("binding.queue", Some(by_pattern("other/q", "a"))),
        ("binding.pattern", Some(by_pattern("q", "ord*"))),
        ("binding.pattern", Some(by_pattern("q", "a..b"))),
        ("binding.pattern", Some(by_pattern("q", &"a".repeat(256)))),
        ("binding.attributes", Some(Binding { attributes: many, ..by_pattern("q", "") })),
        ("binding.attributes", Some(by_attribute("q", "k", &"v".repeat(5000)))),
        ("binding.attributes", Some(reserved())),
    ] {
        let request = proto::CreateBindingRequest { topic: "t".to_owned(), binding: binding.clone() };
        assert_invalid_field(raw.admin.create_binding(request).await, field);
        let request = proto::DeleteBindingRequest { topic: "t".to_owned(), binding };
        assert_invalid_field(raw.admin.delete_binding(request).await, field);
    }
    let publish = |topic: &str, key: &str, messages| proto::PublishRequest {
        target: Some(proto::publish_request::Target::Topic(topic.to_owned())),
        routing_key: key.to_owned(),
        messages,
        ..Default::default()
    };
    let one = || vec![proto::Message::default()];
    assert_invalid_field(raw.queues.publish(publish("t!", "a", one())).await, "topic");
    assert_invalid_field(raw.queues.publish(publish("t", "a.", one())).await, "routing_key");
    assert_invalid_field(raw.queues.publish(publish("t", "a", Vec::new())).await, "messages");
    let request = proto::ListTopicsRequest { page_size: 1001, page_token: String::new() };
    assert_invalid_field(raw.admin.list_topics(request).await, "page_size");
    let request = proto::ListTopicsRequest { page_size: 1, page_token: "a b".to_owned() };
    assert_invalid_field(raw.admin.list_topics(request).await, "page_token");
}

/// The fan-out of one call is limited.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_would_store_too_much_stores_nothing() {
    let bounds = ["--set", "broker.routed_messages=50", "--set", "memory=128MiB"];
    let server = Server::start_with(&bounds).await;
    let client = server.client().await;
    queues(&client, &["q", "r"]).await;
    client.create_topic("t").await.unwrap();
    client.create_binding("t", by_pattern("q", "")).await.unwrap();
    client.create_binding("t", by_pattern("r", "")).await.unwrap();
    client.create_topic("wide").await.unwrap();
    for name in (0..20).map(|number| format!("wide-{number}")).chain(["q".to_owned()]) {
        queues(&client, &[&name]).await;
        client.create_binding("wide", by_pattern(&name, "")).await.unwrap();
    }
    let mut raw = Raw::connect(&server).await;
    for (topic, messages, name) in [
        ("t", vec![proto::Message::default(); 26], "broker.routed_messages"),
        ("wide", vec![proto::Message { body: vec![0; 3 << 20].into(), ..Default::default() }], "`memory`"),
    ] {
        let request = proto::PublishRequest {
            target: Some(proto::publish_request::Target::Topic(topic.to_owned())),
            routing_key: String::new(),
            messages,
            ..Default::default()
        };
        let (code, reason, field, message) = expect_status(raw.queues.publish(request).await);
        assert_eq!(
            (code, reason.as_str(), field.as_str()),
            (Code::ResourceExhausted, "LIMIT_EXCEEDED", "messages")
        );
        assert!(message.contains(name), "{message}");
    }
    assert!(bodies(&client, "q").await.is_empty() && bodies(&client, "r").await.is_empty());
    assert_eq!(client.publish_to_topic("t", "", "x").await.unwrap().len(), 2);
}

/// Limits and deduplication apply per queue, but one full queue fails the whole publish.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_fails_the_publish_unless_it_drops_its_oldest() {
    let server = Server::start().await;
    let client = server.client().await;
    let settings = QueueSettings {
        max_messages: 2,
        deduplication_window: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        ..Default::default()
    };
    let dropping = QueueSettings { overflow: proto::Overflow::DropOldest.into(), ..settings.clone() };
    client.create_queue("full", settings.clone()).await.unwrap();
    client.create_queue("drops", dropping).await.unwrap();
    client.create_queue("q", QueueSettings { max_messages: 0, ..settings }).await.unwrap();
    client.create_topic("t").await.unwrap();
    for binding in [by_pattern("full", "a"), by_pattern("drops", "#"), by_pattern("q", "#")] {
        client.create_binding("t", binding).await.unwrap();
    }
    let send = async |key: &str, body: &'static str| {
        client.publish_to_topic("t", key, Message::new(body).deduplication_id(body)).await
    };
    client.publish("full", Message::new("1").deduplication_id("1")).await.unwrap();
    assert_eq!(destinations(&send("b", "0").await.unwrap()), ["drops:1", "q:1"]);
    assert_eq!(
        destinations(&send("a", "1").await.unwrap()),
        ["full:1", "drops:2", "q:2"],
        "a duplicate in full"
    );
    send("a", "2").await.unwrap();
    let error = send("a", "3").await.unwrap_err();
    assert_eq!(error.reason(), Some("QUEUE_FULL"), "{error}");
    assert!(error.to_string().contains("queue full"), "{error}");
    let held = |bodies: Vec<(u64, String)>| bodies.into_iter().map(|(_, body)| body).collect::<String>();
    assert_eq!(held(bodies(&client, "drops").await), "12", "a rejected publish drops nothing");
    assert_eq!(held(bodies(&client, "q").await), "012");
    assert_eq!(destinations(&send("b", "4").await.unwrap()), ["drops:4", "q:4"]);
    assert_eq!(held(bodies(&client, "drops").await), "24");
    // After the restart, the messages to drop are only on disk.
    let mut server = server;
    assert!(server.stop().await.success());
    let server = server.restart_setup().start().await;
    let client = server.client().await;
    let calls = (0..20).map(|_| client.publish_to_topic("t", "b", "5"));
    for outcome in futures_util::future::join_all(calls).await {
        outcome.unwrap();
    }
    assert_eq!(held(bodies(&client, "drops").await), "55");
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_listed_a_page_at_a_time() {
    let server = Server::start().await;
    let client = server.client().await;
    queues(&client, &["q"]).await;
    for number in 0..5 {
        client.create_topic(&format!("t{number}")).await.unwrap();
    }
    client.create_binding("t1", by_pattern("q", "b")).await.unwrap();
    client.create_binding("t1", by_pattern("q", "a")).await.unwrap();
    let mut token = String::new();
    let mut names = Vec::new();
    loop {
        let page = client.list_topics(PageRequest { size: 2, token }).await.unwrap();
        assert!(page.items.len() <= 2);
        names.extend(page.items.into_iter().map(|topic| (topic.name, topic.bindings.len())));
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    let expected = [("t0", 0), ("t1", 2), ("t2", 0), ("t3", 0), ("t4", 0)];
    assert!(names.iter().map(|(name, count)| (name.as_str(), *count)).eq(expected), "{names:?}");
}

/// Publishing needs a permission on the topic, and binding on both the topic and the queue. Other queues stay
/// hidden.
#[tokio::test(flavor = "multi_thread")]
async fn permissions_are_those_of_the_topic_and_of_the_queue() {
    let server = Server::start().await;
    let admin = server.client().await;
    queues(&admin, &["a-q", "b-q"]).await;
    for topic in ["a-t", "b-t"] {
        admin.create_topic(topic).await.unwrap();
        admin.create_binding(topic, by_pattern("a-q", "")).await.unwrap();
        admin.create_binding(topic, by_pattern("b-q", "")).await.unwrap();
    }
    let with = async |permission: Permission, names: &str| {
        let grants = vec![Grant { permission: permission.into(), queue_pattern: names.to_owned() }];
        let (_, secret) = admin.create_token("t", grants, None).await.unwrap();
        let profile = server.profile_of(Some(&secret), Transport::Http2);
        within("connecting", Client::connect(profile)).await.unwrap()
    };
    let denied = |outcome: Result<(), Error>, what: &str| match outcome {
        Err(Error::PermissionDenied(status)) => assert!(status.message.contains(what), "{status:?}"),
        other => panic!("{what}: {other:?}"),
    };
    let publisher = with(Permission::Publish, "a-t").await;
    let routed = publisher.publish_to_topic("a-t", "", "x").await.unwrap();
    assert_eq!(
        destinations(&routed),
        [":0"],
        "a publisher learns that the message was routed, but not where"
    );
    denied(publisher.publish_to_topic("b-t", "", "x").await.map(drop), "publish on topic b-t");
    denied(publisher.create_topic("a-t").await.map(drop), "the permission manage");
    denied(publisher.delete_topic("a-t").await, "the permission manage");
    let seen = publisher.all_topics().await.unwrap();
    assert_eq!(
        seen.iter().map(|topic| (topic.name.as_str(), topic.bindings.len())).collect::<Vec<_>>(),
        [("a-t", 0)]
    );

    let manager = with(Permission::Manage, "a-*").await;
    denied(manager.create_binding("a-t", by_pattern("b-q", "x")).await, "manage on queue b-q");
    denied(manager.create_binding("b-t", by_pattern("a-q", "x")).await, "manage on topic b-t");
    denied(manager.delete_binding("a-t", by_pattern("b-q", "")).await, "manage on queue b-q");
    manager.create_binding("a-t", by_pattern("a-q", "x")).await.unwrap();
    manager.delete_binding("a-t", by_pattern("a-q", "x")).await.unwrap();
    manager.create_topic("a-new").await.unwrap();
    let seen = manager.all_topics().await.unwrap();
    let seen: Vec<_> = seen.iter().map(|topic| (topic.name.as_str(), topic.bindings.len())).collect();
    assert_eq!(seen, [("a-new", 0), ("a-t", 1)], "bindings of other people's queues are not shown");
    let routed = manager.publish_to_topic("a-t", "", "x").await.unwrap();
    assert_eq!(destinations(&routed), ["a-q:2", ":0"], "only visible queues are named");
    manager.delete_topic("a-t").await.unwrap();
}

/// An error may involve other queues or topics, whose names it must not leak.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_nothing_that_the_caller_may_not_see() {
    let server = Server::start().await;
    let admin = server.client().await;
    queues(&admin, &["a-dead", "a-bound"]).await;
    let dead =
        |queue: &str| QueueSettings { dead_letter_queue: queue.to_owned(), ..QueueSettings::default() };
    admin.create_queue("secret-source", dead("a-dead")).await.unwrap();
    let full = QueueSettings { max_messages: 1, ..QueueSettings::default() };
    admin.create_queue("secret-full", full).await.unwrap();
    for topic in ["secret-topic", "a-topic"] {
        admin.create_topic(topic).await.unwrap();
    }
    admin.create_binding("secret-topic", by_pattern("a-bound", "secret.pattern")).await.unwrap();
    admin.create_binding("a-topic", by_pattern("secret-full", "#")).await.unwrap();
    admin.publish("secret-full", "x").await.unwrap();
    let grant =
        |permission: Permission| Grant { permission: permission.into(), queue_pattern: "a-*".to_owned() };
    let grants = vec![grant(Permission::Manage), grant(Permission::Publish)];
    let (_, secret) = admin.create_token("t", grants, None).await.unwrap();
    let profile = server.profile_of(Some(&secret), Transport::Http2);
    let client = within("connecting", Client::connect(profile)).await.unwrap();

    for (reason, outcome, fragment) in [
        ("QUEUE_IN_USE", client.delete_queue("a-dead").await, "of a queue that you may not see"),
        ("QUEUE_BOUND", client.delete_queue("a-bound").await, "a topic that you may not see"),
        (
            "QUEUE_FULL",
            client.publish_to_topic("a-topic", "k", "x").await.map(drop),
            "a bound queue that you may not see",
        ),
    ] {
        let error = outcome.unwrap_err();
        assert_eq!(error.reason(), Some(reason), "{error:?}");
        let all = format!("{error:?} {error}");
        assert!(all.contains(fragment) && !all.contains("secret"), "{all}");
    }
    let error = admin.delete_queue("a-dead").await.unwrap_err().to_string();
    assert!(error.contains("secret-source"), "an admin sees the name: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_creates_binds_lists_and_publishes() {
    let server = Server::start().await;
    for args in [
        &["queue", "create", "q"][..],
        &["topic", "create", "t"],
        &["topic", "bind", "t", "q", "--pattern", "orders.*", "--attr", "k=v"],
    ] {
        server.run(args).await.ok();
    }
    let list = server.run(&["topic", "list", "--json"]).await.json();
    let binding = json!({
        "topic": "t", "discard_unroutable": false, "queue": "q", "pattern": "orders.*", "attributes": {"k": "v"}
    });
    assert_eq!(list, [binding]);
    let table = server.run(&["topic", "list"]).await.ok();
    assert!(table.contains("PATTERN") && table.contains("k=v"), "{table}");
    let publish = ["publish", "--topic", "t", "--routing-key", "orders.eu", "--attr", "k=v", "--json"];
    let routed = |sequence: u64| {
        let routed = json!([{"queue": "q", "sequence": sequence}]);
        json!({"topic": "t", "routing_key": "orders.eu", "routed": routed})
    };
    let done = server.run(&[&publish[..], &["one", "two"]].concat()).await.json();
    assert_eq!(done, [routed(1), routed(2)]);
    let lines = server.cli(&[&publish[..], &["--lines", "-"]].concat()).stdin("a\nb\nc\n").run().await.json();
    assert_eq!((&lines[0]["published"], &lines[0]["stored"]), (&json!(3), &json!(3)));
    let unroutable = ["publish", "--topic", "t", "--routing-key", "orders.eu", "x"];
    let error = server.run(&unroutable).await.error_line();
    assert!(error.contains(r#"no binding of topic t matches the routing key "orders.eu""#), "{error}");
    server.run(&["topic", "update", "t", "--discard-unroutable"]).await.ok();
    assert_eq!(server.run(&unroutable).await.ok(), "no binding matched\n");
    let repeated = server.run(&["publish", "--topic", "t", "x", "--count", "3", "--json"]).await.json();
    assert_eq!((&repeated[0]["published"], &repeated[0]["unroutable"]), (&json!(3), &json!(3)));
    let error = server.run(&["queue", "delete", "q"]).await.error_line();
    assert!(error.contains("`bbq topic unbind t q --pattern 'orders.*' --attr 'k=v'`"), "{error}");
    server.run(&["topic", "unbind", "t", "q", "--pattern", "orders.*", "--attr", "k=v"]).await.ok();
    server.run(&["topic", "delete", "t"]).await.ok();
    assert_eq!(server.run(&["topic", "list", "--json"]).await.ok(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_option_that_a_bound_queue_cannot_honour_is_refused_without_naming_a_hidden_queue() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_topic("t").await.unwrap();
    let queues = [
        &["secret-any"][..],
        &["secret-fifo", "--ordering", "fifo"],
        &["secret-short", "--time-to-live", "1m"],
        &["secret-slow", "--delay", "1h"],
    ];
    for queue in queues {
        server.run(&[&["queue", "create"], queue].concat()).await.ok();
        admin.create_binding("t", by_pattern(queue[0], &queue[0]["secret-".len()..])).await.unwrap();
    }
    let grants = vec![Grant { permission: Permission::Publish.into(), queue_pattern: "t".to_owned() }];
    let (_, secret) = admin.create_token("t", grants, None).await.unwrap();
    let profile = server.profile_of(Some(&secret), Transport::Http2);
    let publisher = within("connecting", Client::connect(profile)).await.unwrap();
    let minutes = |count: u64| std::time::Duration::from_secs(60 * count);
    for (key, field, message) in [
        ("any", "ordering_key", Message::new("x").ordering_key("k")),
        ("any", "deduplication_id", Message::new("x").deduplication_id("d")),
        ("fifo", "fairness_key", Message::new("x").fairness_key("k")),
        ("fifo", "priority", Message::new("x").priority(1)),
        ("fifo", "delay", Message::new("x").delay(minutes(1))),
        ("short", "delay", Message::new("x").delay(minutes(2))),
        ("slow", "time_to_live", Message::new("x").time_to_live(minutes(1))),
    ] {
        let queue = format!("secret-{key}");
        let error = admin.publish_to_topic("t", key, message.clone()).await.unwrap_err();
        assert!(error.to_string().contains(&queue), "{error}");
        let error = publisher.publish_to_topic("t", key, message).await.unwrap_err();
        let all = format!("{error:?} {error}");
        assert!(all.contains(field) && !all.contains("secret"), "{all}");
        assert!(bodies(&admin, &queue).await.is_empty(), "{queue}");
    }
    // One order of all messages keeps the order of each key.
    assert_eq!(
        admin.publish_to_topic("t", "fifo", Message::new("x").ordering_key("k")).await.unwrap().len(),
        1
    );
}
