//! The ways in which a handler or a process can end, and what is reported about them.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use bbq_client::proto::{PeekedMessage, QueueSettings};
use bbq_client::{Delivery, HandlerError, Message, Next, Permanent};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::Outcome;
use crate::context::{Context, expect, expect_eq};

type Handled = Result<(), HandlerError>;

/// Each body, and a part of the reason that it must fail with.
const FAILURES: [(&str, &str); 13] = [
    ("error", "ParseIntError: invalid digit"),
    ("wrapped-permanent", "job 7: it is empty"),
    ("aborted-task", "was cancelled"),
    ("panicked-task", "in a task"),
    ("panic", "panic: after an await"),
    ("panic-early", "panic: before the first poll"),
    ("panic-in-drop", "panic: in drop"),
    ("panic-value", "panic: a value that is not a string"),
    ("panic-resumed", "panic: resumed"),
    ("panic-in-middleware", "panic: in middleware"),
    ("panic-in-json", "panic: in deserialize"),
    ("unprintable-error", "panicked while it was formatted"),
    ("endless-error", "Endless: it is its own cause"),
];

/// A future, an error and a panic payload that panics whenever it can.
#[derive(Debug)]
struct Explosive;

impl Drop for Explosive {
    fn drop(&mut self) {
        panic!("in drop");
    }
}

impl Future for Explosive {
    type Output = Handled;

    fn poll(self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<Handled> {
        Poll::Ready(Ok(()))
    }
}

impl fmt::Display for Explosive {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Err(fmt::Error)
    }
}

impl Error for Explosive {}

fn explode<T>(message: &str) -> T {
    panic!("{message}")
}

impl<'a> serde::Deserialize<'a> for Explosive {
    fn deserialize<D: serde::Deserializer<'a>>(_: D) -> Result<Self, D::Error> {
        explode("in deserialize")
    }
}

#[derive(Debug)]
struct Endless;

impl fmt::Display for Endless {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it is its own cause")
    }
}

impl Error for Endless {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self)
    }
}

fn end(job: Delivery) -> BoxFuture<'static, Handled> {
    match &job.body()[..] {
        b"panic-early" => explode("before the first poll"),
        b"panic-in-drop" => Explosive.boxed(),
        _ => end_later(job).boxed(),
    }
}

async fn end_later(job: Delivery) -> Handled {
    tokio::task::yield_now().await;
    match &job.body()[..] {
        b"error" => Ok("x".parse::<u8>().map(drop)?),
        b"wrapped-permanent" => {
            Err(anyhow::Error::new(Permanent::new("it is empty")).context("job 7").into())
        }
        b"aborted-task" => {
            let task = tokio::spawn(std::future::pending::<()>());
            task.abort();
            Ok(task.await?)
        }
        b"panicked-task" => Ok(tokio::spawn(async { explode::<()>("in a task") }).await?),
        b"panic" => explode("after an await"),
        b"panic-value" => std::panic::panic_any(Explosive),
        b"panic-resumed" => std::panic::resume_unwind(Box::new("resumed")),
        b"panic-in-json" => Ok(job.json::<Explosive>().map(drop)?),
        b"unprintable-error" => Err(Explosive.into()),
        b"endless-error" => Err(Endless.into()),
        _ => Ok(()),
    }
}

fn body_of(letter: &PeekedMessage) -> String {
    String::from_utf8_lossy(&letter.message.as_ref().unwrap().body).into_owned()
}

pub async fn endings(context: &Context) -> Outcome {
    context.create(QueueSettings { max_attempts: Some(1), ..Default::default() }).await?;
    let bodies = FAILURES.iter().map(|(body, _)| *body).chain(["ordinary"]);
    context.client.publish_all(&context.queue, bodies.map(Message::new).collect()).await?;
    let was_leased = Arc::new(AtomicBool::new(false));
    let client = context.client.clone();
    let seen = Arc::clone(&was_leased);
    let middleware = move |job: Delivery, next: Next| {
        let client = client.clone();
        let seen = Arc::clone(&seen);
        async move {
            let body = job.body().clone();
            let queue = job.queue().to_owned();
            let receipt = job.receipt().to_owned();
            next.run(job).await?;
            if body == "panic-in-middleware" {
                return explode("in middleware");
            }
            // The outermost layer has not returned, so the message must not be acked yet.
            seen.store(client.extend(&queue, &[receipt], None).await?.is_empty(), Ordering::SeqCst);
            Handled::Ok(())
        }
    };
    let work = context.client.work(&context.queue, end).middleware(middleware).concurrency(1);
    let letters = tokio::select! {
        ended = work.until(std::future::pending()).into_future() => {
            return Err(format!("the worker ended: {ended:?}").into());
        }
        letters = async {
            context.counts(0, 0).await?;
            context.dead_letters(FAILURES.len()).await
        } => letters?,
    };
    expect_eq("the number of dead letters", letters.len(), FAILURES.len())?;
    for (body, part) in FAILURES {
        let failure = letters.iter().find(|letter| body_of(letter) == body).ok_or(body)?.last_failure.clone();
        expect(failure.as_ref().is_some_and(|failure| failure.error.contains(part)), body, &failure)?;
    }
    expect_eq("whether the last message was leased until its end", was_leased.load(Ordering::SeqCst), true)
}

fn look_up_price(body: &[u8]) -> anyhow::Result<()> {
    if body == b"panic" {
        return explode("no such sku");
    }
    Err(anyhow::anyhow!("no such sku").context("cannot price the order"))
}

/// The child of `failure_report`.
pub async fn fail_twice(context: &Context) -> Outcome {
    let work = context.client.work(&context.queue, async |job: Delivery| look_up_price(job.body()));
    tokio::select! {
        ended = work.into_future() => Err(format!("the worker ended: {ended:?}").into()),
        letters = context.dead_letters(2) => letters.map(drop),
    }
}

pub async fn failure_report(context: &Context) -> Outcome {
    context.create(QueueSettings { max_attempts: Some(1), ..Default::default() }).await?;
    context.client.publish_all(&context.queue, vec!["error".into(), "panic".into()]).await?;
    // `anyhow` records a stack, but the default panic hook prints none.
    let variables = [("RUST_BACKTRACE", "0"), ("RUST_LIB_BACKTRACE", "1")];
    let (id, log) = context.child("failure-report-child", &variables).await?;
    let name = format!("conformance@{}:{id}", hostname::get()?.to_string_lossy());
    for letter in context.dead_letters(2).await? {
        let is_panic = body_of(&letter) == "panic";
        let summary = if is_panic { "panic: no such sku" } else { "cannot price the order: no such sku" };
        let failure = letter.last_failure.ok_or("no failure")?;
        expect_eq("the worker's name", &failure.consumer_name, &name)?;
        expect_eq("the first line", failure.error.lines().next(), Some(summary))?;
        if is_panic {
            // Only the message survives unwinding. The panic hook reports the place.
            expect(log.contains(&format!("panicked at {}", file!())), "the log has no location", &log)?;
            continue;
        }
        // An optimised build inlines the handler's closure, whose frame then has a file but no name.
        let frames: Vec<&str> = failure.error.lines().skip(1).collect();
        let has_both = matches!(frames[..], [innermost, _, ..] if innermost.contains("look_up_price"));
        expect(has_both, "the innermost frame is not first, or the handler's is missing", &failure)?;
        expect(frames.iter().all(|frame| frame.contains("endings.rs")), "wrong frames", &failure)?;
        let entry =
            log.split("queue=").find(|entry| entry.contains(&format!("outcome=\"dead\" error={summary:?}")));
        expect(entry.is_some_and(|entry| entry.contains("look_up_price")), "the log has no stack", &log)?;
    }
    Ok(())
}

/// The child of `exit`.
pub async fn publish_without_closing(context: &Context) -> ExitCode {
    let publisher = context.client.publisher(&context.queue);
    for number in 0..1000 {
        drop(publisher.publish(number.to_string()).await);
    }
    ExitCode::SUCCESS
}

pub async fn exit(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    let (_, printed) = context.child("exit-child", &[]).await?;
    let report = format!("for queue {}, which may be lost: ", context.queue);
    let count = |line: &str| line.split_once(&report)?.1.split(';').next()?.parse::<u64>().ok();
    let reported: u64 = printed.lines().filter_map(count).sum();
    let stored = context.client.get_queue(&context.queue).await?.stats.ok_or("no counts")?.ready;
    expect(stored + reported >= 1000, &format!("only {stored} are stored"), &printed)
}
