//! Subscription scenarios: every message arrives, and leased messages are requeued however a stream ends.

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Delivery, Error, ReceiptFailure, Subscription};
use tokio::time::Instant;

use crate::context::{Context, LONG_LEASE, PROMPT, TIMEOUT, expect_eq, next, take};
use crate::host::Host;
use crate::{Failure, Outcome};

fn number(delivery: &Delivery) -> Result<usize, Failure> {
    Ok(std::str::from_utf8(delivery.body())?.parse()?)
}

pub async fn publish_consume(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    let publisher = context.client.publisher(&context.queue);
    let mut confirmations = Vec::new();
    for number in 0..context.messages {
        confirmations.push(publisher.publish(number.to_string()).await?);
    }
    for (sequence, confirmation) in (1..).zip(confirmations) {
        expect_eq("a sequence", confirmation.await?.sequence, sequence)?;
    }

    let mut subscription = context.client.subscribe(&context.queue).max_in_flight(500).start().await?;
    let mut attempts = vec![0; context.messages];
    let mut acked = 0;
    let mut settlements = Vec::new();
    while acked < context.messages {
        let delivery = next(&mut subscription).await?;
        let number = number(&delivery)?;
        attempts[number] += 1;
        expect_eq("an attempt", delivery.attempt(), attempts[number])?;
        settlements.push(if number % 100 == 0 && delivery.attempt() == 1 {
            delivery.nack()
        } else {
            acked += 1;
            delivery.ack()
        });
    }
    for settlement in settlements {
        settlement.await?;
    }
    for (number, attempts) in attempts.into_iter().enumerate() {
        expect_eq(&format!("the attempts of {number}"), attempts, if number % 100 == 0 { 2 } else { 1 })?;
    }
    context.counts(0, 0).await?;
    subscription.close().await;
    context.consumers(0).await
}

pub async fn cancel(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    context.publish_numbers(10).await?;
    let mut first = context.subscribe().max_in_flight(10).start().await?;
    let mut held = take(&mut first, 10).await?;
    for delivery in held.drain(..3) {
        delivery.ack().await?;
    }
    drop(first);

    let (other, mut second) = second_client(context).await?;
    let mut again = Vec::new();
    for sequence in 4..=10 {
        let delivery = next(&mut second).await?;
        expect_eq("what comes back", (delivery.sequence(), delivery.attempt()), (sequence, 1))?;
        again.push(delivery);
    }
    let last = again.pop();
    for delivery in again {
        delivery.ack().await?;
    }
    let tries = requeued_promptly(context, other);
    tokio::time::timeout(TIMEOUT, tries)
        .await
        .unwrap_or_else(|_| Err("closing gives nothing back at once".into()))?;
    drop((second, last));
    context.counts(0, 0).await
}

async fn second_client(context: &Context) -> Result<(Client, Subscription), Failure> {
    let other = Client::connect(context.profile.clone()).await?;
    let second = other.subscribe(&context.queue).lease_duration(LONG_LEASE).start().await?;
    Ok((other, second))
}

/// Checks that closing `other`, which holds message 10, requeues it promptly. Retries if the machine is busy.
async fn requeued_promptly(context: &Context, mut other: Client) -> Outcome {
    let mut held = None;
    loop {
        let since = Instant::now();
        other.close().await;
        let mut third = context.subscribe().start().await?;
        let delivery = next(&mut third).await?;
        expect_eq("what comes back", (delivery.sequence(), delivery.attempt()), (10, 1))?;
        if since.elapsed() < PROMPT {
            return Ok(delivery.ack().await?);
        }
        third.close().await;
        let mut second;
        (other, second) = second_client(context).await?;
        let delivery = next(&mut second).await?;
        expect_eq("what is taken again", (delivery.sequence(), delivery.attempt()), (10, 1))?;
        // Keep them until the client is closed, because dropping the subscription would requeue the message.
        drop(held.replace((second, delivery)));
    }
}

/// The server is restarted or killed while a subscription holds messages.
pub async fn survives(context: &Context, how: &str) -> Outcome {
    context.create(QueueSettings::default()).await?;
    context.publish_numbers(20).await?;
    let mut subscription = context.subscribe().max_in_flight(5).start().await?;
    let mut held = take(&mut subscription, 5).await?;
    let mut seen = [false; 20];
    for delivery in held.drain(..2) {
        seen[number(&delivery)?] = true;
        delivery.ack().await?;
    }
    Host::ask(how).await?;
    // The subscription keeps its leases, unless the server was down for too long.
    let mut held = held.into_iter();
    while seen.contains(&false) {
        let delivery = match held.next() {
            Some(delivery) => delivery,
            None => next(&mut subscription).await?,
        };
        let number = number(&delivery)?;
        expect_eq(&format!("whether {number} was acked before"), seen[number], false)?;
        match delivery.ack().await {
            Ok(()) => seen[number] = true,
            // The message was redelivered in the meantime, and will be acked with its new receipt.
            Err(Error::Receipt { reason: ReceiptFailure::Superseded, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    while let Err(error) = context.client.publish(&context.queue, "after").await {
        if !matches!(error, Error::Unavailable(_)) {
            return Err(error.into());
        }
    }
    let delivery = next(&mut subscription).await?;
    expect_eq("the body", delivery.body().as_ref(), b"after".as_slice())?;
    delivery.ack().await?;
    context.counts(0, 0).await
}

pub async fn idle(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    let mut subscriptions = Vec::new();
    for _ in 0..context.subscriptions {
        subscriptions.push(context.subscribe().max_in_flight(1).start().await?);
    }
    context.consumers(u64::try_from(context.subscriptions)?).await?;
    context.publish_numbers(context.subscriptions).await?;
    let mut seen = vec![false; context.subscriptions];
    let mut deliveries = Vec::new();
    for subscription in &mut subscriptions {
        let delivery = next(subscription).await?;
        let number = number(&delivery)?;
        expect_eq("whether it came twice", std::mem::replace(&mut seen[number], true), false)?;
        deliveries.push(delivery);
    }
    let settlements: Vec<_> = deliveries.into_iter().map(Delivery::ack).collect();
    for settlement in settlements {
        settlement.await?;
    }
    context.counts(0, 0).await?;
    drop(subscriptions);
    context.consumers(0).await
}
