//! JSON bodies, middleware and topics.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::{Binding, QueueSettings, RoutedMessage};
use bbq_client::{Delivery, HandlerError, Message, Next, PageRequest};
use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::context::{Context, TIMEOUT, expect, expect_eq};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u32,
}

pub async fn helpers(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    json_and_middleware(context).await?;
    topics(context).await
}

async fn json_and_middleware(context: &Context) -> Outcome {
    let Context { client, queue, .. } = context;
    expect(Message::json(&f64::NAN).is_err(), "NaN is accepted", &())?;
    client.publish_all(queue, vec![Message::json(&Order { id: 7 })?, "not JSON".into()]).await?;
    let events = Arc::new(Mutex::new(Vec::<String>::new()));
    let layer = |name: &'static str| {
        let events = Arc::clone(&events);
        move |job: Delivery, next: Next| {
            let events = Arc::clone(&events);
            async move {
                events.lock().unwrap().push(format!("{name} starts"));
                let result = next.run(job).await;
                events
                    .lock()
                    .unwrap()
                    .push(format!("{name} {}", if result.is_ok() { "ok" } else { "error" }));
                result
            }
        }
    };
    let handler = async |job: Delivery| -> Result<(), HandlerError> {
        expect_eq("the order", job.json()?, Order { id: 7 })?;
        expect_eq("the content type", job.attributes()["content-type"].as_str(), "application/json")
    };
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let work = client.work(queue, handler).middleware(layer("outer")).middleware(layer("inner"));
    let work = work.concurrency(1).until(async { _ = stopped.await });
    let (ended, letters) = tokio::join!(work.into_future(), async {
        let _stop = stop;
        context.dead_letters(1).await
    });
    ended?;
    let letter = letters?.remove(0);
    expect_eq("the attempts", letter.attempts, 1)?;
    let error = letter.last_failure.ok_or("no failure")?.error;
    expect(error.contains("Order") && error.contains("line 1 column"), "no parse error", &error)?;
    let expected = ["ok", "error"].map(|end| format!("outer starts, inner starts, inner {end}, outer {end}"));
    let seen = events.lock().unwrap().join(", ");
    expect_eq("the events", seen, expected.join(", "))?;
    context.counts(0, 0).await
}

async fn topics(context: &Context) -> Outcome {
    let Context { client, queue, .. } = context;
    let topic = &format!("{queue}-topic");
    let queues = |routed: Vec<RoutedMessage>| routed.into_iter().map(|to| to.queue).collect::<Vec<_>>();
    let binding = Binding { queue: queue.clone(), pattern: "eu.#".into(), ..Default::default() };
    client.create_topic(topic).await?;
    client.create_binding(topic, binding.clone()).await?;
    client.create_topic(topic).await?;
    let listed = client.list_topics(PageRequest { size: 1000, ..Default::default() }).await?.items;
    let bindings = listed.into_iter().find(|listed| listed.name == *topic).map(|listed| listed.bindings);
    expect_eq("the bindings", bindings, Some(vec![binding.clone()]))?;

    let routed = client.publish_to_topic(topic, "eu.de", Message::json(&Order { id: 1 })?).await?;
    expect_eq("the queues of one", queues(routed), vec![queue.clone()])?;
    let routed = client.publish_all_to_topic(topic, "eu.fr", vec!["a".into(), "b".into()]).await?;
    expect_eq("the queues of two", queues(routed.concat()), vec![queue.clone(); 2])?;
    let job =
        client.receive(queue, 1, TIMEOUT, Some(Duration::from_secs(600))).await?.pop().ok_or("no job")?;
    let routed = job.ack_and_publish_to_topic(topic, "eu.it", Message::json(&Order { id: 2 })?).await?;
    expect_eq("the queues of the result", queues(routed), vec![queue.clone()])?;
    context.counts(3, 0).await?;

    client.delete_binding(topic, binding).await?;
    let refused = client.publish_to_topic(topic, "eu.de", "c").await.err();
    expect_eq(
        "the refusal without a binding",
        refused.as_ref().and_then(|e| e.reason()),
        Some("UNROUTABLE"),
    )?;
    client.update_topic(topic, true).await?;
    expect_eq("the queues without a binding", client.publish_to_topic(topic, "eu.de", "c").await?, vec![])?;
    client.delete_topic(topic).await?;
    expect_eq("whether it is listed", client.all_topics().await?.iter().any(|one| one.name == *topic), false)
}
