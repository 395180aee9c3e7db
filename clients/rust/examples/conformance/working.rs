//! A worker process.

use std::time::Duration;

use bbq_client::{Delivery, HandlerError, Permanent};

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
