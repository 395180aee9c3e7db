//! Worker processes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::{Delivery, HandlerError, Permanent, RetryAfter, Snooze};
use tokio::sync::oneshot;

use crate::Outcome;
use crate::context::Context;

/// Works until SIGTERM.
pub async fn work(context: &Context) -> Outcome {
    let results = format!("{}-results", context.queue);
    let handler = move |job: Delivery| {
        let results = results.clone();
        async move { process(job, &results).await }
    };
    Ok(context.client.work(&context.queue, handler).await?)
}

async fn process(job: Delivery, results: &str) -> Result<(), HandlerError> {
    let body = String::from_utf8(job.body().to_vec())?;
    let (how, number) = body.split_once(' ').unwrap_or(("", &body));
    match how {
        "fail" if job.attempt() == 1 => return Err("the first attempt fails".into()),
        "permanent" => return Err(Permanent::new("it never succeeds").into()),
        "crash" => {
            std::process::Command::new("kill").args(["-9", &std::process::id().to_string()]).status()?;
        }
        "long" => tokio::time::sleep(Duration::from_secs(3)).await,
        _ => {}
    }
    job.ack_and_publish(results, number.to_owned()).await?;
    Ok(())
}

/// The handlers that wait for their line, by sequence.
type Waiting = Arc<Mutex<HashMap<u64, oneshot::Sender<String>>>>;

/// Works until SIGTERM, with handlers that do what standard input says.
pub async fn scripted(context: &Context) -> Outcome {
    let waiting = Waiting::default();
    let reading = Arc::clone(&waiting);
    // Not a task: the runtime would wait for a blocked read when it shuts down.
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if let Some((sequence, order)) = line.split_once(' ')
                && let Ok(sequence) = sequence.parse::<u64>()
                && let Some(handler) = reading.lock().unwrap().remove(&sequence)
            {
                let _ = handler.send(order.to_owned());
            }
        }
        std::process::exit(0);
    });
    let work = context.client.work(&context.queue, move |job| obey(job, Arc::clone(&waiting)));
    Ok(work.concurrency(context.subscriptions.try_into()?).await?)
}

async fn obey(job: Delivery, waiting: Waiting) -> Result<(), HandlerError> {
    let (sender, order) = oneshot::channel();
    waiting.lock().unwrap().insert(job.sequence(), sender);
    println!("start {} {}", job.sequence(), job.attempt());
    let mut report = ReportCancellation(Some(job.sequence()));
    let lost = job.lost();
    let Some(Ok(order)) = lost.run_until_cancelled(order).await else {
        // If a redelivery has taken this handler's place, it is about to be cancelled.
        lost.cancelled().await;
        return Ok(());
    };
    report.0.take();
    let (verb, argument) = order.split_once(' ').unwrap_or((&order, ""));
    let delay = || argument.parse().map(Duration::from_millis);
    match verb {
        "ok" => Ok(()),
        "permanent" => Err(Permanent::new("it never succeeds").into()),
        "retry-after" => Err(RetryAfter::new(delay()?, "not now").into()),
        "snooze" => Err(Snooze::new(delay()?).into()),
        _ => Err(argument.into()),
    }
}

/// Reports a handler that ends without an order, whether it returns or its future is dropped.
struct ReportCancellation(Option<u64>);

impl Drop for ReportCancellation {
    fn drop(&mut self) {
        if let Some(sequence) = self.0 {
            println!("cancelled {sequence}");
        }
    }
}
