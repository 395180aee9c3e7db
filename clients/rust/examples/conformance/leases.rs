//! Scenarios of leases and receipts.

use std::time::Duration;

use bbq_client::proto::{AckRequest, QueueSettings, TransactRequest};
use bbq_client::{Delivery, Error, FailedReceipt, Nack, ReceiptFailure};
use tokio::time::Instant;

use crate::context::{Context, TIMEOUT, expect_eq, next};
use crate::{Failure, Outcome};

fn with_lease(lease: Duration) -> QueueSettings {
    QueueSettings { lease_duration: lease.try_into().ok(), ..QueueSettings::default() }
}

async fn receive(context: &Context) -> Result<Delivery, Failure> {
    let received = context.client.receive(&context.queue, 1, Duration::from_secs(10), None).await?;
    received.into_iter().next().ok_or_else(|| "nothing came".into())
}

/// Why the first receipt was rejected; `None` if none was.
fn rejection(failed: &[FailedReceipt]) -> Option<ReceiptFailure> {
    failed.first().map(|failed| failed.reason)
}

pub async fn expiry(context: &Context) -> Outcome {
    context.create(with_lease(Duration::from_secs(1))).await?;
    let client = &context.client;
    let queue = &context.queue;
    client.publish(queue, "late").await?;
    let since = Instant::now();
    let first = receive(context).await?;
    let second = receive(context).await?;
    expect_eq("what comes back", (second.sequence(), second.attempt()), (first.sequence(), 2))?;
    expect_eq("whether the lease lasted", since.elapsed() >= Duration::from_millis(900), true)?;
    let old = [first.receipt()];
    let superseded = Some(ReceiptFailure::Superseded);
    expect_eq("the nack", rejection(&client.nack(queue, &old, &Nack::new()).await?), superseded)?;
    expect_eq("the extension", rejection(&client.extend(queue, &old, None).await?), superseded)?;
    expect_eq("the ack", rejection(&client.ack(queue, &old).await?), superseded)?;
    expect_eq("the second ack", rejection(&client.ack(queue, &[second.receipt()]).await?), None)?;

    client.publish(queue, "later").await?;
    let third = receive(context).await?;
    let paused = QueueSettings { paused: true, ..QueueSettings::default() };
    client.update_queue(queue, paused, vec!["paused".to_owned()]).await?;
    context.counts(1, 0).await?;
    let receipt = [third.receipt()];
    expect_eq("the late extension", rejection(&client.extend(queue, &receipt, Some(TIMEOUT)).await?), None)?;
    context.counts(0, 1).await?;
    expect_eq("the late ack", rejection(&client.ack(queue, &receipt).await?), None)?;
    context.counts(0, 0).await
}

pub async fn extension(context: &Context) -> Outcome {
    context.create(with_lease(Duration::from_secs(20))).await?;
    context.client.publish(&context.queue, "slow").await?;
    let mut subscription = context.client.subscribe(&context.queue).start().await?;
    let delivery = next(&mut subscription).await?;
    let again = tokio::time::timeout(Duration::from_secs(35), subscription.next()).await;
    expect_eq("whether it came again", again.is_ok(), false)?;
    context.counts(0, 1).await?;
    Ok(delivery.ack().await?)
}

/// Uses a subscription, not a handler. Settling consumes a `Delivery`, so a double settlement cannot compile.
pub async fn handler(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    context.publish_numbers(1).await?;
    let mut subscription = context.subscribe().start().await?;
    let first = next(&mut subscription).await?;
    let since = Instant::now();
    first.nack_with(Nack::after(Duration::from_secs(1))).await?;
    let second = next(&mut subscription).await?;
    expect_eq("what comes back", (second.sequence(), second.attempt()), (1, 2))?;
    expect_eq("whether the delay lasted", since.elapsed() >= Duration::from_millis(900), true)?;
    second.ack().await?;
    context.counts(0, 0).await?;
    subscription.close().await;
    Ok(())
}

pub async fn no_room(context: &Context) -> Outcome {
    let client = &context.client;
    let full = format!("{}-full", context.queue);
    context.create(QueueSettings::default()).await?;
    client.create_queue(&full, QueueSettings { max_messages: 1, ..QueueSettings::default() }).await?;
    client.publish(&full, "x").await?;
    context.publish_numbers(1).await?;
    let mut subscription = context.subscribe().start().await?;
    let delivery = next(&mut subscription).await?;
    let freeing = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let taken = client.receive(&full, 1, TIMEOUT, None).await?;
        taken.into_iter().next().ok_or("nothing is there")?.ack().await?;
        Ok::<_, Failure>(())
    };
    let (published, freed) = tokio::join!(delivery.ack_and_publish(&full, "result"), freeing);
    freed?;
    published?;
    let results = client.receive(&full, 10, Duration::ZERO, None).await?;
    let bodies: Vec<_> = results.iter().map(|result| result.body().to_vec()).collect();
    expect_eq("what is there", bodies, vec![b"result".to_vec()])?;
    context.counts(0, 0).await
}

pub async fn stale(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    let client = &context.client;
    let queue = &context.queue;
    let other = format!("{queue}-2");
    client.create_queue(&other, QueueSettings::default()).await?;
    context.publish_numbers(2).await?;
    let mut subscription = context.subscribe().start().await?;
    let first = next(&mut subscription).await?;
    let acked = [first.receipt().to_owned()];
    let second = next(&mut subscription).await?;
    let old = [second.receipt().to_owned()];
    first.ack().await?;
    expect_eq("the second ack", rejection(&client.ack(queue, &acked).await?), None)?;
    let gone = Some(ReceiptFailure::Gone);
    expect_eq("a nack of what is gone", rejection(&client.nack(queue, &acked, &Nack::new()).await?), gone)?;
    expect_eq("an extension of what is gone", rejection(&client.extend(queue, &acked, None).await?), gone)?;
    let unknown = Some(ReceiptFailure::Invalid);
    expect_eq("an ack of nothing", rejection(&client.ack(queue, &["not-a-receipt"]).await?), unknown)?;
    expect_eq("an ack elsewhere", rejection(&client.ack(&other, &old).await?), unknown)?;

    subscription.close().await;
    let mut subscription = context.subscribe().start().await?;
    let current = next(&mut subscription).await?;
    match second.ack().await {
        Err(Error::Receipt { receipt, reason: ReceiptFailure::Superseded }) => {
            expect_eq("the receipt", &receipt, &old[0])?;
        }
        other => return Err(format!("an ack of what somebody else has: {other:?}").into()),
    }
    let ack = AckRequest { queue: queue.clone(), receipts: old.to_vec(), ..Default::default() };
    let transaction = TransactRequest { acks: vec![ack], ..TransactRequest::default() };
    match client.transact(transaction).await {
        Err(error @ Error::Aborted(_)) => expect_eq("the reason", error.reason(), Some("STALE_RECEIPT"))?,
        other => return Err(format!("a transaction with a stale receipt: {other:?}").into()),
    }
    Ok(current.ack().await?)
}
