//! A kind's attempts, backoff, timeout and hook decide how its job is settled. `declaring` has the tests that
//! need a server.

#![expect(clippy::disallowed_methods, reason = "the router compares publish times with the wall clock")]

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bbq_client::proto::{self, AttemptEnd};
use bbq_client::testing::{Outcome, TestDelivery};
use bbq_client::{
    Client, Delivery, Error, HandlerError, JobCrashed, JobTimeout, Kind, Message, Next, Panic, Permanent,
    Profile, RetryAfter, Router, Snooze, Transport,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::fake::{Fake, delivery};
use crate::records::log_of;
use crate::within;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// What the handler does.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Step {
    Succeed,
    Fail,
    Refuse,
    RetryAfter,
    Snooze,
    Panic,
    LoseLease,
    BeCancelled,
    AckAndFail,
    Hang,
    /// Spawns a task that holds the delivery for this many seconds after it is asked to stop.
    Linger(u32),
}

#[derive(Debug, thiserror::Error)]
#[error("no address")]
struct Undeliverable;

const PLAIN: Kind<Step> = Kind::new("step");
const STEP: Kind<Step> = PLAIN.attempts(3).timeout(Duration::from_secs(10));

async fn perform(job: Delivery, step: Step) -> Result<(), HandlerError> {
    match step {
        Step::Succeed => {
            job.set_json_result(&job.last_attempt());
            return Ok(());
        }
        Step::Fail => {}
        Step::Refuse => return Err(Permanent::new("never").into()),
        Step::RetryAfter => return Err(RetryAfter::new(7 * SECOND, "busy").into()),
        Step::Snooze => return Err(Snooze::new(SECOND).into()),
        Step::Panic => std::panic::resume_unwind(Box::new("a mistake")),
        Step::LoseLease => job.lost().cancel(),
        Step::BeCancelled => job.cancel_requested().cancel(),
        Step::AckAndFail => job.ack_later(),
        Step::Hang => pending().await,
        Step::Linger(seconds) => {
            let task = tokio::spawn(async move {
                job.lost().cancelled().await;
                sleep(seconds * SECOND).await;
                drop(job);
            });
            return Ok(task.await?);
        }
    }
    Err(Undeliverable.into())
}

/// The calls of a hook.
#[derive(Clone, Default)]
struct Hook(Arc<Mutex<Vec<HookCall>>>);

type HookCall = (Option<Step>, HandlerError);

impl Hook {
    fn router(&self, kind: Kind<Step>) -> Router {
        let calls = self.clone();
        Router::new().handle(kind, perform).on_failure(kind, move |job, step, error| {
            if !job.lost().is_cancelled() || step == Some(Step::LoseLease) {
                calls.0.lock().unwrap().push((step, error));
            }
            async { Ok::<_, HandlerError>(()) }
        })
    }

    async fn run(&self, job: TestDelivery) -> Outcome {
        job.run(self.router(STEP).into_handler()).await.outcome()
    }

    /// The only call since the last `take`, if there was one.
    fn take(&self) -> Option<HookCall> {
        let mut calls = self.0.lock().unwrap();
        assert!(calls.len() <= 1, "{calls:?}");
        calls.pop()
    }
}

fn job(step: Step) -> TestDelivery {
    TestDelivery::new(STEP.message(&step).unwrap().id("job-1"))
}

fn raw_job(body: &'static str) -> TestDelivery {
    TestDelivery::new(Message::new(body).kind("step"))
}

async fn outcome_of(kind: Kind<Step>, job: TestDelivery) -> Outcome {
    job.run(Router::new().handle(kind, perform).into_handler()).await.outcome()
}

fn nacked(reason: &str) -> Outcome {
    Outcome::Nacked { reason: reason.into(), delay: None }
}

fn dead(reason: &str) -> Outcome {
    Outcome::DeadLettered { reason: reason.into() }
}

const FAILURE: &str = "Undeliverable: no address";
const TIMEOUT: &str = "JobTimeout: the kind \"step\" exceeded its timeout of 10s";

#[test]
fn the_readme_shows_the_example_that_is_compiled() {
    let (_, example) = include_str!("../../examples/kinds.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../README.md").contains(&format!("```rust\n{example}```")));
}

#[test]
fn an_invalid_declaration_panics() {
    let declarations: [fn(); 9] = [
        || _ = Kind::<()>::new(""),
        || _ = Kind::<()>::new("a\nb"),
        || _ = Kind::<()>::new("x".repeat(129).leak()),
        || _ = PLAIN.queue(""),
        || _ = PLAIN.attempts(0),
        || _ = PLAIN.timeout(Duration::ZERO),
        || _ = PLAIN.backoff(SECOND, f64::NAN, HOUR),
        || _ = PLAIN.backoff(HOUR, 2.0, SECOND),
        || _ = Router::new().on_failure(PLAIN, async |_, _, error| Err(error)),
    ];
    for (index, declare) in declarations.into_iter().enumerate() {
        assert!(std::panic::catch_unwind(declare).is_err(), "declaration {index}");
    }
    assert_eq!(Kind::<()>::new("x".repeat(128).leak()).name().len(), 128);
}

#[tokio::test]
async fn a_handler_sees_its_kinds_last_attempt_and_stores_a_result() {
    for (attempt, is_last) in [(2, "false"), (3, "true")] {
        let done = job(Step::Succeed).attempt(attempt).run(Hook::default().router(STEP).into_handler()).await;
        assert_eq!((done.outcome(), done.result()), (Outcome::Acked, is_last.into()));
    }
}

#[tokio::test]
async fn the_last_attempt_of_the_kind_or_of_the_queue_runs_the_hook_and_makes_a_dead_letter() {
    let hook = Hook::default();
    assert_eq!(hook.run(job(Step::Fail).attempt(2)).await, nacked(FAILURE));
    assert!(hook.take().is_none());
    for last in [job(Step::Fail).attempt(3), job(Step::Fail).last_attempt()] {
        assert_eq!(hook.run(last).await, dead(FAILURE));
        let (step, error) = hook.take().unwrap();
        assert!(step == Some(Step::Fail) && error.is::<Undeliverable>(), "{step:?} {error}");
    }
}

#[tokio::test]
async fn without_a_hook_the_queues_last_attempt_is_left_to_its_circuit_breaker() {
    assert_eq!(outcome_of(PLAIN, job(Step::Fail).last_attempt()).await, nacked(FAILURE));
    assert_eq!(outcome_of(STEP, job(Step::Fail).attempt(3)).await, dead(FAILURE));
}

#[tokio::test]
async fn a_permanent_error_and_a_body_that_is_not_a_call_are_final_at_once() {
    let hook = Hook::default();
    assert_eq!(hook.run(job(Step::Refuse)).await, dead("never"));
    assert_eq!(hook.take().unwrap().0, Some(Step::Refuse));
    assert!(matches!(hook.run(raw_job("Succeed")).await, Outcome::DeadLettered { .. }));
    assert_eq!(hook.take().unwrap().0, None);
}

#[tokio::test]
async fn a_panic_is_an_ordinary_failure() {
    let hook = Hook::default();
    assert_eq!(hook.run(job(Step::Panic)).await, nacked("panic: a mistake"));
    assert_eq!(hook.run(job(Step::Panic).attempt(3)).await, dead("panic: a mistake"));
    assert!(hook.take().unwrap().1.is::<Panic>());
}

#[tokio::test]
async fn a_kind_has_no_default_queue_that_applications_could_share() {
    let client = Client::connect_lazily(&Profile::new("unix:/nonexistent/bbq.sock")).unwrap();
    let enqueued = within(PLAIN.enqueue(&client, &Step::Succeed).into_future()).await.map(drop);
    let worked =
        within(Router::new().handle(PLAIN, perform).work(&client).until(pending()).into_future()).await;
    for result in [enqueued, worked] {
        assert!(
            matches!(&result, Err(Error::InvalidArgument(it)) if it.message.contains("has no queue")),
            "{result:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_enqueue_gives_up_after_10_s_or_at_the_clients_deadline() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let profile = Profile::new(format!("http://{}", silent.local_addr().unwrap()));
    let client = Client::connect_lazily(&profile).unwrap();
    for (client, seconds) in [(client.clone(), 10), (client.with_deadline(60 * SECOND), 60)] {
        let started = Instant::now();
        PLAIN.queue("q").enqueue(&client, &Step::Succeed).await.unwrap_err();
        let elapsed = started.elapsed();
        assert!(elapsed.abs_diff(seconds * SECOND) <= SECOND, "{elapsed:?}");
    }
}

#[tokio::test]
async fn a_long_progress_is_cut_between_characters() {
    let reports = async |job: Delivery| job.report_progress(format!("a{}", "😀".repeat(300)));
    let recorded = job(Step::Succeed).run(reports).await;
    assert_eq!(recorded.outcome(), Outcome::Acked);
    assert_eq!(recorded.progress(), [format!("a{}", "😀".repeat(255))]);
}

#[tokio::test]
async fn only_a_crash_takes_the_second_attempt_from_a_job() {
    for (kind, last_attempt, previous, runs) in [
        (PLAIN.attempts(1), false, AttemptEnd::Nacked, true),
        (PLAIN.attempts(1), false, AttemptEnd::Lost, false),
        (PLAIN.attempts(2), false, AttemptEnd::Lost, true),
        (PLAIN, true, AttemptEnd::Lost, false),
        (PLAIN, true, AttemptEnd::Nacked, true),
        (PLAIN, true, AttemptEnd::Unspecified, true),
    ] {
        let mut fake = Fake::start().await;
        let hook = Hook::default();
        let client = fake.client(Transport::Auto).await;
        let worker =
            tokio::spawn(client.work("q", hook.router(kind).into_handler()).until(pending()).into_future());
        let message = Some(kind.message(&Step::Fail).unwrap().into());
        let second = proto::Delivery {
            message,
            attempt: 2,
            last_attempt,
            previous_attempt: previous.into(),
            ..delivery(1)
        };
        let stream = fake.stream().await;
        stream.send(vec![second]).await;
        fake.settling_heartbeat().await;
        assert_eq!(hook.take().unwrap().1.is::<Undeliverable>(), runs, "{kind:?} {previous:?}");
        worker.abort();
    }
}

#[tokio::test]
async fn a_job_whose_attempts_were_used_by_crashes_runs_only_the_hook() {
    let hook = Hook::default();
    assert!(matches!(hook.run(job(Step::Succeed).attempt(4)).await, Outcome::DeadLettered { .. }));
    assert!(hook.take().unwrap().1.is::<JobCrashed>());
}

#[tokio::test]
async fn a_last_attempt_that_has_not_failed_runs_no_hook() {
    let hook = Hook::default();
    for (step, expected) in [
        (Step::Snooze, Outcome::Snoozed { delay: SECOND }),
        (Step::LoseLease, Outcome::Unsettled),
        (Step::BeCancelled, nacked(FAILURE)),
        (Step::AckAndFail, Outcome::Acked),
    ] {
        let handler = hook.router(PLAIN.attempts(3)).into_handler();
        assert_eq!(job(step).attempt(3).run(handler).await.outcome(), expected, "{step:?}");
        assert!(hook.take().is_none(), "{step:?}");
    }
}

#[tokio::test]
async fn the_backoff_grows_with_jitter_up_to_its_max() {
    let delay_after = async |initial, attempt| {
        let outcome =
            outcome_of(PLAIN.backoff(initial, 1000.0, HOUR), job(Step::Fail).attempt(attempt)).await;
        let Outcome::Nacked { delay: Some(delay), .. } = outcome else { panic!("{outcome:?}") };
        delay
    };
    assert!((SECOND..=SECOND * 3 / 2).contains(&delay_after(SECOND, 1).await));
    assert!((1000 * SECOND..=1500 * SECOND).contains(&delay_after(SECOND, 2).await));
    assert_ne!(delay_after(SECOND, 2).await, delay_after(SECOND, 2).await);
    assert_eq!(delay_after(SECOND, 3).await, HOUR);
    assert_eq!(delay_after(SECOND, u32::MAX).await, HOUR);
    assert_eq!(delay_after(Duration::ZERO, u32::MAX).await, Duration::ZERO);
}

#[tokio::test]
async fn retry_after_keeps_its_delay_but_uses_an_attempt() {
    let kind = STEP.backoff(HOUR, 2.0, HOUR);
    let retry = Outcome::Nacked { reason: "busy".into(), delay: Some(7 * SECOND) };
    assert_eq!(outcome_of(kind, job(Step::RetryAfter)).await, retry);
    assert_eq!(outcome_of(kind, job(Step::RetryAfter).attempt(3)).await, dead("busy"));
}

#[tokio::test]
async fn what_middleware_returns_decides_whether_the_hook_runs() {
    let hook = Hook::default();
    let give_up = async |job, next: Next| next.run(job).await.map_err(Permanent::new);
    assert_eq!(hook.run(job(Step::Fail).middleware(give_up)).await, dead("no address"));
    assert!(hook.take().is_some());
    let forgive = async |job, next: Next| next.run(job).await.or(Ok::<_, Permanent>(()));
    assert_eq!(hook.run(job(Step::Refuse).middleware(forgive)).await, Outcome::Acked);
    assert!(hook.take().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_hook_that_fails_panics_or_hangs_is_logged_and_the_record_keeps_the_real_error() {
    for (step, logged, seconds) in
        [(Step::Refuse, "never", 0), (Step::Panic, "panic: a mistake", 0), (Step::Hang, "it still ran", 60)]
    {
        let router =
            Router::new().handle(STEP, perform).on_failure(STEP, move |job, _, _| perform(job, step));
        let started = Instant::now();
        let log = log_of(job(Step::Fail).attempt(3).run(router.into_handler())).await;
        assert_eq!(started.elapsed().as_secs(), seconds);
        assert!(log.contains(&format!("hook of message 1 [step] of test has failed: {logged}")), "{log}");
        assert!(log.ends_with(&format!(r#"outcome="dead" error="{FAILURE}""#)), "{log}");
    }
}

#[tokio::test]
async fn a_job_of_another_version_waits_an_hour_and_then_fails_like_any_other() {
    let hook = Hook::default();
    let newer = |age| raw_job(r#"{"args":["Dance"]}"#).published_at(SystemTime::now() - age);
    assert_eq!(hook.run(newer(SECOND).attempt(4)).await, Outcome::Snoozed { delay: 5 * SECOND });
    assert!(matches!(hook.run(newer(2 * HOUR)).await, Outcome::Nacked { .. }));
    assert!(hook.take().is_none());
    assert!(matches!(hook.run(newer(2 * HOUR).attempt(3)).await, Outcome::DeadLettered { .. }));
    let (step, error) = hook.take().unwrap();
    assert!(step.is_none() && error.to_string().contains("Dance"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn jobs_of_another_version_are_logged_once_a_minute() {
    let handler = Router::new().handle(STEP, perform).into_handler();
    let log = log_of(async {
        for _ in 0..3 {
            raw_job(r#"{"args":[1,2]}"#).run(handler.clone()).await;
            sleep(40 * SECOND).await;
        }
    });
    assert_eq!(log.await.matches("ERROR test: this worker cannot take").count(), 2);
}

#[tokio::test]
async fn deny_unknown_fields_reveals_the_fields_that_serde_would_hide() {
    #[derive(Deserialize)]
    #[serde(tag = "type", deny_unknown_fields)]
    enum Tagged {
        Old {},
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Flattened {
        #[serde(flatten)]
        _inner: Inner,
    }
    #[derive(Deserialize)]
    struct Inner {
        #[serde(rename = "type")]
        _type: String,
    }
    let router = Router::new()
        .handle(Kind::<Tagged>::new("tagged"), async |_, _| Ok::<_, Permanent>(()))
        .handle(Kind::<Flattened>::new("flattened"), async |_, _| Ok::<_, Permanent>(()));
    let handler = router.into_handler();
    for kind in ["tagged", "flattened"] {
        let run = |body| TestDelivery::new(Message::new(body).kind(kind)).run(handler.clone());
        assert_eq!(run(r#"{"args":[{"type":"Old"}]}"#).await.outcome(), Outcome::Acked);
        assert!(matches!(
            run(r#"{"args":[{"type":"Old","new":1}]}"#).await.outcome(),
            Outcome::Snoozed { .. }
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn a_timed_out_attempt_fails_when_its_handler_has_ended_or_30_s_later() {
    let hook = Hook::default();
    for (step, seconds) in [(Step::Hang, 10), (Step::Linger(5), 15), (Step::Linger(3600), 40)] {
        let started = Instant::now();
        assert_eq!(hook.run(job(step).attempt(3)).await, dead(TIMEOUT));
        assert_eq!(started.elapsed().as_secs(), seconds, "{step:?}");
        assert!(hook.take().unwrap().1.is::<JobTimeout>());
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_after_the_timeout_is_a_failure() {
    // Like a handler that blocks its thread, this one is ready before its timer is polled.
    let late = async |_, _| {
        tokio::time::advance(11 * SECOND).await;
        Ok::<_, Permanent>(())
    };
    let handler = Router::new().handle(STEP, late).into_handler();
    assert_eq!(job(Step::Succeed).run(handler).await.outcome(), nacked(TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_start_beside_its_timed_out_attempt() {
    let handler = Router::new().handle(STEP, perform).into_handler();
    let run = async |job: TestDelivery| job.run(handler.clone()).await.outcome();
    assert_eq!(run(job(Step::Linger(100))).await, nacked(TIMEOUT));
    assert_eq!(run(job(Step::Succeed).attempt(2)).await, Outcome::Snoozed { delay: SECOND });
    assert_eq!(run(raw_job(r#"{"args":["Succeed"]}"#).sequence(2)).await, Outcome::Acked);
    sleep(100 * SECOND).await;
    assert_eq!(run(job(Step::Succeed).attempt(2)).await, Outcome::Acked);
}
