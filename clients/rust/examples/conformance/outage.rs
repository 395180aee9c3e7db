//! The scenario in which the server is down for a few seconds while the client keeps publishing.

use std::{collections::HashSet, time::Duration};

use bbq_client::proto::QueueSettings;
use tokio::{task::JoinSet, time::Instant};

use crate::Outcome;
use crate::context::{Context, TIMEOUT, expect_eq};
use crate::host::Host;

pub async fn outage(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    Host::ask("stop").await?;
    let mut publishing = JoinSet::new();
    let mut publish = |body: String, deadline: Duration| {
        let client = context.client.with_deadline(deadline);
        let queue = context.queue.clone();
        publishing.spawn(async move {
            let began = Instant::now();
            let outcome = client.publish(&queue, body.clone()).await;
            (body, began.elapsed(), outcome)
        });
    };
    for number in 0..20 {
        publish(number.to_string(), Duration::from_secs(5));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    publish("last".to_owned(), TIMEOUT);
    let mut confirmed = HashSet::new();
    let mut failed = 0;
    while let Some(published) = publishing.join_next().await {
        let (body, took, outcome) = published?;
        if outcome.is_ok() {
            confirmed.insert(body);
            continue;
        }
        expect_eq(&format!("whether {body} failed too early"), took < Duration::from_millis(4500), false)?;
        failed += 1;
        if failed == 5 {
            Host::ask("start").await?;
        }
    }
    expect_eq("whether the last one was confirmed", confirmed.contains("last"), true)?;
    let received = context.client.receive(&context.queue, 100, Duration::ZERO, None).await?;
    let bodies: HashSet<String> =
        received.iter().map(|delivery| String::from_utf8_lossy(delivery.body()).into_owned()).collect();
    expect_eq("how many are there once", bodies.len(), received.len())?;
    expect_eq("what is missing", confirmed.difference(&bodies).next(), None)
}
