//! The audit log records who did what, and no secrets.

use std::collections::HashMap;

use bbq_client::{Client, Transport, proto};
use bbq_harness::raw::{Raw, channel, endpoint};
use bbq_harness::{Server, Setup, eventually};
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// A server with an audit log.
struct Audited {
    server: Server,
    file: tempfile::NamedTempFile,
}

impl Audited {
    async fn start() -> Self {
        Self::start_from(Setup::new()).await
    }

    async fn start_from(setup: Setup) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        let server = setup.args(&[&format!("--set=audit.file={}", file.path().display())]).start().await;
        Self { server, file }
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.file).unwrap()
    }

    /// The complete lines so far.
    fn lines(&self) -> Vec<Value> {
        self.text().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_records_admin_calls_and_denied_calls() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("audit.log");
    let set = format!("audit.file={}", file.display());
    let mut server = Setup::new().args(&["--set", &set]).start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "a secret body"]).await.ok();
    let grant =
        proto::Grant { permission: proto::Permission::Consume.into(), queue_pattern: "jobs".to_owned() };
    let (created, secret) = server.client().await.create_token("worker", vec![grant], None).await.unwrap();
    let id = &*created.id;
    let secret = &*secret;
    let worker = Client::connect_lazily(&server.profile_of(Some(secret), Transport::Http2)).unwrap();
    worker.delete_queue("jobs").await.unwrap_err();
    worker.publish("jobs", "b").await.unwrap_err();
    // The name is invalid, and the log truncates it.
    server.client().await.create_token(&"long".repeat(100_000), vec![], None).await.unwrap_err();
    server.run(&["queue", "delete", "jobs"]).await.ok();
    server.run(&["token", "revoke", secret]).await.error_line();
    server.run(&["token", "revoke", id]).await.ok();
    worker.all_queues("").await.unwrap_err();
    assert!(server.stop().await.success());

    let text = std::fs::read_to_string(&file).unwrap();
    assert!(!text.contains("secret body") && !text.contains(secret), "{text}");
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let found: Vec<_> = lines
        .iter()
        .map(|line| json!([line["token"], line["call"], line["object"], line["outcome"]]))
        .collect();
    let expected = [
        json!(["admin", "CreateQueue", "jobs", "OK"]),
        json!(["admin", "CreateToken", "worker", "OK"]),
        json!(["worker", "DeleteQueue", null, "PERMISSION_DENIED"]),
        json!(["worker", "Publish", null, "PERMISSION_DENIED"]),
        json!(["admin", "CreateToken", "long".repeat(75), "INVALID_ARGUMENT"]),
        json!(["admin", "DeleteQueue", "jobs", "OK"]),
        json!(["admin", "RevokeToken", format!("bbq_{id}"), "NOT_FOUND"]),
        json!(["admin", "RevokeToken", id, "OK"]),
        json!([null, "ListQueues", null, "UNAUTHENTICATED"]),
    ];
    assert_eq!(found, expected, "{text}");
    assert_eq!(lines[1]["detail"], format!("new token {id}: consume:jobs"));
    assert!(
        lines
            .iter()
            .all(|line| line["time"].is_string() && line["peer"].as_str().unwrap().starts_with("127.0.0.1:")),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_reported_as_lost_audit_lines() {
    let server = Setup::new().args(&["--set=audit.file=/dev/full"]).start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.process.stderr.contains("cannot write the audit log").await;
    assert!(server.get("/metrics").await.1.contains("bbq_audit_lines_lost_total{reason=\"write\"} 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_line_says_what_was_read_or_changed_and_shows_no_content() {
    let mut audited = Audited::start().await;
    let mut raw = Raw::connect(&audited.server).await;
    let client = audited.server.client().await;
    let attributes = HashMap::from([("customer".to_owned(), "private value".to_owned())]);
    let jobs = || "jobs".to_owned();
    let other = || "other".to_owned();
    client.create_queue("jobs", proto::QueueSettings::default()).await.unwrap();
    let settings = proto::QueueSettings { dead_letter_queue: jobs(), ..Default::default() };
    client.create_queue("other", settings).await.unwrap();
    let message =
        proto::Message { body: "private body".into(), attributes: attributes.clone(), ..Default::default() };
    let publish = proto::PublishRequest {
        target: Some(proto::publish_request::Target::Queue(jobs())),
        messages: vec![message; 3],
        ..Default::default()
    };
    raw.queues.publish(publish).await.unwrap();

    let peek = proto::PeekMessagesRequest {
        queue: jobs(),
        selector: Some(proto::MessageSelector { attributes: attributes.clone(), ..Default::default() }),
        ..Default::default()
    };
    raw.admin.peek_messages(peek).await.unwrap();
    raw.admin
        .explain_delivery(proto::ExplainDeliveryRequest {
            target: Some(proto::explain_delivery_request::Target::Queue(jobs())),
            sequence: 2,
            ..Default::default()
        })
        .await
        .unwrap();
    let delete = proto::DeleteMessagesRequest {
        queue: jobs(),
        selector: Some(proto::MessageSelector { sequences: vec![1, 9], ..Default::default() }),
        ..Default::default()
    };
    raw.admin.delete_messages(delete).await.unwrap();
    let redrive =
        proto::RedriveMessagesRequest { queue: jobs(), target_queue: other(), ..Default::default() };
    raw.admin.redrive_messages(redrive).await.unwrap();
    let update = proto::UpdateQueueRequest {
        name: jobs(),
        settings: Some(proto::QueueSettings { max_attempts: Some(3), ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["max_attempts".to_owned()] }),
        ..Default::default()
    };
    raw.admin.update_queue(update).await.unwrap();
    raw.admin.create_topic(proto::CreateTopicRequest { name: "news".to_owned() }).await.unwrap();
    let binding = Some(proto::Binding { queue: other(), pattern: "eu.#".to_owned(), attributes });
    raw.admin
        .create_binding(proto::CreateBindingRequest { topic: "news".to_owned(), binding })
        .await
        .unwrap();
    client.purge_queue("other").await.unwrap();
    drop(raw);
    assert!(audited.server.stop().await.success());

    let describe = |line: &Value| {
        let [call, object, detail] =
            ["call", "object", "detail"].map(|key| line[key].as_str().unwrap_or("-"));
        format!("{call} {object}: {detail}")
    };
    let expected = [
        "CreateQueue jobs: -",
        "CreateQueue other: dead_letter_queue=jobs",
        "PeekMessages jobs: attributes customer; read sequences 1-3",
        "ExplainDelivery jobs: sequences 2",
        "DeleteMessages jobs: sequences 1 9; messages deleted: 1",
        "RedriveMessages jobs: target other; moved 2 from jobs to other",
        "UpdateQueue jobs: max_attempts=3; max_attempts: 25 -> 3",
        "CreateTopic news: -",
        "CreateBinding news: queue other, pattern eu.#, attributes customer",
        "PurgeQueue other: messages deleted: 2",
    ];
    assert_eq!(audited.lines().iter().map(describe).collect::<Vec<_>>(), expected);
    assert!(!audited.text().contains("private"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_through_a_follower_is_recorded_when_it_starts_and_when_it_is_cancelled() {
    let audited = Audited::start_from(Setup::new().admitting()).await;
    let leader = &audited.server;
    let follower = Setup::new().joining(leader).start().await;
    let client = leader.client().await;
    client.create_queue("jobs", proto::QueueSettings::default()).await.unwrap();
    // More than the windows and buffers on the way hold, so that the backup cannot end unread.
    for _ in 0..32 {
        client.publish("jobs", vec![7_u8; 1 << 20]).await.unwrap();
    }
    let endpoint = endpoint(leader, follower.address).initial_stream_window_size(64 << 10);
    let mut admin = Raw::over(&endpoint.connect().await.unwrap(), &leader.profile().token.unwrap()).admin;
    let mut backup = admin.backup(proto::BackupRequest {}).await.unwrap().into_inner();
    backup.message().await.unwrap();
    let until_line = async |outcome: &str| {
        let is_wanted = |line: &Value| line["call"] == "Backup" && line["outcome"] == outcome;
        eventually(outcome, async || audited.lines().into_iter().find(is_wanted)).await
    };
    assert_eq!(until_line("STARTED").await["token"], "admin");
    drop(backup);
    let cancelled = until_line("CANCELLED").await;
    assert!(cancelled["detail"].as_str().unwrap().starts_with("sent "), "{cancelled}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_calls_write_a_bounded_number_of_lines_whatever_the_outcome_and_the_rest_is_counted()
{
    const CALLS: u64 = 300;
    let started = tokio::time::Instant::now();
    let mut audited = Audited::start().await;
    for number in 0..CALLS / 10 {
        let channel = channel(&audited.server).await;
        for timeout in ["x", "1h", "-1S", "1H", "999999999S"].repeat(2) {
            let request = http::Request::post("/bbq.v1.AdminService/DeleteQueue")
                .header("content-type", "application/grpc")
                .header("grpc-timeout", timeout);
            channel.clone().oneshot(request.body(tonic::body::Body::empty()).unwrap()).await.unwrap();
        }
        if number == 20 {
            audited.server.run(&["queue", "create", "jobs"]).await.ok();
        }
    }
    assert!(audited.server.stop().await.success());
    let lines = audited.lines();
    let count = |call: &str| lines.iter().filter(|line| line["call"] == call).count() as u64;
    let left_out: u64 = lines.iter().filter_map(|line| line["left_out"].as_u64()).sum();
    assert_eq!([count("DeleteQueue") + left_out, count("CreateQueue")], [CALLS, 1]);
    assert!(count("DeleteQueue") <= 10 * (started.elapsed().as_secs() + 1), "{}", audited.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_or_cancelling_a_job_is_recorded_only_if_another_token_has_published_it() {
    let mut audited = Audited::start().await;
    let admin = audited.server.client().await;
    admin.create_queue("jobs", proto::QueueSettings::default()).await.unwrap();
    let grant =
        proto::Grant { permission: proto::Permission::Manage.into(), queue_pattern: "jobs".to_owned() };
    let (_, secret) = admin.create_token("operator", vec![grant], None).await.unwrap();
    let operator =
        Client::connect_lazily(&audited.server.profile_of(Some(&*secret), Transport::Http2)).unwrap();
    for (client, id) in [(&admin, "own"), (&operator, "foreign")] {
        audited.server.run(&["publish", "jobs", "x", "--id", id]).await.ok();
        client.get_message("jobs", id).await.unwrap();
        client.cancel_message("jobs", id).await.unwrap();
        client.cancel_message("jobs", "unknown").await.unwrap_err();
    }
    assert!(audited.server.stop().await.success());

    let lines = audited.lines();
    let on_jobs = lines.iter().filter(|line| line["call"].as_str().unwrap().ends_with("Message"));
    let found: Vec<_> = on_jobs.map(|line| json!([line["token"], line["call"], line["detail"]])).collect();
    let expected = [
        json!(["operator", "GetMessage", "id foreign"]),
        json!(["operator", "CancelMessage", "id foreign; CANCELLED"]),
    ];
    assert_eq!(found, expected);
}
