//! The worker of docs/guides/workers.md.

use bbq_client::{Client, Delivery, HandlerError, Permanent};

async fn resize(job: Delivery) -> Result<(), HandlerError> {
    let image = String::from_utf8_lossy(job.body()).into_owned();
    if image.is_empty() {
        return Err(Permanent::new("the image is empty").into());
    }
    if image.starts_with("flaky") && job.attempt() == 1 {
        return Err("the disk is busy".into());
    }
    job.ack_and_publish("thumbnails", format!("small {image}")).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), bbq_client::Error> {
    let client = Client::from_env().await?;
    client.ensure_queue("thumbnails").await?;
    client.ensure_queue("resize").await?;
    client.work("resize", resize).concurrency(8).await?;
    client.close().await;
    Ok(())
}
