//! Messages with an id, through the generated stubs: permissions, limits, waiting calls, schedules and backups.

use std::time::SystemTime;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, CancelResult, IfExists, JobState, Message, MessageStatus};
use bbq_harness::cluster::Cluster;
use bbq_harness::raw::{Raw, assert_invalid_field, expect_status};
use bbq_harness::{Cli, Server, Setup, eventually, within};
use tokio::task::JoinSet;
use tonic::Status;

const MINUTE: Option<prost_types::Duration> = Some(prost_types::Duration { seconds: 60, nanos: 0 });

fn with_id(id: &str) -> Message {
    Message { id: id.to_owned(), ..Message::default() }
}

fn replacing(id: &str) -> Message {
    Message { if_exists: IfExists::Replace.into(), ..with_id(id) }
}

fn publish_request(messages: Vec<Message>) -> proto::PublishRequest {
    proto::PublishRequest { target: Some(Target::Queue("q".to_owned())), messages, ..Default::default() }
}

async fn publish(raw: &Raw, message: Message) -> Result<proto::PublishResult, Status> {
    Ok(raw.queues.clone().publish(publish_request(vec![message])).await?.into_inner().results.remove(0))
}

fn get_request(id: &str) -> proto::GetMessageRequest {
    proto::GetMessageRequest { queue: "q".to_owned(), id: id.to_owned(), ..Default::default() }
}

async fn ask(raw: Raw, request: proto::GetMessageRequest) -> Result<proto::GetMessageResponse, Status> {
    Ok(raw.queues.clone().get_message(request).await?.into_inner())
}

async fn get(raw: &Raw, id: &str) -> Result<MessageStatus, Status> {
    Ok(ask(raw.clone(), get_request(id)).await?.status.unwrap())
}

async fn cancel(raw: &Raw, id: &str) -> Result<CancelResult, Status> {
    let request = proto::CancelMessageRequest { queue: "q".to_owned(), id: id.to_owned(), sequence: 0 };
    Ok(raw.queues.clone().cancel_message(request).await?.into_inner().result())
}

/// Returns the receipt of the next message.
async fn receive(raw: &Raw) -> String {
    let request = proto::ReceiveRequest {
        queue: "q".to_owned(),
        wait: MINUTE,
        lease_duration: MINUTE,
        ..Default::default()
    };
    raw.queues.clone().receive(request).await.unwrap().into_inner().deliveries.remove(0).receipt
}

async fn nack(raw: &Raw, receipt: String, delay_seconds: Option<i64>) {
    let delay = delay_seconds.map(|seconds| prost_types::Duration { seconds, nanos: 0 });
    let request =
        proto::NackRequest { queue: "q".to_owned(), receipts: vec![receipt], delay, ..Default::default() };
    raw.queues.clone().nack(request).await.unwrap();
}

async fn ack(raw: &Raw, receipt: String, result: Vec<u8>) {
    let results = [(receipt.clone(), result.into())].into();
    let request = proto::AckRequest {
        queue: "q".to_owned(),
        receipts: vec![receipt],
        results,
        any_attempt: false,
        leave: false,
    };
    assert_eq!(raw.queues.clone().ack(request).await.unwrap().into_inner().failures, []);
}

async fn report(raw: &Raw, receipt: &str, progress: Vec<u8>) -> Result<proto::ExtendResponse, Status> {
    let request = proto::ExtendRequest {
        queue: "q".to_owned(),
        receipts: vec![receipt.to_owned()],
        lease_duration: MINUTE,
        progress: [(receipt.to_owned(), progress.into())].into(),
        start: false,
    };
    Ok(raw.queues.clone().extend(request).await?.into_inner())
}

async fn start() -> (Server, Raw) {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let raw = Raw::connect(&server).await;
    (server, raw)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_with_a_sequence_spares_a_newer_message_with_the_id() {
    let (_server, raw) = start().await;
    publish(&raw, with_id("x")).await.unwrap();
    publish(&raw, replacing("x")).await.unwrap();
    for (sequence, result, state) in
        [(1, CancelResult::TooLate, JobState::Ready), (2, CancelResult::Cancelled, JobState::Cancelled)]
    {
        let request = proto::CancelMessageRequest { queue: "q".to_owned(), id: "x".to_owned(), sequence };
        let response = raw.queues.clone().cancel_message(request).await.unwrap().into_inner();
        assert_eq!((response.result(), response.status.unwrap().state()), (result, state));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_reader_learns_which_worker_runs_a_job() {
    let (server, admin) = start().await;
    let token = server.run(&["token", "create", "shop", "--grant", "publish:q"]).await;
    let publisher = Raw::with_token(&server, token.ok().trim()).await;
    publish(&publisher, with_id("x")).await.unwrap();
    let request = proto::ReceiveRequest {
        queue: "q".to_owned(),
        consumer_name: "w-1".to_owned(),
        ..Default::default()
    };
    admin.queues.clone().receive(request).await.unwrap();

    assert_eq!(ask(admin, get_request("x")).await.unwrap().consumer_name, "w-1");
    let response = ask(publisher, get_request("x")).await.unwrap();
    assert_eq!((response.consumer_name.as_str(), response.may_cancel), ("", true));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_publisher_and_a_manager_may_get_replace_or_cancel_a_message() {
    let (server, _) = start().await;
    let connect = async |name, grant| {
        Raw::with_token(&server, server.run(&["token", "create", name, "--grant", grant]).await.ok().trim())
            .await
    };
    let owner = connect("owner", "publish:q").await;
    let rotated = connect("owner", "publish:q").await;
    let other = connect("other", "publish:q").await;
    let manager = connect("manager", "manage:q").await;
    publish(&owner, with_id("x")).await.unwrap();

    let denials = [
        expect_status(get(&other, "x").await),
        expect_status(cancel(&other, "x").await),
        expect_status(publish(&other, replacing("x")).await),
    ];
    for (_, reason, _, message) in denials {
        assert!(reason == "PERMISSION_MISSING" && message.contains("another token name"), "{message}");
    }
    assert!(publish(&other, with_id("x")).await.unwrap().duplicate);
    assert_eq!(get(&manager, "x").await.unwrap().sequence, 1);
    assert_eq!(publish(&rotated, replacing("x")).await.unwrap().sequence, 2);
    assert_eq!(cancel(&owner, "x").await.unwrap(), CancelResult::Cancelled);
    publish(&other, replacing("x")).await.unwrap();
    publish(&manager, replacing("x")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_gets_a_true_answer_and_costs_no_job() {
    let (_server, raw) = start().await;
    let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    for (field, message) in [
        ("id", with_id(&"x".repeat(257))),
        ("if_exists", replacing("")),
        ("deliver_at", Message { deliver_at: at(250_000_000_000), ..with_id("x") }),
        ("deliver_at", Message { deliver_at: at(i64::MAX), ..with_id("x") }),
        ("deliver_at", Message { deliver_at: at(0), delay: MINUTE, ..with_id("x") }),
    ] {
        assert_invalid_field(publish(&raw, message).await, &format!("messages[0].{field}"));
    }
    assert_invalid_field(get(&raw, "").await, "id");
    assert_eq!(expect_status(get(&raw, "x").await).1, "MESSAGE_NOT_FOUND");

    for (bytes, kept) in [(16 << 10, 16 << 10), ((16 << 10) + 1, 0)] {
        publish(&raw, Message { deliver_at: at(-1), ..with_id("x") }).await.unwrap();
        let receipt = receive(&raw).await;
        assert_eq!(expect_status(report(&raw, &receipt, vec![1; 1025]).await).2, "progress");
        ack(&raw, receipt, vec![1; bytes]).await;
        let status = get(&raw, "x").await.unwrap();
        assert_eq!(
            (status.state(), status.result.len(), status.result_dropped),
            (JobState::Succeeded, kept, kept == 0)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_date_nine_years_ahead_is_kept_and_its_publish_can_be_retried() {
    let (_server, raw) = start().await;
    #[expect(clippy::disallowed_methods, reason = "deliver_at follows the wall clock")]
    let seconds = prost_types::Timestamp::from(SystemTime::now()).seconds + 9 * 365 * 86_400;
    let message =
        Message { deliver_at: Some(prost_types::Timestamp { seconds, nanos: 0 }), ..replacing("x") };
    let request = proto::PublishRequest {
        producer_id: "p".to_owned(),
        request_sequence: 1,
        ..publish_request(vec![message])
    };
    for _ in 0..20 {
        assert_eq!(
            raw.queues.clone().publish(request.clone()).await.unwrap().into_inner().results[0].sequence,
            1
        );
    }
    let status = get(&raw, "x").await.unwrap();
    assert_eq!(status.state(), JobState::Scheduled);
    assert!((seconds..seconds + 60).contains(&status.ready_at.unwrap().seconds), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_call_sees_the_progress_and_the_worker_sees_the_cancellation() {
    let (_server, raw) = start().await;
    publish(&raw, with_id("x")).await.unwrap();
    let receipt = receive(&raw).await;
    let version = get(&raw, "x").await.unwrap().version;
    let changed = tokio::spawn(ask(
        raw.clone(),
        proto::GetMessageRequest { wait: MINUTE, version, ..get_request("x") },
    ));
    assert_eq!(report(&raw, &receipt, b"half".to_vec()).await.unwrap().cancelled, [""; 0]);
    assert_eq!(
        &within("the progress", changed).await.unwrap().unwrap().status.unwrap().progress[..],
        b"half"
    );

    assert_eq!(cancel(&raw, "x").await.unwrap(), CancelResult::Requested);
    assert_eq!(report(&raw, &receipt, Vec::new()).await.unwrap().cancelled, [receipt]);
}

#[tokio::test(flavor = "multi_thread")]
async fn more_waiting_calls_than_a_connection_carries_leave_room_for_its_worker() {
    let (_server, raw) = start().await;
    publish(&raw, with_id("x")).await.unwrap();
    let mut calls = JoinSet::new();
    for _ in 0..1500 {
        calls.spawn(ask(raw.clone(), proto::GetMessageRequest { wait: MINUTE, ..get_request("x") }));
    }
    let mut next = async || within("an answer", calls.join_next()).await.unwrap().unwrap().unwrap();
    for _ in 0..1000 {
        let response = next().await;
        assert!(response.retry_after.is_some() && response.status.unwrap().state() == JobState::Ready);
    }
    ack(&raw, receive(&raw).await, b"done".to_vec()).await;
    for _ in 0..500 {
        assert_eq!(&next().await.status.unwrap().result[..], b"done");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_tells_whether_the_previous_attempt_was_nacked_or_lost() {
    let (_server, raw) = start().await;
    publish(&raw, with_id("x")).await.unwrap();
    let receive_for = async |seconds| {
        let lease_duration = Some(prost_types::Duration { seconds, nanos: 0 });
        let request = proto::ReceiveRequest {
            queue: "q".to_owned(),
            wait: MINUTE,
            lease_duration,
            ..Default::default()
        };
        raw.queues.clone().receive(request).await.unwrap().into_inner().deliveries.remove(0)
    };
    assert_eq!(receive_for(1).await.previous_attempt(), proto::AttemptEnd::Unspecified);
    let second = receive_for(60).await;
    assert_eq!(second.previous_attempt(), proto::AttemptEnd::Lost);
    nack(&raw, second.receipt, Some(0)).await;
    assert_eq!(receive_for(60).await.previous_attempt(), proto::AttemptEnd::Nacked);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_with_an_id_skips_its_times_while_a_run_is_unfinished() {
    let (_server, raw) = start().await;
    let name = || "tick".to_owned();
    let spec = proto::ScheduleSpec {
        cron: "* * * * * *".to_owned(),
        queue: "q".to_owned(),
        message: Some(with_id("x")),
        ..Default::default()
    };
    let create = proto::CreateScheduleRequest { name: name(), spec: Some(spec), validate_only: false };
    raw.admin.clone().create_schedule(create).await.unwrap();
    let schedule = async || {
        let response = raw.admin.clone().get_schedule(proto::GetScheduleRequest { name: name() }).await;
        response.unwrap().into_inner().schedule.unwrap()
    };
    let receipt = receive(&raw).await;
    let skipping =
        eventually("two skipped times", async || Some(schedule().await).filter(|it| it.skipped >= 2)).await;
    assert_eq!(skipping.fired, 1);
    let now = raw
        .admin
        .clone()
        .run_schedule(proto::RunScheduleRequest { name: name() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((now.duplicate, now.sequence), (true, 1));

    // The next due time ends the queue's backoff.
    let initial = Some(prost_types::Duration { seconds: 3600, nanos: 0 });
    let retry_backoff = Some(proto::RetryBackoff { initial, ..Default::default() });
    let update = proto::UpdateQueueRequest {
        name: "q".to_owned(),
        settings: Some(proto::QueueSettings { retry_backoff, ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["retry_backoff".to_owned()] }),
        ..Default::default()
    };
    raw.admin.clone().update_queue(update).await.unwrap();
    nack(&raw, receipt, None).await;
    ack(&raw, receive(&raw).await, Vec::new()).await;
    eventually("the next run", async || Some(schedule().await).filter(|it| it.fired == 2)).await;

    // A delay that the consumer has named holds.
    nack(&raw, receive(&raw).await, Some(600)).await;
    let skipped = schedule().await.skipped;
    eventually("a skipped time", async || Some(schedule().await).filter(|it| it.skipped > skipped)).await;
    assert!(get(&raw, "x").await.unwrap().ready_at.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_and_outcomes_survive_a_snapshot_a_change_of_leader_and_a_backup() {
    let mut cluster = Cluster::start_with(1, &["store.checkpoint_interval_ms=100"]).await;
    cluster.run(&["queue", "create", "q"]).await.ok();
    let raw = Raw::connect(cluster.node(0)).await;
    publish(&raw, with_id("done")).await.unwrap();
    ack(&raw, receive(&raw).await, b"42".to_vec()).await;
    publish(&raw, with_id("waiting")).await.unwrap();
    let assert_known = async |raw: &Raw| {
        let status = eventually("a leader", async || get(raw, "done").await.ok()).await;
        assert_eq!(&status.result[..], b"42");
        assert!(publish(raw, with_id("waiting")).await.unwrap().duplicate);
    };
    cluster.join().await;
    cluster.join().await;
    cluster.make_leader(2).await;
    assert_known(&raw).await;

    let file = cluster.scratch().join("backup");
    let data = cluster.scratch().join("restored");
    cluster.run(&["backup", file.to_str().unwrap()]).await.ok();
    let restore =
        ["restore", file.to_str().unwrap(), "--data-dir", data.to_str().unwrap(), "--force-new-cluster"];
    Cli::new(&restore).run().await.ok();
    let restored = Setup::at(&data).start().await;
    assert_known(&Raw::connect(&restored).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_reads_its_dead_letter_without_the_address_of_the_worker() {
    let (server, admin) = start().await;
    let secret = server.run(&["token", "create", "owner", "--grant", "publish:q"]).await.ok();
    let owner = Raw::with_token(&server, secret.trim()).await;
    let message = Message { body: "order 7".into(), kind: "invoice".to_owned(), ..with_id("x") };
    publish(&owner, message.clone()).await.unwrap();
    let request = proto::GetMessageRequest { include_message: true, ..get_request("x") };
    assert_eq!(ask(owner.clone(), get_request("x")).await.unwrap().message, None);
    assert_eq!(ask(owner.clone(), request.clone()).await.unwrap().message, Some(message.clone()));

    server.run(&["nack", "q", &receive(&admin).await, "--dead-letter", "--reason", "broken"]).await.ok();
    server.until_counts("q.dead", 1, 0).await;
    let dead = ask(owner, request.clone()).await.unwrap();
    assert_eq!((dead.dead_letter_queue.as_str(), dead.dead_letter_sequence), ("q.dead", 1));
    assert_eq!(dead.message, Some(message));
    assert!(
        ask(admin, request).await.unwrap().message.unwrap().attributes.contains_key("bbq-dead-letter-peer")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_budget_or_a_quota_evicts_the_oldest_outcomes_and_no_more() {
    for (setting, remedy) in [
        ("quotas.outcome_bytes=1048576", "quotas.outcome_bytes"),
        ("quotas.namespaces.*.bytes=1048576", "quota of bytes"),
    ] {
        let server =
            Setup::new().args(&["--set", setting, "--set", "store.checkpoint_interval_ms=100"]).start().await;
        server.run(&["queue", "create", "q"]).await.ok();
        let raw = Raw::connect(&server).await;
        let mut request = proto::AckRequest { queue: "q".to_owned(), ..Default::default() };
        for number in 0..100_u8 {
            publish(&raw, with_id(&number.to_string())).await.unwrap();
            let receipt = receive(&raw).await;
            request.receipts.push(receipt.clone());
            request.results.insert(receipt, vec![number; 16_000].into());
        }
        raw.queues.clone().ack(request).await.unwrap();
        // 64 fit.
        eventually("the eviction", async || get(&raw, "35").await.err()).await;
        for number in 36..100_u8 {
            assert!(get(&raw, &number.to_string()).await.unwrap().result == vec![number; 16_000]);
        }
        let has_warned =
            || server.log().lines().any(|line| line.contains("evicting outcomes") && line.contains(remedy));
        eventually("the warning", async || has_warned().then_some(())).await;
    }
}
