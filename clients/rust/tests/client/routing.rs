//! The router chooses a handler by kind, and that handler's result or failure settles the message.

#![expect(clippy::disallowed_methods, reason = "the router compares publish times with the wall clock")]

use std::backtrace::Backtrace;
use std::fmt;
use std::hint::black_box;
use std::time::{Duration, SystemTime};

use bbq_client::testing::{Outcome, TestDelivery};
use bbq_client::{Delivery, Message, Permanent, Router};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn of_kind(kind: &str) -> Message {
    Message::new("").id("job-1").kind(kind)
}

fn router() -> Router {
    let greet = async |job: Delivery| {
        job.set_result("hello");
        Ok::<_, Permanent>(())
    };
    Router::new().on("greet", greet).on("refuse", async |_| Err(Permanent::new("no")))
}

async fn outcome_after(age: Duration, message: Message) -> Outcome {
    let job = TestDelivery::new(message).published_at(SystemTime::now() - age);
    job.run(router().into_handler()).await.outcome()
}

#[tokio::test]
async fn results_and_errors_pass_through() {
    let greeted = TestDelivery::new(of_kind("greet")).run(router().into_handler()).await;
    assert_eq!((greeted.outcome(), greeted.result()), (Outcome::Acked, "hello".into()));
    assert_eq!(outcome_after(HOUR, of_kind("refuse")).await, Outcome::DeadLettered { reason: "no".into() });
}

#[test]
#[should_panic(expected = "\"greet\" has two handlers")]
fn a_kind_cannot_have_two_handlers() {
    let _ = router().on("greet", async |_| Err("second"));
}

#[tokio::test]
async fn an_unknown_kind_is_snoozed_until_an_hour_after_it_was_due() {
    let snoozed = |seconds| Outcome::Snoozed { delay: Duration::from_secs(seconds) };
    assert_eq!(outcome_after(55 * MINUTE, of_kind("new")).await, snoozed(300));
    assert_eq!(outcome_after(2 * HOUR + 55 * MINUTE, of_kind("new").delay(2 * HOUR)).await, snoozed(300));
    assert_eq!(
        outcome_after(61 * MINUTE, of_kind("new").deliver_at(SystemTime::now() + HOUR)).await,
        snoozed(5)
    );
    let reason =
        "this worker has no handler for the kind \"new\"; add one with `Router::handle` or `Router::on`"
            .into();
    assert_eq!(outcome_after(61 * MINUTE, of_kind("new")).await, Outcome::Nacked { reason, delay: None });
}

/// Prints its stack as `anyhow` does, whatever `RUST_BACKTRACE` says.
#[derive(thiserror::Error)]
#[error("too deep")]
struct Traced(String);

impl fmt::Debug for Traced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}\n\nStack backtrace:\n{}", self.0)
    }
}

#[inline(never)]
fn library(depth: u32) -> Traced {
    black_box(if depth == 0 { Traced(Backtrace::force_capture().to_string()) } else { library(depth - 1) })
}

#[inline(never)]
fn import_orders() -> Traced {
    black_box(library(200))
}

#[tokio::test]
async fn an_error_deep_in_a_library_keeps_the_frames_of_the_handler() {
    let handler = Router::new().on("import", async |_| Err(import_orders())).into_handler();
    let outcome = TestDelivery::new(of_kind("import")).run(handler).await.outcome();
    let Outcome::Nacked { reason, .. } = outcome else { panic!("{outcome:?}") };
    assert!(reason.len() <= 1024 && reason.contains("import_orders"), "{reason}");
    assert!(reason.lines().nth(1).unwrap().contains("library"), "{reason}");
}
