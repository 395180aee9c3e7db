//! Publishes `hello` to `jobs`, and prints it from a worker.

use bbq_client::{Client, Delivery, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    client.publish("jobs", "hello").await?;
    client.work("jobs", print).stop_after(1).await?;
    client.close().await;
    Ok(())
}

async fn print(job: Delivery) -> Result<(), std::str::Utf8Error> {
    println!("{}", std::str::from_utf8(job.body())?);
    Ok(())
}
