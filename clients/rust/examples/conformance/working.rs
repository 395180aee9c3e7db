//! Worker processes.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::{Client, Delivery, Error, HandlerError, Permanent, RetryAfter, Snooze};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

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

/// The handlers that wait for their line, by sequence, oldest first.
type Waiting = Arc<Mutex<HashMap<u64, VecDeque<mpsc::UnboundedSender<String>>>>>;

/// Works until SIGTERM, with handlers that do what standard input says, and publishes on request.
pub async fn scripted(context: &Context) -> Outcome {
    let mut terminate = signal(SignalKind::terminate())?;
    let waiting = Waiting::default();
    follow_input(context, Arc::clone(&waiting));
    let work = async {
        if context.subscriptions == 0 {
            terminate.recv().await;
            return Ok(());
        }
        let handler = move |job| obey(job, &waiting);
        let mut queues = context.queue.split(',');
        let mut work = context.client.work(queues.next().unwrap_or_default(), handler.clone());
        for queue in queues {
            work = work.queue(queue, handler.clone());
        }
        if let Ok(grace) = std::env::var("BBQ_SCRIPTED_GRACE_MS") {
            work = work.grace(Duration::from_millis(grace.parse()?));
        }
        Ok(work.concurrency(context.subscriptions.try_into()?).await?)
    };
    // `work` is polled first, so the worker listens for signals by the time that `ready` is written.
    tokio::select! {
        biased;
        outcome = work => outcome,
        Err(error) = report_ready(context) => Err(error.into()),
    }
}

/// Writes `ready` to standard error once the client is connected.
async fn report_ready(context: &Context) -> Result<(), Error> {
    while context.client.protocol().is_none() {
        // Any call makes the client connect, whatever its answer.
        if let Err(error @ Error::Certificate { .. }) = context.client.get_queue(&context.queue).await {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    eprintln!("ready");
    Ok(())
}

/// Executes the lines of standard input, and ends the process after the last.
fn follow_input(context: &Context, waiting: Waiting) {
    let client = context.client.clone();
    let out = format!("{}-out", context.queue);
    let runtime = tokio::runtime::Handle::current();
    // Not a task: the runtime would wait for a blocked read when it shuts down.
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let Some((first, rest)) = line.split_once(' ') else { continue };
            if first == "publish" {
                let (id, bytes) = rest.split_once(' ').unwrap();
                runtime.spawn(publish(client.clone(), out.clone(), id.to_owned(), bytes.parse().unwrap()));
            } else if let Ok(sequence) = first.parse::<u64>() {
                let mut waiting = waiting.lock().unwrap();
                let handlers = waiting.entry(sequence).or_default();
                handlers.retain(|handler| !handler.is_closed());
                if let Some(oldest) = handlers.front() {
                    let _ = oldest.send(rest.to_owned());
                }
            }
        }
        std::process::exit(0);
    });
}

async fn publish(client: Client, queue: String, id: String, bytes: usize) {
    let mut body = vec![0_u8; bytes];
    rand::fill(&mut body[..]);
    match client.publish(&queue, body).await {
        Ok(_) => println!("published {id}"),
        Err(error) => println!("failed {id} {error}"),
    }
}

/// The worker drops the future of a cancelled handler. So the line is awaited in a task that has the delivery,
/// as blocking code would.
fn obey(job: Delivery, waiting: &Waiting) -> impl Future<Output = Result<(), HandlerError>> + use<> {
    let (sender, lines) = mpsc::unbounded_channel();
    waiting.lock().unwrap().entry(job.sequence()).or_default().push_back(sender);
    println!("start {} {}", job.sequence(), job.attempt());
    let order = tokio::spawn(wait_for_order(job, lines));
    async move { execute(&order.await?) }
}

async fn wait_for_order(job: Delivery, mut lines: mpsc::UnboundedReceiver<String>) -> String {
    let lost = job.lost();
    let mut is_stubborn = false;
    let mut is_cancelled = false;
    while is_stubborn || !is_cancelled {
        tokio::select! {
            Some(line) = lines.recv() => {
                if line != "stubborn" {
                    return line;
                }
                is_stubborn = true;
                println!("stubborn {}", job.sequence());
            }
            () = lost.cancelled(), if !is_cancelled => {
                is_cancelled = true;
                println!("cancelled {}", job.sequence());
            }
        }
    }
    "ok".to_owned()
}

fn execute(order: &str) -> Result<(), HandlerError> {
    let (verb, argument) = order.split_once(' ').unwrap_or((order, ""));
    let delay = || argument.parse().map(Duration::from_millis);
    match verb {
        "ok" => Ok(()),
        "permanent" => Err(Permanent::new("it never succeeds").into()),
        "retry-after" => Err(RetryAfter::new(delay()?, "not now").into()),
        "snooze" => Err(Snooze::new(delay()?).into()),
        _ => Err(argument.into()),
    }
}
