//! The tests of examples/guides/testing/ship.rs, without `#[tokio::test]`. The scenario `testing` compares
//! and runs them.

use bbq_client::testing::{Outcome, TestDelivery, TestServer};
use bbq_client::{Delivery, HandlerError, Message};

async fn double(job: Delivery) -> Result<(), HandlerError> {
    let number: u32 = job.json()?;
    job.ack_and_publish("doubled", Message::json(&(2 * number))?).await?;
    Ok(())
}

async fn numbers_are_doubled() {
    let job = TestDelivery::new("21").attempt(2).run(double).await;
    assert_eq!(job.outcome(), Outcome::Acked);
    assert_eq!(job.published()[0].message.body, "42");

    let job = TestDelivery::new("many").run(double).await;
    assert!(matches!(job.outcome(), Outcome::DeadLettered { .. }));
}

async fn a_number_arrives() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    client.ensure_queue("numbers").await.unwrap();
    client.publish("numbers", "21").await.unwrap();

    let mut numbers = client.subscribe("numbers").start().await.unwrap();
    let job = numbers.next().await.unwrap().unwrap();
    assert_eq!(job.json::<u32>().unwrap(), 21);
    job.ack().await.unwrap();
    numbers.close().await;
}

pub async fn run() {
    numbers_are_doubled().await;
    a_number_arrives().await;
}
