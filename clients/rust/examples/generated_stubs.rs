//! Publishes and consumes a message over HTTP/3 with nothing but generated stubs and [`Channel`].
//!
//! Run `bbq serve` and `bbq queue create jobs` first.

use bbq_client::proto::queue_service_client::QueueServiceClient;
use bbq_client::proto::{AckRequest, Message, PublishRequest, SubscribeRequest, publish_request::Target};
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

    let request = SubscribeRequest { queue: queue.clone(), ..Default::default() };
    let mut responses = stub.subscribe(request).await?.into_inner();
    while let Some(mut response) = responses.message().await? {
        // A response without deliveries only keeps the stream open.
        if let Some(delivery) = response.deliveries.pop() {
            stub.ack(AckRequest { queue, receipts: vec![delivery.receipt], ..Default::default() }).await?;
            return Ok(String::from_utf8(delivery.message.unwrap_or_default().body.into())?);
        }
    }
    Err("the server ended the stream".into())
}
