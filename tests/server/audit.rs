//! The audit log records who did what, and no secrets.

use bbq_client::{Client, Transport, proto};
use serde_json::{Value, json};

use crate::support::Setup;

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
    let (id, secret) = (&*created.id, &*secret);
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
