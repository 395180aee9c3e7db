//! The module `bbq_client::testing`.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use bbq_client::testing::{self, Destination, Publication, TestDelivery, TestServer};
use bbq_client::{Delivery, HandlerError, Message, Next, Panic, Permanent, RetryAfter, Snooze};

use crate::context::{Context, expect, expect_eq};
use crate::{Outcome, documented};

const DELAY: Duration = Duration::from_secs(5);

pub async fn testing(context: &Context) -> Outcome {
    the_page_shows_what_is_run()?;
    outcomes().await?;
    let elsewhere = [("BBQ_URL", "https://127.0.0.1:1"), ("BBQ_TOKEN", "wrong")];
    context.child("testing-child", &elsewhere).await.map(drop)
}

fn the_page_shows_what_is_run() -> Outcome {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/guides/testing/ship.rs");
    let example = std::fs::read_to_string(path)?;
    let (_header, code) = example.split_once("\n\n").unwrap_or_default();
    expect_eq("the number of tests", code.matches("#[tokio::test]\n").count(), 2)?;
    let is_run = include_str!("documented.rs").contains(&code.replace("#[tokio::test]\n", ""));
    expect(is_run, "documented.rs differs from examples/guides/testing/ship.rs", &code)?;
    Ok(())
}

async fn outcomes() -> Outcome {
    use testing::Outcome::{Acked, DeadLettered, Nacked, Snoozed, Unsettled};

    let handler = async |job: Delivery| -> Result<(), HandlerError> {
        match &job.body()[..] {
            b"fail" => Err("no luck".into()),
            b"later" => Err(RetryAfter::new(DELAY, "busy").into()),
            b"snooze" => Err(Snooze::new(DELAY).into()),
            b"never" => Err(Permanent::new("empty").into()),
            b"settle" => Ok(job.snooze(2 * DELAY).await?),
            b"panic" => std::panic::resume_unwind(Box::new("a mistake")),
            b"lose" => {
                job.lost().cancel();
                Ok(())
            }
            _ => Ok(()),
        }
    };
    let give_up_on_panics = async |job: Delivery, next: Next| {
        next.run(job)
            .await
            .map_err(|error| if error.is::<Panic>() { Permanent::new(error).into() } else { error })
    };
    for (body, expected) in [
        ("ok", Acked),
        ("fail", Nacked { reason: "no luck".into(), delay: None }),
        ("later", Nacked { reason: "busy".into(), delay: Some(DELAY) }),
        ("snooze", Snoozed { delay: DELAY }),
        ("never", DeadLettered { reason: "empty".into() }),
        ("settle", Snoozed { delay: 2 * DELAY }),
        ("panic", DeadLettered { reason: "panic: a mistake".into() }),
        ("lose", Unsettled),
    ] {
        let recording = TestDelivery::new(body).middleware(give_up_on_panics).run(handler).await;
        expect_eq(body, recording.outcome(), expected)?;
    }
    let (job, recording) = TestDelivery::new(Message::new("x").attribute("a", "b")).attempt(3).build();
    expect_eq("the delivery", (job.attempt(), job.attributes()["a"].as_str()), (3, "b"))?;
    expect_eq("the outcome at first", recording.outcome(), Unsettled)?;
    job.ack_and_publish_to_topic("events", "eu", "done").await?;
    let destination = Destination::Topic { name: "events".into(), routing_key: "eu".into() };
    expect_eq(
        "the publications",
        recording.published(),
        vec![Publication { destination, message: "done".into() }],
    )?;
    expect_eq("the outcome", recording.outcome(), Acked)
}

/// The child of `testing`.
pub async fn throw_away_server() -> Outcome {
    let error = TestServer::start_binary("/no/such/bbq").await.unwrap_err().to_string();
    expect(error.contains("BBQ_BINARY"), "the error has no remedy", &error)?;
    documented::run().await;

    let server = TestServer::start().await?;
    server.client().ensure_queue("jobs").await?;
    server.client().publish("jobs", "hello").await?;
    let directory = server.profile_path().parent().ok_or("no directory")?.to_owned();
    let bytes = disk_usage(&directory);
    expect(bytes < 8_000_000, "it uses too much disk", &bytes)?;
    expect_eq("the number of children", children()?, 1)?;
    drop(server);
    expect_eq("whether the directory is left", directory.exists(), false)?;
    expect_eq("the number of children left", children()?, 0)
}

/// Files that vanish meanwhile count as empty.
fn disk_usage(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = path.metadata().map_or(0, |metadata| metadata.blocks() * 512);
    own + entries.map(|entry| disk_usage(&entry.path())).sum::<u64>()
}

fn children() -> std::io::Result<usize> {
    let parent = format!("\nPPid:\t{}\n", std::process::id());
    let processes = std::fs::read_dir("/proc")?.flatten();
    let statuses = processes.filter_map(|entry| std::fs::read_to_string(entry.path().join("status")).ok());
    Ok(statuses.filter(|status| status.contains(&parent)).count())
}
