//! Publishes and consumes a message over HTTP/3 with nothing but generated stubs and [`Channel`].
//!
//! Run `bbq serve` and `bbq queue create jobs` first.

use std::time::Duration;

use bbq_client::proto::queue_service_client::QueueServiceClient;
use bbq_client::proto::{AckRequest, Message, PublishRequest, ReceiveRequest, publish_request::Target};
use bbq_client::{Channel, Profile};

type Failure = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let body = round_trip(Channel::new(&Profile::find(None)?)?).await?;
    println!("{body}");
    Ok(())
}

/// Publishes `hello` to the queue `jobs`, and returns the body of the message that it then consumes.
pub async fn round_trip(channel: Channel) -> Result<String, Failure> {
    let mut stub = QueueServiceClient::new(channel);
    let queue = "jobs".to_owned();

    let messages = vec![Message { body: "hello".into(), ..Default::default() }];
    stub.publish(PublishRequest {
        target: Some(Target::Queue(queue.clone())),
        messages,
        ..Default::default()
    })
    .await?;

    // Receive suits a program that takes one job and exits. A worker would call Subscribe.
    let request = ReceiveRequest {
        queue: queue.clone(),
        wait: Some(Duration::from_secs(20).try_into()?),
        // Longer than the slowest job.
        lease_duration: Some(Duration::from_secs(300).try_into()?),
        ..Default::default()
    };
    let delivery =
        stub.receive(request).await?.into_inner().deliveries.pop().ok_or("no message has arrived")?;
    let body = String::from_utf8(delivery.message.unwrap_or_default().body.into())?;
    stub.ack(AckRequest { queue, receipts: vec![delivery.receipt], ..Default::default() }).await?;
    Ok(body)
}
