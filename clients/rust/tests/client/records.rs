//! A failed attempt, and every attempt of a kind, ends in one log record.

#![expect(clippy::disallowed_methods, reason = "the router compares publish times with the wall clock")]

use std::time::{Duration, SystemTime};

use bbq_client::testing::TestDelivery;
use bbq_client::{Delivery, Kind, Message, Nack, Permanent, Router, Snooze};
use tracing::instrument::WithSubscriber as _;

fn job() -> TestDelivery {
    TestDelivery::new(Message::new("").id("a\nb").kind("greet")).queue("mails").sequence(7).attempt(2)
}

pub async fn log_of(work: impl Future) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let format = tracing_subscriber::fmt().without_time().with_ansi(false).with_target(false);
    work.with_subscriber(format.with_writer(file.reopen().unwrap()).finish()).await;
    std::fs::read_to_string(file).unwrap().trim().to_owned()
}

#[tokio::test(start_paused = true)]
async fn each_failed_attempt_has_one_record() {
    let fields = r#"a handler failed queue="mails" task="greet" id="a\nb" sequence=7 attempt=2"#;
    let fails = async |_| {
        tokio::time::advance(Duration::from_millis(12)).await;
        Err("no")
    };
    let retrying = format!(r#"WARN {fields} duration_ms=12 outcome="retrying" error="no""#);
    assert_eq!(log_of(job().run(fails)).await, retrying);
    let dead = format!(r#"ERROR {fields} duration_ms=12 outcome="dead" error="no""#);
    assert_eq!(log_of(job().last_attempt().run(fails)).await, dead);

    let loses = async |job: Delivery| {
        job.lost().cancel();
        Err("no")
    };
    let lost = format!(r#"WARN {fields} duration_ms=0 outcome="lost" error="the lease was lost""#);
    assert_eq!(log_of(job().run(loses)).await, lost);
}

#[tokio::test]
async fn a_handlers_own_settlement_decides_the_outcome() {
    let log = log_of(job().run(|job| job.nack_with(Nack::dead_letter("no")))).await;
    assert!(log.starts_with("ERROR") && log.ends_with(r#"outcome="dead""#), "{log}");
    let fails_late = async |job: Delivery| {
        job.ack_later();
        Err(Permanent::new("late"))
    };
    let log = log_of(job().run(fails_late)).await;
    assert!(log.starts_with("WARN") && log.ends_with(r#"outcome="succeeded" error="late""#), "{log}");
}

#[tokio::test]
async fn a_success_and_a_snooze_are_silent() {
    assert_eq!(log_of(job().run(async |_| Ok::<_, Permanent>(()))).await, "");
    assert_eq!(log_of(job().last_attempt().run(async |_| Err(Snooze::new(Duration::ZERO)))).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_kinds_success_has_a_record_but_a_job_of_another_version_has_none() {
    let router = Router::new().handle(Kind::new("greet"), async |_, ()| Ok::<_, Permanent>(()));
    let handler = router.into_handler();
    let fields = r#"queue="mails" task="greet" id="a\nb" sequence=7 attempt=2 duration_ms=0"#;
    let expected = format!(r#"INFO an attempt ended {fields} outcome="succeeded""#);
    assert_eq!(log_of(job().run(handler.clone())).await, expected);
    let newer = TestDelivery::new(Message::new(r#"{"args":[7]}"#).kind("greet"));
    let log = log_of(newer.published_at(SystemTime::now()).run(handler)).await;
    assert!(log.contains("cannot take") && !log.contains("outcome"), "{log}");
}

#[tokio::test]
async fn a_job_that_waits_for_a_handler_is_an_error_without_a_record() {
    let log = log_of(job().published_at(SystemTime::now()).run(Router::new().into_handler())).await;
    assert!(log.starts_with("ERROR mails: this worker has no handler") && !log.contains("outcome"), "{log}");
}

#[tokio::test]
async fn an_error_cannot_forge_a_line_of_the_log() {
    /// Like `anyhow`'s error, whose `Debug` has the message and then the stack.
    #[derive(thiserror::Error)]
    #[error("é\x1b[2J\u{9b}\rStack backtrace:\nforged\n \x1b[2J")]
    struct Quoting;

    impl std::fmt::Debug for Quoting {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "{self}")
        }
    }

    let kind = Kind::<()>::new("greet").attempts(2);
    let router =
        Router::new().handle(kind, async |_, ()| Err(Quoting)).on_failure(kind, async |_, _, _| Err(Quoting));
    let log = log_of(job().run(router.into_handler())).await;
    assert_eq!(
        log.lines().filter(|line| line.starts_with("ERROR") && line.contains('é')).count(),
        2,
        "{log}"
    );
    assert_eq!(log.matches(char::is_control).collect::<String>(), "\n", "{log}");
}
