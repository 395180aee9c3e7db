//! Declaring queues and schedules at a program's start, and the metrics of a schedule whose run hangs.

use std::time::Duration;

use bbq_client::proto::{self, MissedPolicy, Schedule, ScheduleSpec};
use bbq_harness::raw::Raw;
use bbq_harness::{Server, eventually};
use futures_util::future::join_all;
use tonic::{Code, Status};

async fn start() -> (Server, Raw) {
    let server = Server::start_with(&["--set", "store.checkpoint_interval_ms=100"]).await;
    server.run(&["queue", "create", "q"]).await.ok();
    let raw = Raw::connect(&server).await;
    (server, raw)
}

async fn connect_with_grant(server: &Server, grant: &str) -> Raw {
    let secret = server.run(&["token", "create", "t", "--grant", grant]).await.ok();
    Raw::with_token(server, secret.trim()).await
}

fn spec(cron: &str) -> ScheduleSpec {
    ScheduleSpec { cron: cron.to_owned(), queue: "q".to_owned(), ..Default::default() }
}

async fn ensure(raw: &Raw, spec: ScheduleSpec) -> Result<Schedule, Status> {
    let request = proto::UpdateScheduleRequest {
        name: "tick".to_owned(),
        spec: Some(spec),
        allow_missing: true,
        ..Default::default()
    };
    Ok(raw.admin.clone().update_schedule(request).await?.into_inner().schedule.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declaration_replaces_the_configuration_and_keeps_a_pause() {
    let (server, raw) = start().await;
    let first = ScheduleSpec {
        time_zone: "Asia/Tokyo".to_owned(),
        missed: MissedPolicy::Skip.into(),
        ..spec("0 3 1 1 *")
    };
    let created = ensure(&raw, first.clone()).await.unwrap();
    assert_eq!(ensure(&raw, first.clone()).await.unwrap(), created);

    server.run(&["schedule", "pause", "tick"]).await.ok();
    let create =
        proto::CreateScheduleRequest { name: "tick".to_owned(), spec: Some(first), validate_only: false };
    let repeated = raw.admin.clone().create_schedule(create).await.unwrap().into_inner().schedule.unwrap();
    assert!(repeated.spec.unwrap().paused);

    let changed = ensure(&raw, spec("@every 90m")).await.unwrap().spec.unwrap();
    assert_eq!((changed.cron.as_str(), changed.time_zone.as_str()), ("@every 90m", "UTC"));
    assert_eq!((changed.missed(), changed.paused), (MissedPolicy::FireOnce, true));

    server.run(&["schedule", "resume", "tick"]).await.ok();
    let next_runs = ensure(&raw, spec("@every 90m")).await.unwrap().next_runs;
    assert_eq!(next_runs.iter().map(|at| at.seconds % 5400).collect::<Vec<_>>(), [0; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_instances_of_two_releases_can_declare_a_schedule_at_once() {
    let (_server, raw) = start().await;
    let crons = ["0 3 1 1 *", "0 4 1 1 *"].repeat(50);
    for (schedule, cron) in
        join_all(crons.iter().map(|cron| ensure(&raw, spec(cron)))).await.into_iter().zip(crons)
    {
        assert_eq!(schedule.unwrap().spec.unwrap().cron, cron);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declaration_cannot_take_the_schedule_of_a_hidden_queue() {
    let (server, raw) = start().await;
    ensure(&raw, spec("@yearly")).await.unwrap();
    server.run(&["queue", "create", "mine"]).await.ok();
    let other = connect_with_grant(&server, "manage:mine").await;
    let error =
        ensure(&other, ScheduleSpec { queue: "mine".to_owned(), ..spec("@daily") }).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    assert_eq!(ensure(&other, spec("@daily")).await.unwrap_err().code(), Code::PermissionDenied);
}

/// Declares a queue with a backoff whose other parts the server fills in.
async fn ensure_queue(raw: &Raw, name: &str, backoff_seconds: i64) -> Result<proto::QueueSettings, Status> {
    let initial = Some(prost_types::Duration { seconds: backoff_seconds, nanos: 0 });
    let retry_backoff = Some(proto::RetryBackoff { initial, ..Default::default() });
    let request = proto::UpdateQueueRequest {
        name: name.to_owned(),
        settings: Some(proto::QueueSettings { retry_backoff, ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["retry_backoff".to_owned()] }),
        allow_missing: true,
        ..Default::default()
    };
    Ok(raw.admin.clone().update_queue(request).await?.into_inner().queue.unwrap().settings.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_can_declare_a_queue_unless_that_would_change_something() {
    let (server, raw) = start().await;
    ensure_queue(&raw, "q", 5).await.unwrap();
    server.run(&["queue", "pause", "q"]).await.ok();
    let consumer = connect_with_grant(&server, "consume:q*").await;
    let settings = ensure_queue(&consumer, "q", 5).await.unwrap();
    assert!(settings.paused);
    for (name, problem) in [("q", "declares (retry_backoff"), ("q2", "does not exist"), ("other", "lacks")] {
        let error = ensure_queue(&consumer, name, 6).await.unwrap_err();
        assert!(error.code() == Code::PermissionDenied && error.message().contains(problem), "{error}");
    }
    assert_eq!(ensure_queue(&consumer, "q", 5).await.unwrap(), settings);
    assert!(!server.run(&["queue", "list"]).await.ok().contains("q2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_queue_that_is_declared_before_its_first_message_receives_dead_letters() {
    let (server, raw) = start().await;
    ensure_queue(&raw, "q.dead", 5).await.unwrap();
    let client = server.client().await;
    client.publish("q", "m").await.unwrap();
    let held = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap();
    let nack = bbq_client::Nack::dead_letter("bad");
    client.nack("q", &[held[0].receipt()], &nack).await.unwrap();
    assert_eq!(client.receive("q.dead", 1, Duration::from_secs(30), None).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_instances_of_two_releases_can_declare_a_queue_at_once() {
    let (_server, raw) = start().await;
    let backoffs = [5, 6].repeat(50);
    let results = join_all(backoffs.iter().map(|&seconds| ensure_queue(&raw, "new", seconds))).await;
    for (settings, seconds) in results.into_iter().zip(backoffs) {
        assert_eq!(settings.unwrap().retry_backoff.unwrap().initial.unwrap().seconds, seconds);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_name_a_schedule_for_as_long_as_its_run_overruns() {
    const TIMES: &str = r#"bbq_schedule_overrun_times{schedule="tick",queue="q"}"#;
    const SECONDS: &str = r#"bbq_schedule_overrun_seconds{schedule="tick",queue="q"}"#;
    let (server, raw) = start().await;
    let message = Some(proto::Message { id: "run".to_owned(), ..Default::default() });
    ensure(&raw, ScheduleSpec { message, ..spec("@every 1s") }).await.unwrap();
    let client = server.client().await;
    let held =
        client.receive("q", 1, Duration::from_secs(30), Some(Duration::from_secs(3600))).await.unwrap();
    eventually("three skipped times", async || server.metric(TIMES).await.filter(|&times| times >= 3.0))
        .await;
    assert!(server.metric(SECONDS).await.unwrap() >= 2.0);

    client.ack("q", &[held[0].receipt()]).await.unwrap();
    server.run(&["schedule", "pause", "tick"]).await.ok();
    eventually("the overrun ends", async || server.metric(TIMES).await.is_none().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_name_a_schedule_whose_queue_is_gone() {
    let (server, raw) = start().await;
    ensure(&raw, spec("@every 1s")).await.unwrap();
    server.run(&["queue", "delete", "q", "--yes"]).await.ok();
    let metric = r#"bbq_schedule_blocked{schedule="tick",queue="q"}"#;
    eventually("the schedule is blocked", async || server.metric(metric).await).await;
    server.run(&["queue", "create", "q"]).await.ok();
    eventually("the schedule fires", async || server.metric(metric).await.is_none().then_some(())).await;
}
