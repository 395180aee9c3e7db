//! Kinds, queues and schedules that a Rust program declares at its start, against the real server.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bbq_client::proto::{Grant, MissedPolicy, Permission};
use bbq_client::testing::TestServer;
use bbq_client::{
    CancellationToken, CircuitBreaker, Client, Delivery, DeliveryMode, Error, HandlerError, JobState, Kind,
    Message, Next, Permanent, Profile, RateLimit, Router, ScheduleSpec,
};
use bbq_harness::{bbq_path, within};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const SECOND: Duration = Duration::from_secs(1);
const DOUBLE: Kind<i64> = Kind::new("double").queue("tasks");

async fn server() -> TestServer {
    TestServer::start_binary(bbq_path()).await.unwrap()
}

async fn client_with(server: &TestServer, permission: Permission) -> Client {
    let grants = vec![Grant { permission: permission.into(), queue_pattern: String::new() }];
    let (_, token) = server.client().create_token("limited", grants, None).await.unwrap();
    Client::connect(Profile { token: Some(token), token_file: None, ..server.profile().clone() })
        .await
        .unwrap()
}

async fn double(job: Delivery, number: i64) -> Result<(), Permanent> {
    job.set_json_result(&(2 * number));
    Ok(())
}

async fn hang(_job: Delivery, _: i64) -> Result<(), Permanent> {
    pending().await
}

async fn work_once(router: Router, client: &Client) -> Result<(), Error> {
    within("the worker", router.work(client).until(pending()).stop_after(1).into_future()).await
}

#[tokio::test]
async fn an_enqueue_creates_its_queue_and_applies_its_options() {
    let server = server().await;
    let client = server.client();
    let enqueue =
        || DOUBLE.enqueue(client, &7).id("d-7").delay(3600 * SECOND).priority(3).attribute("a", "b");
    assert!(!enqueue().await.unwrap().duplicate);
    assert!(enqueue().await.unwrap().duplicate);
    let details = client.inspect_message("tasks", "d-7").await.unwrap();
    assert_eq!(details.status.state(), JobState::Scheduled);
    let Message { kind, body, priority, attributes, .. } = details.message.unwrap();
    assert_eq!((&*kind, &body[..], priority, &*attributes["a"]), ("double", &br#"{"args":[7]}"#[..], 3, "b"));

    let not_json = Kind::new("measure").queue("other").enqueue(client, &f64::NAN).await;
    assert!(matches!(not_json, Err(Error::InvalidArgument(_))), "{not_json:?}");
}

#[tokio::test]
async fn a_job_gets_its_deduplication_id_or_a_random_one_and_its_schedule_a_fixed_one() {
    let server = server().await;
    let client = server.client();
    for sequence in [1, 2] {
        let job = DOUBLE.enqueue(client, &7).await.unwrap();
        assert_eq!(client.get_message("tasks", &job.id).await.unwrap().sequence, sequence);
    }
    let job = || DOUBLE.message(&7).unwrap();
    assert_eq!(job().deduplication_id("d").id, "d");
    assert_eq!(job().id("i").deduplication_id("d").replace().id, "i");
    assert_eq!(job().replace().id, "");
    assert_eq!(job().id("").deduplication_id("d").id, "");

    let spec = ScheduleSpec::new("@yearly", "tasks").with_message(job());
    let schedule = client.ensure_schedule("s", spec).await.unwrap();
    assert_eq!(schedule.spec.unwrap().message.unwrap().id, "schedule:s");
}

#[tokio::test]
async fn a_job_cannot_wait_for_an_unfinished_job_of_its_own_queue() {
    let server = server().await;
    let client = server.client();
    DOUBLE.enqueue(client, &0).id("0").delay(3600 * SECOND).await.unwrap();
    for (id, awaited, state) in [("1", 0, JobState::Dead), ("2", 1, JobState::Succeeded)] {
        let waiter = client.clone();
        let router = Router::new().handle(DOUBLE, move |job, awaited: i64| {
            let waiter = waiter.clone();
            async move {
                waiter.wait_for_message(job.queue(), &awaited.to_string(), 3600 * SECOND).await.map(drop)
            }
        });
        DOUBLE.enqueue(client, &awaited).id(id).await.unwrap();
        work_once(router, client).await.unwrap();
        assert_eq!(client.get_message("tasks", id).await.unwrap().state(), state);
    }
}

#[tokio::test]
async fn limited_tokens_need_the_queue_to_exist_and_leave_it_unchanged() {
    let server = server().await;
    let publisher = client_with(&server, Permission::Publish).await;
    let consumer = client_with(&server, Permission::Consume).await;
    let router = || Router::new().handle(DOUBLE, double);
    for result in [DOUBLE.enqueue(&publisher, &7).await.map(drop), work_once(router(), &consumer).await] {
        let Err(Error::PermissionDenied(details)) = result else { panic!("{result:?}") };
        assert!(details.message.contains("bbq queue create tasks"), "{details:?}");
    }

    let queue = server.client().ensure_queue("tasks").max_attempts(3).await.unwrap();
    DOUBLE.enqueue(&publisher, &7).await.unwrap();
    work_once(router(), &consumer).await.unwrap();
    assert_eq!(server.client().get_queue("tasks").await.unwrap().settings, queue.settings);
}

#[tokio::test]
async fn a_worker_creates_and_serves_every_declared_queue() {
    let server = server().await;
    let client = server.client();
    let other = Kind::new("other").queue("others");
    let router = || Router::new().handle(DOUBLE, double).handle(other, double);
    DOUBLE.enqueue(client, &1).await.unwrap();
    work_once(router(), client).await.unwrap();
    client.get_queue("others").await.unwrap();

    DOUBLE.enqueue(client, &((1 << 53) + 1)).id("job").await.unwrap();
    other.enqueue(client, &4).id("job").await.unwrap();
    within("the worker", router().work(client).until(pending()).stop_after(2).into_future()).await.unwrap();
    assert_eq!(client.get_message("tasks", "job").await.unwrap().result, "18014398509481986");
    assert_eq!(client.get_message("others", "job").await.unwrap().result, "8");
}

#[tokio::test]
async fn a_worker_refuses_an_at_most_once_queue_and_a_router_without_kinds() {
    let server = server().await;
    let client = server.client();
    client.ensure_queue("tasks").delivery(DeliveryMode::AtMostOnce).await.unwrap();
    let result = work_once(Router::new().handle(DOUBLE, double), client).await;
    let Err(Error::FailedPrecondition(details)) = result else { panic!("{result:?}") };
    assert!(details.message.contains("at-most-once"), "{details:?}");
    assert!(matches!(work_once(Router::new(), client).await, Err(Error::InvalidArgument(_))));
}

#[tokio::test]
async fn a_queues_stricter_limits_apply_and_the_hook_runs_at_its_last_attempt() {
    let server = server().await;
    let client = server.client();
    client.ensure_queue("tasks").max_attempts(1).processing_timeout(60 * SECOND).await.unwrap();
    let kind = DOUBLE.attempts(3).timeout(Duration::MAX);
    kind.enqueue(client, &1).await.unwrap();
    let (sender, mut calls) = mpsc::unbounded_channel();
    // Only the worker's clock moves, so the server keeps the lease.
    let slow = async |_, _| {
        tokio::time::pause();
        let _resume = Resume;
        tokio::time::advance(56 * SECOND).await;
        Ok::<_, Permanent>(())
    };
    let router = Router::new().handle(kind, slow).on_failure(kind, move |job: Delivery, _, error| {
        std::future::ready(sender.send(format!("{} {error}", job.attempt())))
    });
    router.work(client).until(pending()).stop_after(1).await.unwrap();
    assert_eq!(calls.try_recv().unwrap(), r#"1 the kind "double" exceeded its timeout of 55s"#);
}

/// Resumes tokio's clock when it is dropped.
struct Resume;

impl Drop for Resume {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}

#[tokio::test]
async fn with_a_circuit_breaker_a_kinds_attempts_end_a_bad_job_but_no_job_of_an_outage() {
    let server = server().await;
    let client = server.client();
    client.ensure_queue("tasks").max_attempts(0).circuit_breaker(CircuitBreaker::new(3)).await.unwrap();
    let kind = DOUBLE.attempts(1).backoff(SECOND / 100, 1.0, SECOND / 100);
    let ids = ["a", "b", "c", "d"];
    for id in ids {
        kind.enqueue(client, &1).id(id).await.unwrap();
    }
    let runs = Arc::new(AtomicU32::new(0));
    let router = Router::new().handle(kind, move |_, number| {
        let is_outage = runs.fetch_add(1, Ordering::Relaxed) < 7;
        std::future::ready(if is_outage || number < 0 { Err("refused") } else { Ok(()) })
    });
    let scenario = async {
        for id in ids {
            client.wait_for_message("tasks", id, 60 * SECOND).await.unwrap();
            assert_eq!(client.get_message("tasks", id).await.unwrap().state(), JobState::Succeeded);
        }
        kind.enqueue(client, &-1).id("bad").await.unwrap();
        while client.get_message("tasks", "bad").await.unwrap().state() != JobState::Dead {
            kind.enqueue(client, &1).await.unwrap();
        }
    };
    tokio::select! {
        result = router.work(client).until(pending()).into_future() => panic!("{result:?}"),
        () = within("the scenario", scenario) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_waits_for_the_server_until_it_is_stopped() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for url in [format!("http://{}", silent.local_addr().unwrap()), "unix:/no/such/socket".to_owned()] {
        let client = Client::connect_lazily(&Profile::new(url)).unwrap();
        let work = Router::new().handle(DOUBLE, double).work(&client);
        assert_eq!(work.until(tokio::time::sleep(100 * SECOND)).await, Ok(()));
    }
}

#[tokio::test]
async fn the_hook_runs_before_the_dead_letter_even_if_middleware_has_failed() {
    let server = server().await;
    let client = server.client().clone();
    let kind = DOUBLE.attempts(2).backoff(Duration::ZERO, 1.0, Duration::ZERO);
    kind.enqueue(&client, &7).id("job").await.unwrap();
    let (sender, mut calls) = mpsc::unbounded_channel();
    let router = Router::new().handle(kind, double).on_failure(kind, move |job: Delivery, number, _| {
        let (client, sender) = (client.clone(), sender.clone());
        async move {
            let is_finished = client.get_message("tasks", "job").await?.is_finished();
            Ok::<_, HandlerError>(sender.send((job.attempt(), number, is_finished))?)
        }
    });
    let work = router.work(server.client()).middleware(async |_, _: Next| Err("no database"));
    within("the worker", work.until(pending()).stop_after(2).into_future()).await.unwrap();
    assert_eq!(calls.try_recv(), Ok((2, Some(7), false)));
    let status = server.client().get_message("tasks", "job").await.unwrap();
    assert_eq!((status.state(), &*status.last_error), (JobState::Dead, "no database"));
}

#[tokio::test]
async fn the_end_of_the_grace_period_is_no_failure_of_the_last_attempt() {
    let server = server().await;
    let client = server.client();
    let kind = DOUBLE.attempts(1);
    kind.enqueue(client, &7).id("job").await.unwrap();
    let started = CancellationToken::new();
    let stop = started.clone().cancelled_owned();
    let router = Router::new().handle(kind, move |job, number| {
        started.cancel();
        hang(job, number)
    });
    within("the worker", router.work(client).grace(Duration::ZERO).until(stop).into_future()).await.unwrap();

    work_once(Router::new().handle(kind, double), client).await.unwrap();
    assert_eq!(client.get_message("tasks", "job").await.unwrap().state(), JobState::Succeeded);
}

#[tokio::test]
async fn ensuring_a_schedule_replaces_its_settings_and_keeps_its_pause() {
    let server = server().await;
    let client = server.client();
    client.ensure_queue("tasks").await.unwrap();
    let run = DOUBLE.message(&7).unwrap().id("nightly");
    let spec = |cron| ScheduleSpec::new(cron, DOUBLE.queue_name()).with_message(run.clone());
    client.ensure_schedule("s", spec("0 3 * * *").with_time_zone("Europe/Berlin")).await.unwrap();
    assert!(client.pause_schedule("s").await.unwrap().spec.unwrap().paused);

    let changed = client.ensure_schedule("s", spec("@every 90m")).await.unwrap().spec.unwrap();
    assert!(
        changed.paused && changed.cron == "@every 90m" && changed.time_zone != "Europe/Berlin",
        "{changed:?}"
    );
    let resumed = client.resume_schedule("s").await.unwrap().spec.unwrap();
    assert_eq!(resumed, ScheduleSpec { paused: false, ..changed });

    client.run_schedule("s").await.unwrap();
    work_once(Router::new().handle(DOUBLE, double), client).await.unwrap();
    assert_eq!(client.get_message("tasks", "nightly").await.unwrap().result, "14");
}

/// A router whose kinds all have this cron expression and the argument 7.
fn periodic(expression: &str, names: &[&'static str]) -> Router {
    names.iter().fold(Router::new(), |router, name| {
        let kind = Kind::new(name).queue("tasks");
        router.handle(kind, double).cron(kind, expression, "Europe/Berlin", &7)
    })
}

#[tokio::test]
async fn a_worker_ensures_its_schedules_or_says_why_it_cannot() {
    let server = server().await;
    let client = server.client();
    work_once(periodic("@every 1s", &["mail:send"]), client).await.unwrap();
    let schedule = client.all_schedules("tasks").await.unwrap().remove(0).spec.unwrap();
    let run = schedule.message.unwrap();
    assert_eq!((&*schedule.time_zone, &*run.id), ("Europe/Berlin", "cron:mail:send"));
    assert_eq!(run.body, r#"{"args":[7]}"#);

    let result = work_once(periodic("sometimes", &["a"]), client).await;
    let Err(Error::InvalidArgument(details)) = result else { panic!("{result:?}") };
    assert!(details.message.contains(r#"the kind "a""#), "{details:?}");
    let result =
        work_once(periodic("@yearly", &["a"]), &client_with(&server, Permission::Consume).await).await;
    let Err(Error::PermissionDenied(details)) = result else { panic!("{result:?}") };
    assert!(details.message.contains("manage"), "{details:?}");
}

#[tokio::test]
async fn only_a_sync_deletes_an_undeclared_schedule_and_an_operators_settings_stay() {
    let server = server().await;
    let client = server.client();
    periodic("@yearly", &["double", "removed", "never-run"]).sync_schedules(client).await.unwrap();
    let mut tuned = ScheduleSpec::new("@yearly", "tasks");
    client.ensure_schedule("by-hand", tuned.clone()).await.unwrap();
    tuned.set_missed(MissedPolicy::Skip);
    client.ensure_schedule("tasks.cron.double", ScheduleSpec { paused: true, ..tuned }).await.unwrap();

    DOUBLE.enqueue(client, &1).await.unwrap();
    work_once(periodic("@monthly", &["double"]), client).await.unwrap();
    let kept = client.get_schedule("tasks.cron.double").await.unwrap().spec.unwrap();
    assert_eq!((&*kept.cron, kept.paused, kept.missed()), ("@monthly", true, MissedPolicy::Skip));

    client.run_schedule("tasks.cron.removed").await.unwrap();
    periodic("@monthly", &["double"]).sync_schedules(client).await.unwrap();
    assert_eq!(client.all_schedules("tasks").await.unwrap().len(), 2);
    assert_eq!(client.get_message("tasks", "cron:removed").await.unwrap().state(), JobState::Cancelled);
}

#[tokio::test]
async fn a_token_that_may_only_consume_can_ensure_an_unchanged_queue() {
    let server = server().await;
    let consumer = client_with(&server, Permission::Consume).await;
    // The server fills in the defaults of the breaker and of the rate limit.
    let declare = |client: &Client| {
        let queue = client.ensure_queue("q").max_attempts(5).circuit_breaker(CircuitBreaker::new(5));
        queue
            .rate_limit(RateLimit::new(5, SECOND))
            .retry_backoff(SECOND, 0.0, 60 * SECOND)
            .dead_letter_queue("")
    };
    declare(server.client()).await.unwrap();
    declare(&consumer).await.unwrap();
    consumer.ensure_queue("q").await.unwrap();

    // An operator changes a setting that the program does not declare.
    server.client().ensure_queue("q").description("tuned").await.unwrap();
    assert_eq!(declare(&consumer).await.unwrap().settings.unwrap().description, "tuned");

    let changed = declare(&consumer).max_in_flight(1).await;
    assert!(matches!(changed, Err(Error::PermissionDenied(_))), "{changed:?}");
}
