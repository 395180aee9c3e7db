//! The scenarios in which a bulk publisher meets a failure, and must leave no gap in a FIFO queue.

use std::time::Duration;

use bbq_client::proto::{MessageState, Ordering, QueueSettings};
use bbq_client::{Error, Message, PageRequest, PublishCounts, Publisher};

use crate::context::{Context, expect, expect_eq, next};
use crate::host::Host;
use crate::{Failure, Outcome};

fn fifo() -> QueueSettings {
    QueueSettings { ordering: Ordering::Fifo.into(), ..QueueSettings::default() }
}

/// Hands `messages` to the publisher and flushes. Returns the first error, and how many messages were handed over.
async fn hand_over(
    publisher: &Publisher,
    messages: impl IntoIterator<Item = Message>,
) -> Result<(), (Error, u64)> {
    let mut count = 0;
    for message in messages {
        count += 1;
        drop(publisher.publish(message).await.map_err(|error| (error, count))?);
    }
    publisher.flush().await.map_err(|error| (error, count))
}

fn counts_of(error: &Error) -> Result<PublishCounts, Failure> {
    let counts = error.publish_counts().ok_or("the error has no counts")?;
    let text = error.to_string();
    let is_clear = text.contains(&counts.to_string()) && !text.contains("nothing was stored");
    expect(is_clear, "the error's text is misleading", &text)?;
    Ok(counts)
}

async fn expect_bodies(context: &Context, expected: &[&str]) -> Outcome {
    let page = PageRequest { size: 100, ..Default::default() };
    let peeked = context.client.peek(&context.queue, MessageState::Unspecified, page).await?.items;
    let messages = peeked.into_iter().filter_map(|peeked| peeked.message);
    let bodies: Vec<_> =
        messages.map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect();
    expect(bodies == expected, "the queue has other messages", &bodies)
}

pub async fn refusal(context: &Context) -> Outcome {
    context.create(fifo()).await?;
    let publisher = context.client.publisher(&context.queue);
    let messages = ["a".into(), "b".into(), Message::new("c").priority(5), "d".into(), "e".into()];
    let (error, handed_over) = hand_over(&publisher, messages).await.err().ok_or("no error")?;
    expect(matches!(error, Error::FailedPrecondition(_)), "another error", &error)?;
    expect_eq("the reason", error.reason(), Some("PRIORITY_NOT_SUPPORTED"))?;
    let expected = PublishCounts { stored: 2, not_stored: handed_over - 2, unknown: 0 };
    expect_eq("the counts", counts_of(&error)?, expected)?;

    let bodies = ["open".to_owned(), "x".repeat(5_000_000), "withdraw".to_owned()];
    let messages = bodies.map(Message::new);
    let (error, handed_over) = hand_over(&publisher, messages).await.err().ok_or("no error")?;
    expect(matches!(error, Error::ResourceExhausted(_)), "another error", &error)?;
    let expected = PublishCounts { stored: 1, not_stored: handed_over - 1, unknown: 0 };
    expect_eq("the counts", counts_of(&error)?, expected)?;

    hand_over(&publisher, ["last".into()]).await.map_err(|(error, _)| error)?;
    expect_bodies(context, &["a", "b", "open", "last"]).await
}

pub async fn full(context: &Context) -> Outcome {
    context.create(QueueSettings { max_messages: 50, ..fifo() }).await?;
    let publisher = context.client.publisher(&context.queue);
    let publish_from = async |first: usize| {
        let numbers = (first..context.messages).map(|number| number.to_string().into());
        let Err((error, _)) = hand_over(&publisher, numbers).await else { return Ok(context.messages) };
        let counts = counts_of(&error)?;
        expect_eq("the error", (error.reason(), counts.unknown), (Some("QUEUE_FULL"), 0))?;
        Ok::<_, Failure>(first + usize::try_from(counts.stored)?)
    };
    let mut stored = publish_from(0).await?;
    expect_eq("how many are stored at the first error", stored, 50)?;
    let resume = async {
        while stored < context.messages {
            stored = publish_from(stored).await?;
        }
        Ok::<_, Failure>(())
    };
    let consume = async {
        let mut subscription = context.subscribe().start().await?;
        for number in 0..context.messages {
            let delivery = next(&mut subscription).await?;
            expect_eq("a body", std::str::from_utf8(delivery.body())?, &number.to_string())?;
            delivery.ack().await?;
        }
        Ok::<_, Failure>(())
    };
    tokio::try_join!(resume, consume)?;
    context.counts(0, 0).await
}

pub async fn outage(context: &Context) -> Outcome {
    context.create(fifo()).await?;
    let publisher = context.client.with_deadline(Duration::from_secs(2)).publisher(&context.queue);
    hand_over(&publisher, ["0".into(), "1".into()]).await.map_err(|(error, _)| error)?;
    Host::ask("stop").await?;
    publisher.publish("2").await?.await.err().ok_or("a message was confirmed without a server")?;
    Host::ask("start").await?;
    context.client.publish(&context.queue, "separate").await?;

    let error = publisher.publish("3").await.err().ok_or("the publisher has not stopped")?;
    let counts = counts_of(&error)?;
    expect_eq("the counts", (counts.stored, counts.not_stored + counts.unknown), (0, 2))?;
    hand_over(&publisher, ["2".into(), "3".into()]).await.map_err(|(error, _)| error)?;
    expect_bodies(context, &["0", "1", "separate", "2", "3"]).await
}
